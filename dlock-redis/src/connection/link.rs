//! [`Link`]: one connection to a server.

use super::context::Context;
use super::heartbeat::Heartbeat;
use super::outbox::Outbox;
use super::pause::{Pause, Term};
use super::replicas::Replicas;
use super::socket::Socket;
use super::subscription;
use crate::error::{from_redis, lacks_command, needs_reconnect};
use crate::protocol::server_info::{Eviction, Hello, Info, ServerMode};
use crate::topology::address::Address;
use crate::topology::echo;
use dlock_core::{Error, HolderId, Moment, Result};
use redis::aio::MultiplexedConnection;
use redis::{PushInfo, PushKind, Script, Value};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// Why a connection could not be opened.
pub(crate) struct Unfit {
    pub(crate) error: Error,
    pub(crate) is_replica: bool,
}

impl From<Error> for Unfit {
    fn from(error: Error) -> Self {
        Self { error, is_replica: false }
    }
}

/// One connection to a server, subscribed to the client's channel. In a cluster, every node delivers every
/// notification, so a waiter hears from the node that has its lock.
pub(crate) struct Link {
    pub(crate) context: Arc<Context>,
    /// Distinguishes the connections of one node.
    pub(crate) number: u64,
    pub(crate) address: Address,
    pub(crate) server: Hello,
    pub(crate) outbox: Outbox,
    pub(crate) opened_at: Moment,
    /// How long it took to open this connection.
    pub(crate) setup: Duration,
    pub(super) term: Term,
    pub(super) pause: Pause,
    pub(super) has_reported_pause: AtomicBool,
    pub(super) replicas: Replicas,
    /// The server's policy when the connection was opened.
    pub(super) eviction: Eviction,
    pub(super) keeps_copies: AtomicBool,
    socket: Socket,
    pub(crate) heartbeat: Arc<Heartbeat>,
    _checks: Option<AbortOnDropHandle<()>>,
    /// Set if the server has refused the subscription.
    _subscribing: Option<AbortOnDropHandle<()>>,
    _marking: Option<AbortOnDropHandle<()>>,
    _monitor: Option<AbortOnDropHandle<Option<()>>>,
}

impl Link {
    /// Connects, and checks that the server can keep locks. `on_close` runs when the connection breaks.
    pub(crate) async fn open(
        context: &Arc<Context>,
        address: &Address,
        number: u64,
        on_close: impl Fn() + Send + Sync + 'static,
    ) -> Result<Self, Unfit> {
        let begun = context.clock.now();
        let heartbeat = Arc::new(Heartbeat::default());
        let on_push = {
            let context = context.clone();
            let heartbeat = heartbeat.clone();
            let address = address.clone();
            move |push: PushInfo| match (push.kind, push.data.as_slice()) {
                (PushKind::Message, [_, Value::BulkString(message)]) if echo::is_probe(message) => {
                    context.echoes.notify(&echo::id(&String::from_utf8_lossy(message), &address));
                }
                (PushKind::Message, [_, Value::BulkString(id)]) => {
                    heartbeat.record_reply(context.clock.now());
                    context.waiters.notify(&HolderId::from_store(String::from_utf8_lossy(id)));
                }
                (PushKind::Disconnection, _) => on_close(),
                _ => {}
            }
        };
        let socket = context.dialer.dial(address, on_push).await?;
        let mut connection = socket.connection.clone();
        let (server, info, subscribed, has_commands) = tokio::join!(
            Hello::ask(socket.connection.clone()),
            Info::ask(socket.connection.clone(), None),
            async { if context.is_read_only { Ok(()) } else { connection.subscribe(&context.channel).await } },
            check_commands(context, socket.connection.clone()),
        );
        let server = server.map_err(from_redis)?;
        check_role(&server, connection, &context.channel).await?;
        let _subscribing = match subscribed {
            Ok(()) => None,
            Err(refusal) => Some(subscription::repeat_after(refusal, context, socket.connection.clone())?),
        };
        has_commands?;
        let eviction = info.as_ref().map_or(Eviction::Unknown, Info::eviction);
        context.report_eviction(&eviction);
        let opened_at = context.clock.now();
        heartbeat.record_reply(opened_at);
        heartbeat.keep_warm(opened_at);
        let checks = heartbeat.clone().run(context.clock.clone(), socket.connection.clone(), server.clone());
        let early_renewals = context.early_renewals.clone();
        let doubted = Some(address.clone());
        let checks = async move {
            checks.await;
            // A primary that has become a replica keeps its connections. A renewal then finds its successor (rule D9).
            early_renewals.doubt(doubted);
        };
        Ok(Self {
            context: context.clone(),
            number,
            address: address.clone(),
            server,
            outbox: Outbox::default(),
            opened_at,
            setup: opened_at.since(begun),
            term: info.as_ref().map(|info| Term::of(info, context.protections.accepts_failover)).unwrap_or_default(),
            pause: Pause::None,
            has_reported_pause: AtomicBool::new(false),
            replicas: Replicas::new(info.as_ref(), opened_at),
            keeps_copies: AtomicBool::new(context.choose_copies(&eviction)),
            eviction,
            socket,
            heartbeat,
            _checks: (!context.is_read_only).then(|| AbortOnDropHandle::new(tokio::spawn(checks))),
            _subscribing,
            _marking: None,
            _monitor: None,
        })
    }

