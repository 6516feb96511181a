//! Programs that take part in elections.

use super::call::Call;
use super::chance::{pick, up_to};
use super::model::Rule;
use super::work::KEYS;
use crate::{ErrorKind, Held, Result};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

impl Call {
    pub(super) async fn lead(&self) -> Result<()> {
        let lock = self.process.locks.lock(pick(KEYS));
        let election = self.process.locks.election(&lock.0.key);
        self.name(&lock.0.key);
        let terms = AtomicUsize::new(0);
        let has_returned = &AtomicBool::new(false);
        let body = |held: Held| {
            if has_returned.swap(false, Ordering::Relaxed) {
                self.violation(Rule::BodyRunsOnce, "leads again");
            }
            terms.fetch_add(1, Ordering::Relaxed);
            let trouble = self.process.host.trouble_within(self.began..self.clock().now(), Duration::ZERO);
            self.meet_if(Rule::ElectionOutlastsOutages, !trouble.is_zero());
            self.acquired(&lock, &held);
            async move {
                self.work_under(&[held]).await;
                has_returned.store(true, Ordering::Relaxed);
            }
        };
        let led = election.run(self.label(), body).await;
        if led.as_ref().is_err_and(|error| error.kind() != ErrorKind::Closed) && terms.load(Ordering::Relaxed) > 0 {
            self.violation(Rule::ElectionOutlastsOutages, format_args!("got {led:?}"));
        }
        led
    }

    pub(super) async fn lead_in_background(&self) -> Result<()> {
        let limit = Duration::from_secs(pick(&[1, 60]));
        let lock = self.process.locks.lock(pick(KEYS)).max_hold(limit);
        let election = self.process.locks.election(&lock.0.key).max_hold(limit);
        self.name(&lock.0.key);
        let call = self.clone();
        let mut candidate = election.spawn(self.label(), move |held| {
            call.acquired(&lock, &held);
            std::future::pending()
        });
        self.impatiently(candidate.changed()).await?;
        let until = self.clock().now() + up_to(4_000);
        while let Some(changed) = self.clock().timeout_at(until, candidate.changed()).await {
            self.meet_if(Rule::CandidateStays, matches!(changed, Ok(None)));
            if changed.is_err() && self.process.locks.0.store.check_open().is_ok() {
                self.violation(Rule::CandidateStays, format_args!("got {changed:?}"));
            }
            changed?;
        }
        self.work().await;
        self.impatiently(candidate.resign()).await
    }
}
