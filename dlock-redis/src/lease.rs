//! [`RedisLease`]: renews and releases a granted lock.

use crate::connection::Connection;
use crate::early_renewals::Server;
use crate::error::{from_redis, is_unreplicated, no_answer};
use crate::protocol::call::{Call, Operation, Renewer};
use crate::protocol::keys::slot;
use crate::protocol::reply::{Answer, read_step};
use crate::topology::releases::Released;
use async_trait::async_trait;
use dlock_core::__private::deadline_with_replicas;
use dlock_core::backend::{Deadline, Lease, Parked, Release, ReleaseState, Request, valid_until};
use dlock_core::{FencingToken, HolderId, LockKey, Mode, Moment, Result};
use redis::Value;
use std::error::Error as _;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct RedisLease {
    connection: Arc<Connection>,
    key: LockKey,
    id: HolderId,
    mode: Mode,
    ttl: Duration,
    granted: Moment,
    token: FencingToken,
    last_token: FencingToken,
    deadline: Deadline,
    release: ReleaseState,
    /// When the last grant or renewal that got a reply was sent, in nanoseconds.
    confirmed: AtomicU64,
    has_begun_parking: AtomicBool,
}

impl RedisLease {
    /// Creates a `RedisLease` for a request that the server has granted. `sent` is the time at which the request was
    /// sent.
    pub(crate) fn new(
        connection: Arc<Connection>,
        request: &Request,
        sent: Moment,
        token: FencingToken,
        last_token: FencingToken,
    ) -> Arc<Self> {
        let ttl = request.ttl().get();
        let lease = Arc::new(Self {
            connection,
            key: request.key().clone(),
            id: request.holder(),
            mode: request.mode(),
            ttl,
            granted: sent,
            token,
            last_token,
            deadline: deadline_with_replicas(valid_until(sent, ttl)),
            release: ReleaseState::default(),
            confirmed: AtomicU64::new(sent.as_nanos()),
            has_begun_parking: AtomicBool::new(false),
        });
        lease.connection.context.early_renewals.add(&lease);
        lease
    }

    /// Gives the exclusive lock of `from` to `request`. `None` if neither holds it.
    pub(crate) async fn transfer(
        connection: &Arc<Connection>,
        from: &HolderId,
        ignore_for: Duration,
        request: &Request,
    ) -> Result<Option<Arc<Self>>> {
        let answer_by = connection.clock().now() + request.op_timeout();
        let mut step = 0;
        let (answer, sent) = loop {
            let operation = Operation::Transfer { request: request.clone(), from: from.clone(), ignore_for, step };
            let call = Call::new(request.key(), request.holder(), operation);
            let (reply, sent) = connection.call_for_lease(call, answer_by).await?;
            match read_step(&reply) {
                // A reply that has come too late may show a step that still runs (rule P6).
                Some(_) if connection.clock().now() >= answer_by => {
                    return Err(from_redis(no_answer()));
                }
                Some(last) => step = last,
                None => break (Answer::read(request.key(), &reply)?, sent),
            }
        };
        let Answer::Granted { token, last_token } = answer else { return Ok(None) };
        Ok(Some(Self::new(connection.clone(), request, sent, token, last_token)))
    }

    pub(crate) fn slot(&self) -> u16 {
        slot(self.key.as_str())
    }

    pub(crate) fn server(&self) -> Server {
        self.connection.server_of(self.slot())
    }

    /// Whether the holder still relies on the lease, although the server has not confirmed it after `doubted`.
    pub(crate) fn needs_check(&self, doubted: Moment) -> bool {
        self.confirmed.load(Ordering::Relaxed) <= doubted.as_nanos() && self.is_in_use()
    }

