//! [`Connection`]: the connections that all calls of a client share.
//!
//! For each server, a [`Node`] opens a [`Link`], and reconnects when the link breaks. [`crate::topology`] chooses the
//! server.

mod batcher;
pub(crate) mod context;
pub(crate) mod dialer;
mod heartbeat;
pub(crate) mod link;
mod marks;
mod monitor;
pub(crate) mod node;
mod outbox;
mod pause;
pub(crate) mod protections;
pub(crate) mod replicas;
pub(crate) mod socket;
mod subscription;
pub(crate) mod tls;
mod unsent;
mod watchdog;

use crate::early_renewals::Server;
use crate::error::{Failure, from_redis, is_unreplicated, lacks_command, most_telling};
use crate::protocol::call::{Call, Operation};
use crate::topology::address::Address;
use crate::topology::cluster::Cluster;
use crate::topology::releases::Released;
use crate::topology::sentinel::{Sentinels, Watch};
use crate::topology::slot_map::SlotMap;
use context::Context;
use dlock_core::__private::Risk;
use dlock_core::backend::{backoff, first_success};
use dlock_core::{Clock, Effect, Error, LockKey, Moment, Result};
use futures_util::future::{join_all, try_join_all};
use link::Link;
use node::{Node, Target};
use redis::Value;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::sync::DropGuard;
use tokio_util::task::AbortOnDropHandle;

/// What a client does if its user may not read a cluster's slot map.
pub(crate) const NO_SLOT_MAP: &str =
    "the user may not run CLUSTER SLOTS, so only the locks on this node work; grant +cluster|slots";

/// The least time that `connect` gives the other primaries of a cluster. It goes on without those that hang.
const OTHER_PRIMARIES: Duration = Duration::from_millis(250);

/// Where a client begins its search for the servers.
#[derive(Clone)]
pub(crate) enum Entry {
    /// One server, or some servers of a cluster.
    Seeds(Vec<Address>),
    Sentinels(Sentinels),
}

impl Entry {
    /// Whether both name a common server.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Seeds(own), Self::Seeds(other)) => own.iter().any(|address| other.contains(address)),
            (Self::Sentinels(own), Self::Sentinels(other)) => own.overlaps(other),
            _ => false,
        }
    }
}

pub(crate) struct Connection {
    pub(crate) context: Arc<Context>,
    servers: Servers,
    /// Repeats the recent releases after each failover.
    _repeater: AbortOnDropHandle<()>,
    _watchdog: AbortOnDropHandle<()>,
    _ends_detached_work: DropGuard,
}

#[derive(Clone)]
enum Servers {
    One(Arc<Node>),
    Cluster(Arc<Cluster>),
}

impl Servers {
    async fn route(&self, call: &Arc<Call>, answer_by: Moment) -> Result<Value, Failure> {
        match self {
            Self::One(node) => node.call(call, answer_by).await,
            Self::Cluster(cluster) => Box::pin(cluster.call(call, answer_by)).await,
        }
    }

    fn open_links(&self) -> Vec<Arc<Link>> {
        match self {
            Self::One(node) => Vec::from_iter(node.open_link()),
            Self::Cluster(cluster) => cluster.open_links(),
        }
    }

    /// Refuses a server that may evict any key (rule D13). Then waits out each pause, so that the first calls keep
    /// their time limits (rule D12).
    async fn admit(&self, context: &Context) -> Result<()> {
        if let Self::Cluster(cluster) = self {
            let setup = self.open_links().iter().map(|link| link.setup).max().unwrap_or_default();
            let answer_by = context.clock.now() + (2 * setup).max(OTHER_PRIMARIES);
            let nodes: Vec<_> = cluster.map().primaries.iter().map(|address| cluster.node(address)).collect();
            join_all(nodes.iter().map(|node| node.link(answer_by))).await;
        }
        let links = self.open_links();
        if let Some(risk) = links.iter().find_map(|link| link.eviction.risk())
            && !context.protections.accepts_eviction
        {
            return Err(Error::invalid_config(format!("{risk}; {} accepts the risk", Risk::Eviction.setting())));
        }
        if !context.protections.is_lazy {
            for link in links {
                link.wait_out_pause(Moment::MAX).await?;
            }
        }
        Ok(())
    }

    async fn keep_repeating_releases(self, context: Arc<Context>) {
        while !context.is_closed.load(Ordering::Relaxed) {
            context.releases.due().await;
            self.repeat_releases(&context).await;
        }
    }

