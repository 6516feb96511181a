//! [`Sentinels`]: finds the primary of a service, and notices when another server takes over.
//!
//! A Sentinel that is cut off from the others keeps naming the former primary, which keeps accepting writes. So the
//! client asks all Sentinels, also those that the URL leaves out, and follows the newest epoch of its own deployment
//! (rule D7).

mod deployment;
mod open_sentinel;
mod reports;

use crate::connection::context::Context;
use crate::connection::dialer::Dialer;
use crate::connection::link::{Link, Unfit};
use crate::connection::replicas::Witness;
use crate::topology::address::Address;
use async_trait::async_trait;
use dlock_core::{Diagnosis, Error, ErrorKind, Moment, Result};
use open_sentinel::OpenSentinel;
use reports::Reports;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

/// How often the client asks for the primary. A Sentinel also announces a failover, but its user may lack the right to
/// subscribe.
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// How often the client asks during a failover, or while it has no primary.
const ASK_SOON: Duration = Duration::from_millis(100);
/// After the first answer, the other Sentinels get this share of `op_timeout`.
const PATIENCE_SHARE: u32 = 5;

/// The Sentinels that a URL or a program names.
#[derive(Clone)]
pub(crate) struct Sentinels {
    service: String,
    servers: Vec<(Dialer, Address)>,
}

/// Keeps asking the Sentinels for the primary, until it is dropped.
pub(crate) struct Watch {
    shared: Arc<Shared>,
    _task: AbortOnDropHandle<()>,
}

struct Shared {
    service: String,
    context: Arc<Context>,
    reports: watch::Sender<Reports>,
    /// Each change makes the client ask all Sentinels at once.
    polls: watch::Sender<()>,
}

impl Sentinels {
    pub(crate) fn new(service: String, servers: Vec<(Dialer, Address)>) -> Self {
        Self { service, servers }
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let is_common = |own: &Address| other.servers.iter().any(|(_, address)| address == own);
        self.service == other.service && self.servers.iter().any(|(_, address)| is_common(address))
    }

    pub(crate) fn watch(self, context: &Arc<Context>) -> Watch {
        let reports = watch::Sender::new(Reports::new(self.servers.iter().map(|(_, address)| address.clone())));
        let polls = watch::Sender::new(());
        let shared = Arc::new(Shared { service: self.service, context: context.clone(), reports, polls });
        context.offer_witness(Arc::<Shared>::downgrade(&shared));
        Watch { _task: AbortOnDropHandle::new(tokio::spawn(shared.clone().follow_all(self.servers))), shared }
    }
}

impl Watch {
    /// The former primary accepts writes until a Sentinel reaches it, so the client can't wait for a refusal.
    pub(crate) fn is_primary(&self, address: &Address) -> bool {
        self.shared.reports.borrow().primary() == Some(address)
    }

    pub(crate) fn known_primary(&self) -> Option<Address> {
        self.shared.reports.borrow().primary().cloned()
    }

    /// Adds the finding `sentinels`. Gives each Sentinel until `answer_by` for its first answer.
    pub(crate) async fn judge(&self, answer_by: Moment, diagnosis: &mut Diagnosis) {
        self.until(answer_by, |reports| !reports.is_any_pending()).await;
        self.shared.reports.borrow().judge(&self.shared.service, diagnosis);
    }