    /// Makes a new connection ready for calls.
    pub(super) fn start(mut self, pause: Pause) -> Arc<Self> {
        self._marking = pause.mark_later(&self);
        self.pause = pause;
        Arc::new_cyclic(|this| {
            if !self.context.is_read_only {
                let context = self.context.clone();
                self._monitor = Some(AbortOnDropHandle::new(tokio::spawn(super::monitor::run(context, this.clone()))));
            }
            self
        })
    }

    /// Whether held locks get a copy without a TTL (rule D13).
    pub(crate) fn keeps_copies(&self) -> bool {
        self.keeps_copies.load(Ordering::Relaxed)
    }

    pub(crate) fn connection(&self) -> MultiplexedConnection {
        self.socket.connection.clone()
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.server.mode == ServerMode::Cluster
    }

    /// See [`Heartbeat::check`].
    pub(crate) async fn still_works(&self) -> bool {
        self.heartbeat.check(&self.context.clock, self.connection(), &self.server).await
    }
}

/// Refuses a Sentinel and a replica. A replica in a cluster is harmless, because it redirects all requests.
async fn check_role(server: &Hello, mut connection: MultiplexedConnection, unused_key: &str) -> Result<(), Unfit> {
    if server.mode == ServerMode::Sentinel {
        return Err(Error::invalid_config("the server is a Sentinel; write redis+sentinel://host:port/service").into());
    }
    if server.mode == ServerMode::Cluster || !server.is_replica {
        return Ok(());
    }
    // A replica that accepts writes would grant locks that the primary grants too.
    let message = "the server is a replica; use the address of the primary, or wait for the end of a failover";
    let error = Error::invalid_config(message).passing();
    // The server's own refusal tells whether it is loading data or has lost its primary.
    for command in [&["EVALSHA", "none", "1"][..], &["EXISTS"], &["DEL"]] {
        if let Err(refusal) = redis::Cmd::new().arg(command).arg(unused_key).exec_async(&mut connection).await
            && needs_reconnect(&refusal)
        {
            // A server that is still loading may be about to take over, so the caller should retry.
            let is_loading = refusal.code() == Some("LOADING");
            let error = if is_loading { from_redis(refusal) } else { error.with_source(refusal) };
            return Err(Unfit { error, is_replica: true });
        }
    }
    Err(Unfit { error, is_replica: true })
}

/// While the client connects, checks that the server has the commands that locks need, and that the user may run them.
async fn check_commands(context: &Context, mut connection: MultiplexedConnection) -> Result<()> {
    const SCRIPT: &str = "return 0";
    if context.is_read_only || context.has_connected.load(Ordering::Relaxed) {
        return Ok(());
    }
    let channel = &context.channel;
    let mut commands = redis::pipe();
    // Without publish permission, waiters would notice a grant only after several seconds.
    commands.cmd("PUBLISH").arg(channel).arg("");
    commands.cmd("SCRIPT").arg("LOAD").arg(SCRIPT);
    // Some services refuse a script without keys. A refusal of this key says nothing about the keys of the locks.
    commands.cmd("EVALSHA").arg(Script::new(SCRIPT).get_hash()).arg(1).arg(channel);
    if context.protections.wait_replicas > Some(0) {
        commands.cmd("WAIT").arg(0).arg(1);
    }
    let replies = connection.send_packed_commands(&commands, 0, commands.len()).await.map_err(from_redis)?;
    for (at, reply) in replies.into_iter().enumerate() {
        match reply.extract_error() {
            Err(error) if at == 0 || lacks_command(&error) => return Err(from_redis(error)),
            _ => {}
        }
    }
    Ok(())
}