    /// Returns when the primaries have confirmed all recent releases, when these leases have expired, or at the next
    /// failover (rule D8).
    async fn repeat_releases(&self, context: &Context) {
        let failovers = context.releases.failovers();
        let mut left = context.releases.recent(context.clock.now());
        let mut pauses = backoff();
        while !left.is_empty()
            && context.releases.failovers() == failovers
            && !context.is_closed.load(Ordering::Relaxed)
        {
            let repeat = async |one: Released| {
                let operation = Operation::Remove { ignore_for: Duration::ZERO };
                let call = Arc::new(Call::new(&one.key, one.id.clone(), operation));
                let has_failed = self.route(&call, context.answer_by()).await.is_err();
                (has_failed && one.until > context.clock.now()).then_some(one)
            };
            left = join_all(left.into_iter().map(repeat)).await.into_iter().flatten().collect();
            if !left.is_empty() {
                context.clock.sleep(pauses.next().unwrap_or_default()).await;
            }
        }
        context.releases.mark_repeated(failovers);
    }
}

impl Connection {
    /// Connects within `op_timeout`, plus the pause of a new server. Checks that the server can keep locks, and that
    /// the user may run the commands.
    pub(crate) async fn open(context: Context, entry: Entry) -> Result<Self> {
        let context = Arc::new(context);
        let _ends_detached_work = context.dropped.clone().drop_guard();
        let servers = context.within(context.answer_by(), Box::pin(find_servers(&context, entry))).await?;
        if context.protections.applies_at_connect {
            Box::pin(servers.admit(&context)).await?;
        }
        context.has_connected.store(true, Ordering::Relaxed);
        servers.open_links().iter().for_each(|link| context.report_eviction(&link.eviction));
        let _repeater = AbortOnDropHandle::new(tokio::spawn(servers.clone().keep_repeating_releases(context.clone())));
        let _watchdog = AbortOnDropHandle::new(tokio::spawn(servers.clone().watch(context.clone())));
        Ok(Self { context, servers, _repeater, _watchdog, _ends_detached_work })
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.context.clock
    }

    /// Returns the reply to a call, or a timeout error if there is no reply by `answer_by`.
    pub(crate) async fn call(&self, call: Call, answer_by: Moment) -> Result<Value> {
        self.send(&Arc::new(call), answer_by).await
    }

    /// Like [`call`](Self::call), but also returns the moment from which a lease in the reply counts (rule V1).
    pub(crate) async fn call_for_lease(&self, call: Call, answer_by: Moment) -> Result<(Value, Moment)> {
        let begun = self.clock().now();
        let call = Arc::new(call);
        let reply = self.send(&call, answer_by).await?;
        Ok((reply, call.resumed_at.get().copied().unwrap_or(begun)))
    }

    async fn send(&self, call: &Arc<Call>, answer_by: Moment) -> Result<Value> {
        match (self.servers.route(call, answer_by).await, &call.operation) {
            (Ok(reply), _) => Ok(reply),
            // A failover could lose this grant, so nobody may use it. Undo it, or it would block other clients (rule
            // D5).
            (Err(Failure::Sent(error)), Operation::Acquire { request, .. }) if is_unreplicated(&error) => {
                let operation = Operation::Remove { ignore_for: request.ttl().get() };
                let undo = Arc::new(Call::new(&call.key, call.id.clone(), operation));
                let is_undone = Box::pin(self.servers.route(&undo, answer_by)).await.is_ok();
                Err(from_redis(error).with_effect(if is_undone { Effect::NotApplied } else { Effect::Unknown }))
            }
            (Err(Failure::Sent(error)), _) => Err(self.with_address(call.slot(), from_redis(error))),
            (Err(Failure::NotSent(error)), _) => Err(self.with_address(call.slot(), error)),
        }
    }

    /// Adds the server of a slot to an error. The URL may name other servers, or omit the port.
    pub(crate) fn with_address(&self, slot: u16, error: Error) -> Error {
        match self.server_of(slot).or_else(|| self.sentinels()?.known_primary()) {
            Some(address) => address.add_to(error),
            None => error,
        }
    }

    /// Removes a holder or a waiter of this client, and returns whether it existed. The client repeats this after a
    /// failover.
    pub(crate) async fn release(&self, released: Released, ignore_for: Duration, answer_by: Moment) -> Result<bool> {
        let failovers = self.context.releases.failovers();
        let call = Call::new(&released.key, released.id.clone(), Operation::Remove { ignore_for });
        let existed = self.call(call, answer_by).await? != Value::Nil;
        self.context.releases.add(released, failovers, self.clock().now());
        Ok(existed)
    }