    /// Renews the lease on the server, which may have come back with an older expiry time, or ends the lease if the
    /// server has lost it. The holder's deadline stays, because callers expect only [`Lease::renew`] to extend it.
    pub(crate) async fn renew_early(&self) -> Result<()> {
        if !self.is_in_use() {
            return Ok(());
        }
        let context = &self.connection.context;
        let sent = context.clock.now();
        let call = self.call(Operation::Renew { ttl: self.ttl, by: Renewer::Holder });
        match self.connection.call(call, context.answer_by()).await {
            // The holder may have released or parked the lease in the meantime (rules R4 and P1).
            _ if !self.is_in_use() => {}
            Ok(Value::Nil) => self.deadline.mark_gone(context.clock.now()),
            Ok(_) => {}
            // The primary has the lease, although too few replicas follow it.
            Err(error) if error.source().and_then(|source| source.downcast_ref()).is_some_and(is_unreplicated) => {}
            Err(error) => return Err(error),
        }
        self.confirmed.fetch_max(sent.as_nanos(), Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn is_in_use(&self) -> bool {
        let context = &self.connection.context;
        self.release.is_held()
            && !self.has_begun_parking.load(Ordering::Acquire)
            && !context.is_closed.load(Ordering::Relaxed)
            && context.clock.now() < self.deadline.at()
    }

    fn call(&self, operation: Operation) -> Call {
        Call::new(&self.key, self.id.clone(), operation)
    }
}

#[async_trait]
impl Lease for RedisLease {
    fn holder(&self) -> HolderId {
        self.id.clone()
    }

    fn token(&self) -> FencingToken {
        self.token
    }

    fn last_token(&self) -> FencingToken {
        self.last_token
    }

    fn fence_floor(&self) -> Option<FencingToken> {
        // Holders of shared locks and permits send this number to the protected resource. It must be at least as large
        // as the token of every earlier exclusive holder. All earlier tokens are smaller than this lease's token.
        Some(if self.mode == Mode::Exclusive { self.token } else { FencingToken(self.token.0.saturating_sub(1)) })
    }

    fn ttl(&self) -> Duration {
        self.ttl
    }

    fn deadline(&self) -> &Deadline {
        &self.deadline
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        let clock = self.connection.clock();
        let begun = clock.now();
        let renewal = {
            let connection = self.connection.clone();
            let deadline = self.deadline.clone();
            let ttl = self.ttl;
            let call = self.call(Operation::Renew { ttl, by: Renewer::Holder });
            async move {
                let sent = connection.clock().now();
                let is_held = connection.call(call, deadline.at().max(answer_by)).await? != Value::Nil;
                Ok((is_held, is_held && deadline.extend(connection.clock().now(), valid_until(sent, ttl))))
            }
        };
        // The renewal continues in the background after `answer_by`. On a slow connection, a late reply can then still
        // extend the lease.
        let Some(renewed) = clock.timeout_at(answer_by, self.connection.context.detached(renewal)).await else {
            self.connection.report_overdue(&self.key, begun);
            return Err(self.connection.with_address(self.slot(), from_redis(no_answer())));
        };
        let (is_held, is_extended) = renewed?;
        self.confirmed.fetch_max(begun.as_nanos(), Ordering::Relaxed);
        // A release that was sent in the meantime may have removed the lease (rule R4).
        if !is_held && self.release.is_held() {
            self.deadline.mark_gone(clock.now());
        }
        if is_extended { Ok(()) } else { Err(self.deadline.error()) }
    }

    async fn release(&self, answer_by: Moment) -> Result<Release> {
        let now = self.connection.clock().now();
        let released = Released {
            key: self.key.clone(),
            id: self.id.clone(),
            age: now.since(self.granted),
            until: now + self.ttl,
        };
        let remove = pin!(self.connection.release(released, Duration::ZERO, answer_by));
        self.release.release(&self.deadline, self.connection.clock(), remove).await
    }

    async fn park(&self, request: &Request) -> Result<Option<Parked>> {
        self.has_begun_parking.store(true, Ordering::Release);
        let parked = Self::transfer(&self.connection, &self.id, self.ttl, request).await?;
        Ok(parked.map(|parked| Parked::new(parked.holder(), parked.token)))
    }
}
