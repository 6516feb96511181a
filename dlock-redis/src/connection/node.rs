//! [`Node`]: keeps one connection to a server open.

use super::batcher;
use super::context::Context;
use super::heartbeat::{IDLE, PAUSE};
use super::link::Link;
use super::pause::{Pause, Term};
use crate::error::{Failure, from_redis, is_cluster_down, is_unreplicated, needs_reconnect, no_answer};
use crate::protocol::call::{Call, Form, Operation};
use crate::topology::address::Address;
use crate::topology::sentinel::Watch;
use dlock_core::backend::{SharedAttempt, locked};
use dlock_core::{Effect, Error, ErrorKind, Moment, Result};
use futures_util::{FutureExt, TryFutureExt};
use redis::{RedisResult, Value};
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The minimum age at which a connection is replaced when the server refuses writes. This limits the client to four
/// reconnects per second.
const REPLACE_REFUSED_AFTER: Duration = Duration::from_millis(250);
/// The least time that a doubtful connection gets to answer before the client opens a new one.
const HEAD_START: Duration = Duration::from_millis(20);
/// How much longer a doubtful connection may take to answer if no new connection can be opened.
const LAST_CHANCE: Duration = Duration::from_millis(250);

/// The connection that has carried a call, and the reply.
type Answer = (Arc<Link>, RedisResult<Value>);

/// Which server a node connects to.
pub(crate) enum Target {
    Server(Address),
    /// The primary that the Sentinels name.
    Primary(Watch),
}

/// A node replaces its connection if it breaks, or if the server stops replying or refuses writes. After a failover, a
/// new connection may reach the new primary.
pub(crate) struct Node {
    pub(super) context: Arc<Context>,
    target: Target,
    pub(super) state: Mutex<State>,
    attempt: SharedAttempt<Result<Arc<Link>>>,
}

pub(super) struct State {
    pub(super) link: Option<Arc<Link>>,
    /// The former `link`, until an attempt has checked it.
    pub(super) doubtful: Option<Arc<Link>>,
    attempts: u64,
    /// What the last connection has found.
    last_term: Option<(Term, Pause)>,
    /// Until then, [`super::watchdog`] leaves the server alone, because a check or an attempt to connect is recent.
    pub(super) unwatched_until: Moment,
}

impl State {
    pub(super) fn newest(&self) -> Option<&Arc<Link>> {
        self.link.as_ref().or(self.doubtful.as_ref())
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.attempts += 1;
        self.attempts
    }

    pub(super) fn expect_attempt(&mut self, now: Moment) {
        self.unwatched_until = now + PAUSE;
    }
}

impl Node {
    /// Creates a node that connects when it is first used.
    pub(crate) fn new(context: &Arc<Context>, target: Target) -> Arc<Self> {
        let state = Mutex::new(State {
            link: None,
            doubtful: None,
            attempts: 0,
            last_term: None,
            unwatched_until: Moment::MIN,
        });
        Arc::new(Self { context: context.clone(), target, state, attempt: SharedAttempt::default() })
    }

    pub(crate) fn address(&self) -> Option<&Address> {
        match &self.target {
            Target::Server(address) => Some(address),
            Target::Primary(_) => None,
        }
    }

    pub(crate) fn sentinels(&self) -> Option<&Watch> {
        match &self.target {
            Target::Server(_) => None,
            Target::Primary(sentinels) => Some(sentinels),
        }
    }

    /// The current connection, which may be idle or broken.
    pub(crate) fn open_link(&self) -> Option<Arc<Link>> {
        locked(&self.state).link.clone()
    }

    fn is_former_primary(&self, link: &Link) -> bool {
        self.sentinels().is_some_and(|sentinels| !sentinels.is_primary(&link.address))
    }

