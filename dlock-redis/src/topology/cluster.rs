//! [`Cluster`]: sends each call to the server that has the lock's slot.
//!
//! The `redis` crate has a cluster client, but that client repeats a request whose reply was lost, which would break
//! rules R3 and R4. It also can't keep a `WAIT` on the connection of the write. This client repeats only requests that
//! a server has refused.

use super::address::Address;
use super::slot_map::SlotMap;
use crate::connection::context::Context;
use crate::connection::link::Link;
use crate::connection::node::{Node, Target};
use crate::error::{Failure, from_redis, is_unreplicated, most_telling, needs_reconnect, unreachable_node};
use crate::protocol::call::{Call, Form};
use dlock_core::backend::{SharedAttempt, first_success, locked};
use dlock_core::{Error, ErrorKind, Moment, Result};
use futures_util::FutureExt;
use redis::{RedisError, Value};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The least time between two requests for the slot map.
const REFRESH_PAUSE: Duration = Duration::from_millis(50);
/// The pauses between the tries of a call whose slot is moving or has no primary.
const PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));
/// A call follows this many redirects without a pause. More of them mean that the servers disagree.
const QUICK_REDIRECTS: u32 = 3;

pub(crate) struct Cluster {
    pub(super) context: Arc<Context>,
    /// The addresses in the URL.
    seeds: Vec<Address>,
    state: Mutex<State>,
    refresh: SharedAttempt<Result<()>>,
}

struct State {
    map: Arc<SlotMap>,
    nodes: HashMap<Address, Arc<Node>>,
    refreshed_at: Moment,
    /// Each refresh begins with the next server, so that one with an outdated map can't mislead the client for long.
    refreshes: usize,
}

impl Cluster {
    /// `seeds` are the nodes for the addresses in the URL.
    pub(crate) fn new(context: &Arc<Context>, seeds: Vec<(Address, Arc<Node>)>, map: SlotMap) -> Arc<Self> {
        let addresses = seeds.iter().map(|(address, _)| address.clone()).collect();
        let nodes = seeds.into_iter().collect();
        let state = State { map: Arc::new(map), nodes, refreshed_at: Moment::MIN, refreshes: 0 };
        let this = Arc::new(Self {
            context: context.clone(),
            seeds: addresses,
            state: Mutex::new(state),
            refresh: SharedAttempt::default(),
        });
        context.offer_witness(Arc::<Self>::downgrade(&this));
        this
    }

    pub(crate) fn map(&self) -> Arc<SlotMap> {
        locked(&self.state).map.clone()
    }

    pub(crate) fn node(&self, address: &Address) -> Arc<Node> {
        let mut state = locked(&self.state);
        if let Some(node) = state.nodes.get(address) {
            return node.clone();
        }
        let node = Node::new(&self.context, Target::Server(address.clone()));
        state.nodes.insert(address.clone(), node.clone());
        node
    }

    pub(crate) fn open_links(&self) -> Vec<Arc<Link>> {
        let nodes: Vec<_> = locked(&self.state).nodes.values().cloned().collect();
        nodes.iter().filter_map(|node| node.open_link()).collect()
    }

    /// The primary of a slot. If the slot has none, any server can say so.
    pub(crate) fn primary_of(&self, slot: u16) -> Arc<Node> {
        let map = self.map();
        self.node(map.primary_of(slot).or(map.primaries.first()).unwrap_or(&self.seeds[0]))
    }

    /// Returns the reply to a call. Follows redirects, and waits while the slot moves or fails over.
    pub(crate) async fn call(self: &Arc<Self>, call: &Arc<Call>, answer_by: Moment) -> Result<Value, Failure> {
        let clock = &self.context.clock;
        let give_up_at = if answer_by == Moment::MAX { self.context.answer_by() } else { answer_by };
        let mut node = self.primary_of(call.slot());
        let mut form = self.usual_form();
        let mut redirects = 0;
        let mut pause = PAUSES.0;
        loop {
            let (link, error) = match node.send(call, form, answer_by).await {
                Ok((_, Ok(reply))) => return Ok(reply),
                Ok((link, Err(error))) => (link, error),
                // The server may be gone. Nothing was sent, so the call can go to its successor.
                Err(error) => {
                    let successor = self.primary_after_refresh(call.slot(), answer_by).await;
                    if Arc::ptr_eq(&successor, &node) || !error.is_retryable() || clock.now() >= give_up_at {
                        return Err(Failure::NotSent(self.naming_the_node(&node, error)));
                    }
                    node = successor;
                    form = self.usual_form();
                    continue;
                }
            };
            if is_unreplicated(&error) {
                drop(self.refresh());
            }
            let is_moving = matches!(error.code(), Some("ASK" | "TRYAGAIN"));
            if !is_moving && !needs_reconnect(&error) {
                // A cluster that had one shard may have got more.
                if error.is_io_error() || error.detail().is_some_and(|text| text.contains("non local key")) {
                    drop(self.refresh());
                }
                return Err(Failure::Sent(error));
            }
            redirects += 1;
            match (error.code(), redirect(&link, &error).filter(|_| redirects <= QUICK_REDIRECTS)) {
                // While a slot moves, only a request with a single key can run. A renewal needs no more, so holders
                // keep their locks.
                _ if is_moving && call.needs_one_key() && !form.is_for_moving_slot() => form = Form::OwnKey,
                (Some("ASK"), Some(address)) if call.needs_one_key() => {
                    node = self.node(&address);
                    form = Form::Asking;
                }
                // Behind the address of a cluster with one shard, a new connection may reach the new primary.
                (Some("MOVED"), _)
                    if self.map().primaries.len() == 1 && node.replace_refused(&link) && redirects == 1 =>
                {
                    node = self.primary_after_refresh(call.slot(), answer_by).await;
                }
                (Some("MOVED"), Some(address)) => {
                    drop(self.refresh());
                    node = self.node(&address);
                    form = self.usual_form();
                }
                _ if clock.now() + pause >= give_up_at => return Err(Failure::Sent(error)),
                (code, _) => {
                    if code == Some("NOAUTH") {
                        node.replace_refused(&link);
                    }
                    if !is_moving {
                        drop(self.refresh());
                    }
                    clock.sleep(pause).await;
                    pause = (pause * 2).min(PAUSES.1);
                    node = self.primary_of(call.slot());
                    form = self.usual_form();
                    redirects = 0;
                }
            }
        }
    }