    /// Connects to the primary. `on_close` runs when the connection breaks.
    pub(crate) async fn open_primary(
        &self,
        number: u64,
        on_close: impl Fn() + Clone + Send + Sync + 'static,
    ) -> Result<Link> {
        let context = &self.shared.context;
        loop {
            let primary = self.primary().await?;
            let opening = Link::open(context, &primary, number, on_close.clone());
            // A dead primary may never answer, so keep listening to the Sentinels.
            let link = tokio::select! {
                biased;
                () = self.until(Moment::MAX, |reports| reports.primary() != Some(&primary)) => continue,
                link = opening => link,
                never = self.doubt_after(context.op_timeout / 2) => match never {},
            };
            return link.map_err(|Unfit { error, is_replica }| {
                self.shared.change(Reports::forget_silent);
                self.shared.polls.send_replace(());
                // During a failover, the Sentinels may still name a server that has become a replica.
                let kind = if is_replica { ErrorKind::Unavailable } else { error.kind() };
                let problem = match kind {
                    ErrorKind::Unauthorized => "denies access to this client",
                    ErrorKind::Unavailable => "is unavailable",
                    _ => "can't be used",
                };
                Error::new(kind, format!("the primary that the Sentinels name, {primary}, {problem}"))
                    .with_source(error)
            });
        }
    }

    async fn doubt_after(&self, silence: Duration) -> std::convert::Infallible {
        self.shared.context.clock.sleep(silence).await;
        self.shared.change(Reports::forget_silent);
        std::future::pending().await
    }

    /// Waits for the answers of half of the Sentinels. If they stay silent, the client has to believe the others.
    async fn primary(&self) -> Result<Address> {
        let context = &self.shared.context;
        self.until(Moment::MAX, |reports| {
            reports.primary().is_some() || reports.has_any_answer() || !reports.is_any_pending()
        })
        .await;
        let answer_by = context.clock.now() + context.op_timeout / PATIENCE_SHARE;
        self.until(answer_by, |reports| reports.has_enough_answers() || !reports.is_any_pending()).await;
        if !context.protections.accepts_failover {
            let answer_by = answer_by + context.op_timeout / PATIENCE_SHARE;
            self.until(answer_by, |reports| reports.check_deployment().is_ok() || !reports.is_any_pending()).await;
            self.shared.reports.borrow().check_deployment()?;
        }
        self.shared.change(Reports::bind);
        let reports = self.shared.reports.borrow();
        reports.primary().cloned().ok_or_else(|| reports.failure())
    }

    /// Asks the Sentinels now, and waits until a running failover has its new primary. A client that is about to close
    /// would otherwise leave its last releases on the former primary.
    pub(crate) async fn settle(&self, answer_by: Moment) {
        let context = &self.shared.context;
        let asked = context.clock.now();
        self.shared.polls.send_replace(());
        self.until(asked + context.op_timeout / PATIENCE_SHARE, |reports| reports.is_newer_than(asked)).await;
        self.until(answer_by, |reports| !reports.is_failing_over()).await;
    }

    async fn until(&self, limit: Moment, condition: impl FnMut(&Reports) -> bool) {
        let mut reports = self.shared.reports.subscribe();
        self.shared.context.clock.timeout_at(limit, async { drop(reports.wait_for(condition).await) }).await;
    }
}

#[async_trait]
impl Witness for Shared {
    fn candidates(&self, _: &Address, listed: u16) -> u16 {
        listed.max(self.reports.borrow().replicas())
    }

    fn down(&self) -> u16 {
        self.reports.borrow().down_replicas()
    }

    fn dead_entries(&self) -> Option<String> {
        self.reports.borrow().dead_entries(&self.service)
    }

    async fn heard(self: Arc<Self>, primary: &Link, since: Moment) -> Option<Moment> {
        while self.reports.borrow().primary() == Some(&primary.address) {
            let heard = self.reports.borrow().heard(&primary.address);
            if heard >= Some(since) {
                return heard;
            }
            self.polls.send_replace(());
            self.context.clock.sleep(ASK_SOON).await;
        }
        None
    }

    /// Only the Sentinel that runs a planned failover knows of it, so this asks all that respond.
    async fn knows_of_failover(&self, primary: &Address) -> bool {
        let clock = &self.context.clock;
        let now = clock.now();
        let mut reports = self.reports.subscribe();
        self.polls.send_replace(());
        let have_answered = |reports: &Reports| reports.has_no_answer_from(now - ASK_AGAIN * 2..now);
        clock.timeout_at(now + ASK_AGAIN / 2, async { drop(reports.wait_for(have_answered).await) }).await;
        let reports = self.reports.borrow();
        reports.primary() != Some(primary) || reports.is_failing_over()
    }
}