    /// Returns the reply to a call. If the server refuses the call because it is no longer the primary, the node
    /// repeats the call on a new connection.
    pub(crate) async fn call(self: &Arc<Self>, call: &Arc<Call>, answer_by: Moment) -> Result<Value, Failure> {
        loop {
            match self.send(call, Form::Usual, answer_by).await {
                Ok((link, Err(error))) if needs_reconnect(&error) && self.replace_refused(&link) => {
                    if error.code() == Some("READONLY") {
                        self.context.releases.report_failover();
                    }
                }
                // The former primary has carried the call out, but only its successor counts.
                Ok((link, Err(error)))
                    if is_unreplicated(&error) && self.is_former_primary(&link) && call.is_repeatable() => {}
                Ok((_, reply)) => return reply.map_err(Failure::Sent),
                Err(error) => return Err(Failure::NotSent(error)),
            }
        }
    }

    /// Sends a call, and does not repeat it after a refusal. Fails if the call was not sent.
    pub(crate) async fn send(self: &Arc<Self>, call: &Arc<Call>, form: Form, answer_by: Moment) -> Result<Answer> {
        if matches!(call.operation, Operation::Renew { .. }) {
            return Box::pin(self.renew(call, form, answer_by)).await;
        }
        let mut link = self.link(answer_by).await?;
        let now = self.context.clock.now();
        link.heartbeat.keep_warm(now);
        if call.may_grant() && (link.server.is_replica || !link.pause.is_over(now)) {
            link = Box::pin(self.link_for_grants(link, call, answer_by)).await?;
            call.resumed_at.get_or_init(|| self.context.clock.now());
        }
        Ok(self.send_on(link, call, form, answer_by).await)
    }

    /// Returns a connection whose server has no pause (rule D12), or is a replica that will redirect the call.
    async fn link_for_grants(
        self: &Arc<Self>,
        mut link: Arc<Link>,
        call: &Call,
        answer_by: Moment,
    ) -> Result<Arc<Link>> {
        let context = &self.context;
        let mut has_replaced = false;
        loop {
            match &link.pause {
                // A replica of a cluster keeps its connections when it is promoted.
                _ if link.server.is_replica => {
                    if context.within(answer_by, link.still_works().map(Ok)).await? {
                        return Ok(link);
                    }
                    self.drop_link(link.number);
                }
                pause if pause.is_over(context.clock.now()) => return Ok(link),
                Pause::Unknown(refusal) => {
                    let replace_at = link.opened_at + REPLACE_REFUSED_AFTER;
                    // Every call waits for a cluster that is down.
                    if (has_replaced && !is_cluster_down(refusal)) || replace_at >= answer_by {
                        return Err(from_redis(refusal.clone()).with_effect(Effect::NotApplied));
                    }
                    context.clock.sleep_until(replace_at).await;
                    has_replaced = self.replace_refused(&link);
                }
                // A waiter's time may be up during the pause, so `dlock-core` must know of it (rule T6).
                _ => link.wait_out_pause(if call.may_queue() { Moment::MIN } else { answer_by }).await?,
            }
            link = self.link(answer_by).await?;
        }
    }

    /// A renewal does not pay for a check of the connection. If one is running, the server may only be slow, so a
    /// holder's renewal goes on the doubtful connection too (rules K1 and D6).
    async fn renew(self: &Arc<Self>, call: &Arc<Call>, form: Form, answer_by: Moment) -> Result<Answer> {
        let doubtful = locked(&self.state).doubtful.clone();
        let on_checked = async {
            let link = self.link_unless_idle(Duration::MAX, answer_by).await?;
            Ok(self.send_on(link, call, form, answer_by).await)
        };
        match doubtful {
            Some(doubtful) if call.renews_lease() && !self.is_former_primary(&doubtful) => tokio::select! {
                biased;
                answer @ (_, Ok(_)) = self.send_on(doubtful, call, form, answer_by) => Ok(answer),
                answer = on_checked => answer,
            },
            _ => on_checked.await,
        }
    }