    /// The URL is not to blame if a node that it does not name is out of reach.
    fn naming_the_node(&self, node: &Node, error: Error) -> Error {
        let is_out_of_reach = error.is_retryable() && node.open_link().is_none();
        match node.address() {
            Some(address) if is_out_of_reach && !self.seeds.contains(address) => unreachable_node(address, &error),
            _ => error,
        }
    }

    fn usual_form(&self) -> Form {
        if self.map().primaries.len() > 1 { Form::Sharded } else { Form::Usual }
    }

    async fn primary_after_refresh(self: &Arc<Self>, slot: u16, answer_by: Moment) -> Arc<Node> {
        self.context.clock.timeout_at(answer_by, self.refresh()).await;
        self.primary_of(slot)
    }

    /// Checks the connection and the map after a request for this slot has timed out.
    pub(crate) fn report_overdue(self: &Arc<Self>, slot: u16, sent: Moment) {
        self.primary_of(slot).report_overdue(sent);
        drop(self.refresh());
    }

    /// Reads the slot map again in the background. The returned future only waits for the result.
    pub(crate) fn refresh(self: &Arc<Self>) -> impl Future<Output = Result<()>> + Send + use<> {
        let this = self.clone();
        self.context.detached(async move { this.context.join(&this.refresh, this.clone().replace_map().boxed()).await })
    }

    async fn replace_map(self: Arc<Self>) -> Result<()> {
        let begin_at = locked(&self.state).refreshed_at + REFRESH_PAUSE;
        self.context.clock.sleep_until(begin_at).await;
        let refreshed = self.read_map().await.map(|map| self.set_map(map));
        locked(&self.state).refreshed_at = self.context.clock.now();
        refreshed
    }

    async fn read_map(&self) -> Result<SlotMap> {
        let (map, first) = {
            let mut state = locked(&self.state);
            state.refreshes = state.refreshes.wrapping_add(1);
            (state.map.clone(), state.refreshes)
        };
        let mut servers: Vec<_> = self.known_servers(&map).into_iter().collect();
        let count = servers.len();
        servers.rotate_left(first % count);
        let answer_by = self.context.answer_by();
        let attempts: Vec<_> =
            servers.into_iter().map(|address| self.context.within(answer_by, self.ask(address))).collect();
        first_success(&self.context.clock, attempts).await.map_err(most_telling)
    }

    async fn ask(&self, address: &Address) -> Result<SlotMap> {
        let link = self.node(address).link(Moment::MAX).await?;
        let map = SlotMap::ask(&link, self.seeds.contains(address)).await.map_err(from_redis)?;
        if map.primaries.is_empty() {
            return Err(Error::new(ErrorKind::Unavailable, "the cluster has no slots; finish its set-up"));
        }
        Ok(map)
    }

    fn known_servers<'a>(&'a self, map: &'a SlotMap) -> BTreeSet<&'a Address> {
        self.seeds.iter().chain(&map.primaries).chain(&map.replicas).collect()
    }

    fn set_map(&self, map: SlotMap) {
        let mut state = locked(&self.state);
        // Only primaries keep their connections.
        state.nodes.retain(|address, _| map.primaries.contains(address));
        if !state.map.primaries.is_subset(&map.primaries) {
            self.context.releases.report_failover();
        }
        for promoted in map.primaries.difference(&state.map.primaries) {
            self.context.early_renewals.doubt(Some(promoted.clone()));
        }
        if !map.has_same_primaries(&state.map) {
            // A waiter may have to move to a new primary, and subscribe there (rule E5).
            self.context.waiters.notify_all();
        }
        state.map = Arc::new(map);
    }

    pub(crate) fn disconnect(&self) {
        let nodes = std::mem::take(&mut locked(&self.state).nodes);
        nodes.values().for_each(|node| node.disconnect());
    }
}

/// The server that a `MOVED` or `ASK` error names.
fn redirect(link: &Link, error: &RedisError) -> Option<Address> {
    let (host, port) = error.redirect_node()?.0.rsplit_once(':')?;
    Some(link.address.neighbour(host, port.parse().ok()?))
}
