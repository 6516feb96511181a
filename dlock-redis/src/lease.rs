//! [`RedisLease`].

use crate::connection::Connection;
use crate::error::{from_redis, no_answer};
use crate::protocol::call::{Call, Operation, Renewer};
use crate::protocol::reply::{Answer, read_step};
use crate::topology::releases::Released;
use async_trait::async_trait;
use dlock_core::backend::Parked;
use dlock_core::{
    Deadline, FencingToken, HolderId, Lease, LockKey, Mode, Moment, Release, ReleaseState, Request, Result, valid_until,
};
use redis::Value;
use std::pin::pin;
use std::sync::Arc;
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
        Arc::new(Self {
            connection,
            key: request.key().clone(),
            id: request.holder(),
            mode: request.mode(),
            ttl,
            granted: sent,
            token,
            last_token,
            deadline: Deadline::new(valid_until(sent, ttl)),
            release: ReleaseState::default(),
        })
    }

    /// Gives the exclusive lock of `from` to `request`. `None` if neither holds it.
    pub(crate) async fn transfer(
        connection: &Arc<Connection>,
        from: &HolderId,
        ignore_for: Duration,
        request: &Request,
    ) -> Result<Option<Arc<Self>>> {
        let sent = connection.clock().now();
        let mut step = 0;
        let answer = loop {
            let operation = Operation::Transfer { request: request.clone(), from: from.clone(), ignore_for, step };
            let call = Call { key: request.key().clone(), id: request.holder(), operation };
            let reply = connection.call(call, sent + request.op_timeout()).await?;
            match read_step(&reply) {
                // A reply that has come too late may show a step that still runs (rule P6).
                Some(_) if connection.clock().now() >= sent + request.op_timeout() => {
                    return Err(from_redis(no_answer()));
                }
                Some(last) => step = last,
                None => break Answer::read(request.key(), &reply)?,
            }
        };
        let Answer::Granted { token, last_token } = answer else { return Ok(None) };
        Ok(Some(Self::new(connection.clone(), request, sent, token, last_token)))
    }

    fn call(&self, operation: Operation) -> Call {
        Call { key: self.key.clone(), id: self.id.clone(), operation }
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
        // as the token of every earlier exclusive holder. All earlier tokens are smaller than this lease's
        // token.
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
            return Err(from_redis(no_answer()));
        };
        let (is_held, is_extended) = renewed?;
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
        let parked = Self::transfer(&self.connection, &self.id, self.ttl, request).await?;
        Ok(parked.map(|parked| Parked::new(parked.holder(), parked.token)))
    }
}