    /// Makes sure that a failover which is running now does not lose the last releases. Takes at most `op_timeout`.
    pub(crate) async fn finish_releases(&self) {
        let context = &self.context;
        if context.is_closed.load(Ordering::Relaxed) || context.releases.recent(context.clock.now()).is_empty() {
            return;
        }
        let answer_by = context.answer_by();
        if let Some(sentinels) = self.sentinels() {
            sentinels.settle(answer_by - context.op_timeout / 4).await;
        }
        while context.releases.is_due() && context.clock.now() < answer_by {
            context.clock.timeout_at(answer_by, Box::pin(self.servers.repeat_releases(context))).await;
        }
    }

    /// The connections that the client has now. This opens none.
    pub(crate) fn open_links(&self) -> Vec<Arc<Link>> {
        self.servers.open_links()
    }

    pub(crate) fn sentinels(&self) -> Option<&Watch> {
        match &self.servers {
            Servers::One(node) => node.sentinels(),
            Servers::Cluster(_) => None,
        }
    }

    pub(crate) fn cluster(&self) -> Option<&Arc<Cluster>> {
        match &self.servers {
            Servers::One(_) => None,
            Servers::Cluster(cluster) => Some(cluster),
        }
    }

    /// Returns a connection to each primary. For a cluster, also returns its current slot map.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(crate) async fn primaries(&self) -> Result<(Vec<Arc<Link>>, Option<Arc<SlotMap>>)> {
        match &self.servers {
            Servers::One(node) => Ok((vec![node.link(Moment::MAX).await?], None)),
            Servers::Cluster(cluster) => {
                cluster.refresh().await?;
                let map = cluster.map();
                let nodes: Vec<_> = map.primaries.iter().map(|address| cluster.node(address)).collect();
                Ok((try_join_all(nodes.iter().map(|node| node.link(Moment::MAX))).await?, Some(map)))
            }
        }
    }

    /// The server to which the next call for this slot goes.
    pub(crate) fn server_of(&self, slot: u16) -> Server {
        match &self.servers {
            Servers::One(node) => node.address().cloned(),
            Servers::Cluster(cluster) => cluster.primary_of(slot).address().cloned(),
        }
    }

    /// Checks the connection after a request for this key has timed out. `sent` is when that request was sent.
    pub(crate) fn report_overdue(&self, key: &LockKey, sent: Moment) {
        match &self.servers {
            Servers::One(node) => node.report_overdue(sent),
            Servers::Cluster(cluster) => cluster.report_overdue(crate::protocol::keys::slot(key.as_str()), sent),
        }
    }

    pub(crate) fn close(&self) {
        self.context.is_closed.store(true, Ordering::Relaxed);
        match &self.servers {
            Servers::One(node) => node.disconnect(),
            Servers::Cluster(cluster) => cluster.disconnect(),
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close();
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("channel", &self.context.channel).finish_non_exhaustive()
    }
}

async fn find_servers(context: &Arc<Context>, entry: Entry) -> Result<Servers> {
    let addresses = match entry {
        Entry::Seeds(addresses) => addresses,
        Entry::Sentinels(sentinels) => {
            let node = Node::new(context, Target::Primary(sentinels.watch(context)));
            node.link(Moment::MAX).await?;
            return Ok(Servers::One(node));
        }
    };
    let node = |address: Address| (address.clone(), Node::new(context, Target::Server(address)));
    let mut seeds: Vec<_> = addresses.into_iter().map(node).collect();
    let attempts: Vec<_> = seeds.iter().map(|(_, node)| node.link(Moment::MAX)).collect();
    let link = first_success(&context.clock, attempts).await.map_err(most_telling)?;
    if !link.is_cluster() && seeds.len() > 1 {
        // Separate servers would each grant the same lock.
        let message =
            "the URL has several hosts, but they are not a cluster; name only the primary, or write redis+sentinel://";
        return Err(Error::invalid_config(message));
    }
    if link.is_cluster() {
        match SlotMap::ask(&link, true).await {
            Ok(map) => return Ok(Servers::Cluster(Cluster::new(context, seeds, map))),
            Err(error) if lacks_command(&error) && seeds.len() == 1 => {
                tracing::warn!(error = NO_SLOT_MAP, "the Redis server is a node of a cluster");
            }
            Err(error) => return Err(from_redis(error)),
        }
    }
    Ok(Servers::One(seeds.swap_remove(0).1))
}