impl Shared {
    async fn follow_all(self: Arc<Self>, named: Vec<(Dialer, Address)>) {
        let mut reports = self.reports.subscribe();
        let mut followed = HashMap::new();
        loop {
            let wanted: HashMap<_, _> =
                reports.borrow_and_update().addresses().map(|(login, address)| (address.clone(), login)).collect();
            followed.retain(|address, _| wanted.contains_key(address));
            for (address, login) in wanted {
                followed.entry(address.clone()).or_insert_with(|| {
                    let this = self.clone();
                    let dialer = named[login].0.clone();
                    AbortOnDropHandle::new(tokio::spawn(async move {
                        tokio::join!(this.resolve(&address), this.follow(&dialer, &address));
                    }))
                });
            }
            // `self` owns the sender.
            let _ = reports.changed().await;
        }
    }

    /// Sentinels usually list each other by IP address, while a URL has their names.
    async fn resolve(&self, address: &Address) {
        if let Address::Tcp { host, port } = address
            && let Ok(found) = tokio::net::lookup_host((host.as_str(), *port)).await
        {
            let aliases = found.map(|found| address.neighbour(&found.ip().to_string(), *port)).collect();
            self.change(|reports| reports.resolved(address, aliases));
        }
    }

    /// Keeps the report of one Sentinel up to date.
    async fn follow(&self, dialer: &Dialer, address: &Address) {
        let context = &self.context;
        let news = Arc::new(Notify::new());
        let mut polls = self.polls.subscribe();
        let mut sentinel: Option<OpenSentinel> = None;
        let mut is_polled = false;
        while !context.is_closed.load(Ordering::Relaxed) {
            let asked = context.clock.now();
            polls.mark_unchanged();
            let answer = match sentinel.take() {
                Some(mut open) => {
                    // A gateway may have dropped the connection, so only a new one shows that the Sentinel is silent.
                    if context.within(asked + ASK_AGAIN, open.ask_again(asked, is_polled)).await.is_err() {
                        continue;
                    }
                    Ok(open)
                }
                None => {
                    let opening = OpenSentinel::open(dialer, address, &self.service, news.clone(), asked);
                    context.within(context.answer_by(), opening).await
                }
            };
            match answer {
                Ok(open) => {
                    self.change(|reports| reports.answered(address, asked, open.report.clone()));
                    sentinel = Some(open);
                }
                Err(error) => {
                    tracing::debug!(
                        error = %error.chain(),
                        %address,
                        "a Sentinel does not name the primary"
                    );
                    self.change(|reports| reports.failed(address, error));
                }
            }
            let is_urgent = {
                let reports = self.reports.borrow();
                reports.primary().is_none() || sentinel.is_some() && reports.is_failing_over()
            };
            // Otherwise, each grant would dial each Sentinel that was ever replaced.
            let is_dead = sentinel.is_none() && self.reports.borrow().is_down(address);
            is_polled = tokio::select! {
                () = context.clock.sleep(if is_urgent { ASK_SOON } else { ASK_AGAIN }) => false,
                () = news.notified() => false,
                _ = polls.changed(), if !is_dead => true,
            };
        }
    }

    fn change(&self, change: impl FnOnce(&mut Reports)) {
        self.reports.send_modify(|reports| {
            let before = reports.primary().cloned();
            change(reports);
            // Do this before anybody sees the new primary, so that `settle` returns only afterwards.
            if before.is_some() && before.as_ref() != reports.primary() {
                self.context.releases.report_failover();
                self.context.early_renewals.doubt(None);
            }
            if before.as_ref() != reports.primary() {
                self.context.waiters.notify_all();
            }
        });
    }
}
