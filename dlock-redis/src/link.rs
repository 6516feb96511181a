//! [`Link`]: one connection to a server.

use crate::address::Address;
use crate::batcher::Batcher;
use crate::context::Context;
use crate::dialer::Socket;
use crate::error::{from_redis, needs_reconnect};
use crate::server_info::{Hello, Info, ServerMode};
use dlock_core::{Error, HolderId, Moment, Result};
use redis::aio::MultiplexedConnection;
use redis::{PushInfo, PushKind, Value};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub(crate) const IS_A_REPLICA: &str = "the server is a replica; use the address of the primary";

/// One connection to a server, subscribed to the client's channel. In a cluster, every node delivers every notification, so a waiter
/// hears from the node that has its lock.
pub(crate) struct Link {
    pub(crate) context: Arc<Context>,
    /// Distinguishes the connections of one node.
    pub(crate) number: u64,
    pub(crate) address: Address,
    pub(crate) server: Hello,
    pub(crate) batcher: Batcher,
    pub(crate) opened_at: Moment,
    /// How long it took to open this connection.
    pub(crate) setup: Duration,
    socket: Socket,
    /// When the server last replied or sent a message, in nanoseconds.
    heard_at: Arc<AtomicU64>,
}

impl Link {
    /// Connects, and checks that the server can keep locks. `on_close` runs when the connection breaks.
    pub(crate) async fn open(
        context: &Arc<Context>,
        address: &Address,
        number: u64,
        on_close: impl Fn() + Send + Sync + 'static,
    ) -> Result<Self> {
        let begun = context.clock.now();
        let heard_at = Arc::new(AtomicU64::new(0));
        let on_push = {
            let context = context.clone();
            let heard_at = heard_at.clone();
            move |push: PushInfo| match (push.kind, push.data.as_slice()) {
                (PushKind::Message, [_, Value::BulkString(id)]) => {
                    heard_at.store(context.clock.now().as_nanos(), Ordering::Relaxed);
                    context.waiters.notify(&HolderId::from_store(String::from_utf8_lossy(id)));
                }
                (PushKind::Disconnection, _) => on_close(),
                _ => {}
            }
        };
        let socket = context.dialer.dial(address, on_push).await?;
        let mut connection = socket.connection.clone();
        let (server, memory, subscribed) = tokio::join!(
            Hello::ask(socket.connection.clone()),
            Info::ask(socket.connection.clone(), Some("memory")),
            connection.subscribe(&context.channel)
        );
        let server = server.map_err(from_redis)?;
        check_role(&server, connection, &context.channel).await?;
        subscribed.map_err(from_redis)?;
        if let Some(risk) = memory.and_then(|memory| memory.eviction_risk())
            && !context.has_warned_of_eviction.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(error = %risk, "the Redis server may evict locks");
        }
        let opened_at = context.clock.now();
        heard_at.store(opened_at.as_nanos(), Ordering::Relaxed);
        Ok(Self {
            context: context.clone(),
            number,
            address: address.clone(),
            server,
            batcher: Batcher::default(),
            opened_at,
            setup: opened_at.since(begun),
            socket,
            heard_at,
        })
    }

    pub(crate) fn connection(&self) -> MultiplexedConnection {
        self.socket.connection.clone()
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.server.mode == ServerMode::Cluster
    }

    pub(crate) fn record_reply(&self, now: Moment) {
        self.heard_at.store(now.as_nanos(), Ordering::Relaxed);
    }

    pub(crate) fn silent_for(&self, now: Moment) -> Duration {
        now.since(Moment::from_nanos(self.heard_at.load(Ordering::Relaxed)))
    }

    /// Resolves when the server replies or the connection breaks. Returns whether the connection works and the server has kept its role.
    pub(crate) async fn still_works(&self) -> bool {
        let works = match Hello::ask(self.connection()).await {
            Ok(server) => server == self.server,
            // An error reply also shows that the connection works.
            Err(error) => !error.is_unrecoverable_error(),
        };
        self.record_reply(self.context.clock.now());
        works
    }
}

/// Refuses a Sentinel and a replica. A replica in a cluster is harmless, because it redirects all requests.
async fn check_role(server: &Hello, mut connection: MultiplexedConnection, unused_key: &str) -> Result<()> {
    if server.mode == ServerMode::Sentinel {
        return Err(Error::invalid_config("the server is a Sentinel; write redis+sentinel://host:port/service"));
    }
    if server.mode == ServerMode::Cluster || !server.is_replica {
        return Ok(());
    }
    // A replica that accepts writes would grant locks that the primary grants too.
    let error = Error::invalid_config(IS_A_REPLICA);
    // The server's own refusal tells whether it is loading data or has lost its primary.
    for command in [&["EVALSHA", "none", "1"][..], &["EXISTS"], &["DEL"]] {
        if let Err(refusal) = redis::Cmd::new().arg(command).arg(unused_key).exec_async(&mut connection).await
            && needs_reconnect(&refusal)
        {
            // A server that is still loading may be about to take over, so the caller should retry.
            let is_loading = refusal.code() == Some("LOADING");
            return Err(if is_loading { from_redis(refusal) } else { error.with_source(refusal) });
        }
    }
    Err(error)
}