    async fn send_on(self: &Arc<Self>, link: Arc<Link>, call: &Arc<Call>, form: Form, answer_by: Moment) -> Answer {
        let clock = &self.context.clock;
        let sent = clock.now();
        let reply = {
            let reply = pin!(batcher::send(&link, call, form, answer_by));
            clock.timeout_at(answer_by, reply).await.unwrap_or_else(|| Err(no_answer()))
        };
        match &reply {
            Err(error) if error.is_timeout() => self.report_overdue(sent),
            Err(error) if error.is_unrecoverable_error() => self.drop_link(link.number),
            _ => link.heartbeat.record_reply(clock.now()),
        }
        (link, reply)
    }

    /// Returns a connection that has worked recently. If there is none, waits for a new one until `answer_by`.
    pub(crate) async fn link(self: &Arc<Self>, answer_by: Moment) -> Result<Arc<Link>> {
        self.link_unless_idle(IDLE, answer_by).await
    }

    async fn link_unless_idle(self: &Arc<Self>, idle: Duration, answer_by: Moment) -> Result<Arc<Link>> {
        loop {
            let link = self.working_link(idle, answer_by).await?;
            if !self.is_former_primary(&link) {
                return Ok(link);
            }
            self.drop_link(link.number);
        }
    }

    async fn working_link(self: &Arc<Self>, idle: Duration, answer_by: Moment) -> Result<Arc<Link>> {
        {
            let mut state = locked(&self.state);
            if self.context.is_closed.load(Ordering::Relaxed) {
                return Err(Error::new(ErrorKind::Closed, "the client was closed"));
            }
            match &state.link {
                Some(link) if link.heartbeat.silent_for(self.context.clock.now()) < idle => return Ok(link.clone()),
                Some(_) => state.doubtful = state.link.take(),
                None => {}
            }
        }
        self.context.within(answer_by, self.join_attempt()).await
    }

    /// Gets a connection in the background. The returned future only waits for the result.
    fn join_attempt(self: &Arc<Self>) -> impl Future<Output = Result<Arc<Link>>> + Send + use<> {
        let this = self.clone();
        self.context.detached(async move { this.context.join(&this.attempt, this.clone().reconnect().boxed()).await })
    }

    /// Opens a connection. If the server replies on the doubtful one first, the node keeps that connection.
    async fn reconnect(self: Arc<Self>) -> Result<Arc<Link>> {
        let (doubtful, number) = {
            let mut state = locked(&self.state);
            // Another attempt may have just ended.
            if let Some(link) = &state.link {
                return Ok(link.clone());
            }
            (state.doubtful.clone(), state.next_number())
        };
        let link = match doubtful {
            Some(old) => self.first_to_answer(old, number).await,
            None => self.connect(number).await,
        };
        let mut state = locked(&self.state);
        // The watchdog has been faster.
        if let Some(link) = &state.link {
            return Ok(link.clone());
        }
        if state.doubtful.take().is_some_and(|old| !link.as_ref().is_ok_and(|link| link.number == old.number)) {
            self.doubt_leases();
        }
        let link = link?;
        if !self.context.is_closed.load(Ordering::Relaxed) {
            state.link = Some(link.clone());
        }
        Ok(link)
    }

    pub(super) async fn connect(self: &Arc<Self>, number: u64) -> Result<Arc<Link>> {
        let context = &self.context;
        locked(&self.state).expect_attempt(context.clock.now());
        // Use a weak reference, because the node owns the connection, which owns this closure.
        let this = Arc::downgrade(self);
        let drop_link = move || {
            if let Some(node) = this.upgrade() {
                node.drop_link(number);
            }
        };
        let opening = match &self.target {
            Target::Server(address) => {
                Link::open(context, address, number, drop_link).map_err(|unfit| address.add_to(unfit.error)).boxed()
            }
            Target::Primary(sentinels) => sentinels.open_primary(number, drop_link).boxed(),
        };
        let starting = async {
            let link = opening.await?;
            let last_term = locked(&self.state).last_term.clone();
            let pause = Pause::find(&link, last_term).await;
            locked(&self.state).last_term = Some((link.term.clone(), pause.clone()));
            Ok(link.start(pause))
        };
        let link = context.within(context.answer_by(), starting).await.map_err(|error| self.as_outage(error))?;
        // Make all waiters repeat their requests, because they may have missed notifications (rule E5).
        context.waiters.notify_all();
        Ok(link)
    }

