//! [`Sentinels`]: finds the primary of a service, and notices when another server takes over.
//!
//! A Sentinel that is cut off from the others keeps naming the former primary, which keeps accepting writes. So the
//! client asks all Sentinels, also those that the URL leaves out, and follows the newest epoch of its own deployment
//! (rule D7).

mod deployment;
mod reports;

use crate::connection::context::Context;
use crate::connection::dialer::Dialer;
use crate::connection::link::{Link, Unfit};
use crate::connection::replicas::Witness;
use crate::connection::socket::Socket;
use crate::error::from_redis;
use crate::protocol::server_info::{Hello, ServerMode};
use crate::topology::address::Address;
use async_trait::async_trait;
use dlock_core::{Error, ErrorKind, Moment, Result};
use redis::{FromRedisValue, PushInfo, PushKind, RedisResult};
use reports::{Report, Reports};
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

/// A connection to one Sentinel.
struct OpenSentinel {
    socket: Socket,
    /// The Sentinel's id, which can't change while the connection lasts. `None` if the user may not ask for it.
    id: Option<String>,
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

    /// Gives each Sentinel until `answer_by` for its first answer.
    pub(crate) async fn reports(&self, answer_by: Moment) -> Reports {
        self.until(answer_by, |reports| !reports.is_any_pending()).await;
        self.shared.reports.borrow().clone()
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
        while !context.is_closed.load(Ordering::Relaxed) {
            let asked = context.clock.now();
            polls.mark_unchanged();
            let answer = match sentinel.take() {
                Some(open) => {
                    let report = context.within(asked + ASK_AGAIN, self.ask(&open.socket, address)).await;
                    // A gateway may have dropped the connection, so only a new one shows that the Sentinel is silent.
                    let Ok(report) = report else { continue };
                    Ok((open, report))
                }
                None => context.within(context.answer_by(), self.open(dialer, address, news.clone())).await,
            };
            match answer {
                Ok((open, report)) => {
                    let report = Report { id: open.id.clone(), ..report };
                    sentinel = Some(open);
                    self.change(|reports| reports.answered(address, asked, report));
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
            tokio::select! {
                () = context.clock.sleep(if is_urgent { ASK_SOON } else { ASK_AGAIN }) => {}
                () = news.notified() => {}
                _ = polls.changed() => {}
            }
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

    async fn open(&self, dialer: &Dialer, address: &Address, news: Arc<Notify>) -> Result<(OpenSentinel, Report)> {
        let on_push = move |push: PushInfo| {
            if push.kind == PushKind::Message {
                news.notify_one();
            }
        };
        let socket = dialer.dial(address, on_push).await.map_err(|error| match error.kind() {
            ErrorKind::Unauthorized => {
                let message = "the Sentinel rejected the credentials; set sentinel_password, and sentinel_username if \
                               it has users";
                Error::new(ErrorKind::Unauthorized, message)
            }
            _ => error,
        })?;
        let mut first = socket.connection.clone();
        let mut second = socket.connection.clone();
        let (server, id, _, _, report) = tokio::join!(
            Hello::ask(socket.connection.clone()),
            async { redis::cmd("SENTINEL").arg("MYID").query_async(&mut socket.connection.clone()).await },
            first.subscribe("+switch-master"),
            // The Sentinel that runs a failover announces the switch only after it has turned all replicas around.
            second.subscribe("+promoted-slave"),
            self.ask(&socket, address),
        );
        if server.map_err(from_redis)?.mode != ServerMode::Sentinel {
            let message =
                "the server is not a Sentinel; use the Sentinels' addresses (usually port 26379), or write redis://";
            return Err(Error::invalid_config(message));
        }
        let report = report?;
        Ok((OpenSentinel { socket, id: if_allowed(id)? }, report))
    }

    /// Returns a report without the Sentinel's id.
    async fn ask(&self, socket: &Socket, address: &Address) -> Result<Report> {
        // The epoch comes first, so that a new epoch never gets an old address. During a failover, the address in the
        // reply to `MASTER` is still the old one.
        let (state, primary, peers) = tokio::join!(
            biased;
            self.query::<HashMap<String, String>>(socket, "MASTER"),
            self.query::<Option<(String, u16)>>(socket, "GET-MASTER-ADDR-BY-NAME"),
            self.query::<Vec<HashMap<String, String>>>(socket, "SENTINELS"),
        );
        let (host, port) = primary.map_err(from_redis)?.ok_or_else(|| {
            Error::invalid_config(
                "the Sentinel does not know this service; use the name from the line `sentinel monitor` of its \
                 configuration",
            )
        })?;
        let state = state.unwrap_or_default();
        let field = |name| state.get(name).map_or("", String::as_str);
        let is_promoted = matches!(field("failover-state"), "reconf_slaves" | "update_config");
        let is_failing_over = field("flags").contains("failover_in_progress") && !is_promoted;
        let peer = |fields: &HashMap<String, String>| {
            let address = address.neighbour(fields.get("ip")?, fields.get("port")?.parse().ok()?);
            Some((fields.get("runid")?.clone(), address))
        };
        Ok(Report {
            id: None,
            peers: if_allowed(peers)?.map(|peers| peers.iter().filter_map(peer).collect()),
            primary: Address::Tcp { host, port },
            epoch: field("config-epoch").parse().ok(),
            is_failing_over,
            silence: Duration::from_millis(field("last-ok-ping-reply").parse().unwrap_or(0)),
            replicas: field("num-slaves").parse().ok(),
        })
    }

    async fn query<T: FromRedisValue>(&self, socket: &Socket, what: &str) -> RedisResult<T> {
        redis::cmd("SENTINEL").arg(what).arg(&self.service).query_async(&mut socket.connection.clone()).await
    }
}

/// `None` if the Sentinel has refused the command. A broken connection is an error, because a report without ids could
/// be anybody's.
fn if_allowed<T>(reply: RedisResult<T>) -> Result<Option<T>> {
    reply.map(Some).or_else(|error| if error.is_io_error() { Err(from_redis(error)) } else { Ok(None) })
}
