//! [`Ending`]: releases the locks after the job, or keeps them for `--at-least`.

use super::hold::{Outcome, Taken, lost};
use super::plan::Plan;
use crate::cli::StoreArgs;
use crate::exit::Failure;
use crate::signals::{CLEAN_UP_TIMEOUT, Signals};
use crate::{messages, store, text};
use dlocks::{ErrorKind, HolderId, HolderInfo, LockGuard, LostCause, Moment};
use futures_util::future::join_all;
use std::time::Duration;

/// A finished job that is gone this close to the end of `--at-least` has expired by the store's clock, and is not lost.
const NEAR_THE_END: Duration = Duration::from_secs(2);

pub(super) struct Ending<'a> {
    pub(super) store: &'a StoreArgs,
    pub(super) plan: &'a Plan,
    pub(super) taken: Taken,
}

impl Ending<'_> {
    /// Fails only if a lock turns out to have been lost during the job.
    pub(super) async fn carry_out(mut self, outcome: &Outcome, signals: &mut Signals) -> Result<(), Failure> {
        let Some(at_least) = self.plan.at_least else { return self.release(None, signals).await.map(drop) };
        let until = self.taken.started + at_least.time;
        let is_early = self.taken.locks.clock().now() < until;
        let was_told_to_end = outcome.interrupted.is_some();
        if is_early && was_told_to_end && outcome.status == 0 {
            messages::queue(&format!(
                "a signal has ended --at-least for {}, so the job may run again",
                self.taken.name()
            ));
        }
        let keeps = outcome.has_started && !was_told_to_end && (outcome.status == 0 || !at_least.releases_on_failure);
        if !is_early || !keeps {
            return self.release(None, signals).await.map(drop);
        }
        if self.plan.parked_for(&self.taken.locks).is_some() {
            let pause = self.taken.guards[0].ttl() / 3;
            if self.release(Some(until), signals).await? && !at_least.exits_early {
                self.stay_with_finished_job(until, pause, signals).await;
            }
            return Ok(());
        }
        // The store can't keep these locks, so `dlock` holds them.
        let lost = async {
            let cause = self.taken.leases().lost().await;
            let key = self.taken.first_to_end();
            format!("the lock {key:?} was lost after the command had ended: {cause}")
        };
        if self.stay(until, lost, signals).await {
            return self.release(None, signals).await.map(drop);
        }
        let _ = tokio::time::timeout(CLEAN_UP_TIMEOUT, store::close(self.store)).await;
        Ok(())
    }

    /// Waits until the time is over or a signal ends it. If `lost` resolves first, prints its message and returns
    /// `false`.
    async fn stay(&self, until: Moment, lost: impl Future<Output = String> + Send, signals: &mut Signals) -> bool {
        let clock = self.taken.locks.clock();
        if self.plan.verbose {
            let left = text::duration(until.since(clock.now()));
            messages::queue(&format!("keeping the lock for another {left} because of --at-least"));
        }
        if signals.was_told_to_end() {
            return true;
        }
        tokio::select! {
            () = clock.sleep_until(until) => true,
            _ = signals.terminated() => true,
            message = lost => {
                messages::queue(&message);
                false
            }
        }
    }

    /// Releases the locks, or leaves them in the store until `kept_until`. Returns whether the store has confirmed
    /// that.
    async fn release(&mut self, kept_until: Option<Moment>, signals: &mut Signals) -> Result<bool, Failure> {
        let guards = std::mem::take(&mut self.taken.guards);
        if kept_until.is_none() {
            guards.iter().for_each(|guard| guard.cancel_at_least());
        }
        let keys: Vec<_> = guards.iter().map(|guard| guard.name().to_owned()).collect();
        let is_ticket = self.plan.has_ticket();
        let released = signals.finish(join_all(guards.into_iter().map(LockGuard::release))).await;
        let is_confirmed = released.as_ref().is_some_and(|each| each.iter().all(Result::is_ok));
        if released.is_none() && !is_ticket {
            let end = if kept_until.is_some() { "may stay for --at-least" } else { "is free after its TTL" };
            messages::queue(&format!("{} could not be released in time; it {end}", self.taken.name()));
        }
        for (key, released) in keys.iter().zip(released.unwrap_or_default()) {
            match (released, kept_until) {
                (Err(error), _) if error.kind() == ErrorKind::LeaseLost => {
                    return Err(lost(key, error.lost_cause().unwrap_or(LostCause::Expired)));
                }
                _ if is_ticket => {}
                // The command finished while the lock was held, so a failed release does not change the exit status.
                // The library has already warned about a lock that it could not keep.
                (Err(_), Some(_)) => {}
                (Err(error), None) => messages::queue(&format!("{}; the lock is free after its TTL", error.chain())),
                _ if !self.plan.verbose => {}
                (Ok(()), None) => messages::queue(&format!("released the lock {key:?}")),
                (Ok(()), Some(until)) => {
                    let left = text::duration(until.since(self.taken.locks.clock().now()));
                    messages::queue(&format!("the store keeps the lock {key:?} for another {left}"));
                }
            }
        }
        if !is_confirmed && is_ticket {
            messages::queue(&format!(
                "the store has not confirmed the end of this step under {}; `dlock release` may wait for the step's \
                 TTL",
                self.taken.name()
            ));
        }
        if !is_confirmed {
            let _ = tokio::time::timeout(CLEAN_UP_TIMEOUT, store::close(self.store)).await;
        }
        Ok(is_confirmed)
    }

    /// Stays, and then frees the locks, which the store may keep a little longer.
    async fn stay_with_finished_job(&self, until: Moment, pause: Duration, signals: &mut Signals) {
        let locks = &self.taken.locks;
        let clock = locks.clock();
        let own = signals.finish(self.finished_jobs()).await.flatten();
        // From now on, a finished job may be that of the next holder.
        if clock.now() >= until {
            return;
        }
        let broken = async {
            loop {
                clock.sleep(pause).await;
                let seen = self.finished_jobs().await;
                if own.is_some() && seen.is_some() && seen != own && clock.now() + NEAR_THE_END < until {
                    break format!("{} was lost after the command had ended", self.taken.name());
                }
            }
        };
        self.stay(until, broken, signals).await;
        let free = join_all(own.iter().flatten().map(|(key, holder)| locks.break_lock(key, holder)));
        let is_free = signals.finish(free).await.is_some_and(|each| own.is_some() && each.iter().all(Result::is_ok));
        if !is_free && clock.now() < until {
            messages::queue(&format!("{} could not be released, and stays for --at-least", self.taken.name()));
        }
    }

    /// `None` if the store does not answer.
    async fn finished_jobs(&self) -> Option<Vec<(&str, HolderId)>> {
        let mut found = Vec::new();
        for (key, _) in &self.taken.named {
            let holders = self.taken.locks.inspect(key).await.ok()?.holders;
            found.extend(holders.into_iter().filter(HolderInfo::is_finished_job).map(|job| (key.as_str(), job.id)));
        }
        Some(found)
    }
}