    /// After `connect` has succeeded, the settings are known to be right. A replica at the address or an outdated
    /// password file is then a passing state, and callers should retry.
    fn as_outage(&self, error: Error) -> Error {
        let may_pass = match error.kind() {
            ErrorKind::InvalidConfig => true,
            ErrorKind::Unauthorized => self.context.dialer.login.can_change(),
            _ => false,
        };
        if may_pass && self.context.has_connected.load(Ordering::Relaxed) {
            return Error::new(ErrorKind::Unavailable, "the client could not connect again").with_source(error);
        }
        error
    }

    /// Returns the old connection if the server still replies on it. Otherwise, returns a new one.
    async fn first_to_answer(self: &Arc<Self>, old: Arc<Link>, number: u64) -> Result<Arc<Link>> {
        let clock = &self.context.clock;
        let mut works = pin!(old.still_works());
        match clock.timeout_at(clock.now() + old.setup.max(HEAD_START), &mut works).await {
            Some(true) => return Ok(old.clone()),
            Some(false) => return self.connect(number).await,
            None => {}
        }
        let mut connecting = pin!(self.connect(number));
        tokio::select! {
            biased;
            works = &mut works => if works { Ok(old.clone()) } else { connecting.await },
            link = &mut connecting => match link {
                Err(_) if clock.timeout_at(clock.now() + LAST_CHANCE, works).await == Some(true) => Ok(old.clone()),
                link => link,
            },
        }
    }

    /// After a request has timed out, checks whether the server still replies on the connection. Does nothing if the
    /// client has reconnected since the request was sent.
    pub(crate) fn report_overdue(self: &Arc<Self>, sent: Moment) {
        let mut state = locked(&self.state);
        if state.link.as_ref().is_some_and(|link| link.opened_at <= sent) {
            state.doubtful = state.link.take();
            drop(self.join_attempt());
        }
    }

    /// Returns whether the client should repeat a refused call on another connection.
    pub(crate) fn replace_refused(&self, refused: &Link) -> bool {
        let mut state = locked(&self.state);
        if state.link.as_ref().is_none_or(|current| current.number != refused.number) {
            return true;
        }
        let is_old = self.context.clock.now().since(refused.opened_at) >= REPLACE_REFUSED_AFTER;
        if is_old {
            state.link = None;
            state.expect_attempt(self.context.clock.now());
            self.doubt_leases();
        }
        is_old
    }

    /// Drops a connection that is broken or leads to a former primary, so that the next call opens a new one. Also
    /// wakes all waiters, which then repeat their requests on the new connection (rule E5).
    pub(crate) fn drop_link(&self, number: u64) {
        let dropped = locked(&self.state).link.take_if(|current| current.number == number);
        if dropped.is_some() {
            locked(&self.state).expect_attempt(self.context.clock.now());
            self.context.waiters.notify_all();
            self.doubt_leases();
        }
    }

    /// The next connection may reach a server that has restarted, or another server (rule D9).
    fn doubt_leases(&self) {
        self.context.early_renewals.doubt(self.address().cloned());
    }

    /// Closes the connection once the calls in flight have ended.
    pub(crate) fn disconnect(&self) {
        let links = {
            let mut state = locked(&self.state);
            [state.link.take(), state.doubtful.take()]
        };
        drop(links);
    }
}
