//! Watches the servers on which the client holds leases (rule D9).
//!
//! A machine that loses power closes no connection, and an attempt to connect to it hangs. Once its address leads to
//! another server, the holder has only that server's pause to learn of its loss. So while a server is silent, the
//! client tries a new connection each second. It keeps the old one until then, because the server may only be frozen.

use super::Servers;
use super::context::Context;
use super::heartbeat::IDLE;
use super::link::Link;
use super::node::Node;
use super::pause::NOTICE;
use dlock_core::backend::locked;
use dlock_core::{Moment, Result};
use futures_util::future::join_all;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The least and the most time that a check gets before the client tries a second connection.
const PATIENCE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_millis(500));

impl Servers {
    /// Runs until the client is closed. It sends nothing while the client holds no lease.
    pub(super) async fn watch(self, context: Arc<Context>) {
        let mut next = context.clock.now() + IDLE;
        loop {
            context.clock.sleep_until(next).await;
            if context.is_closed.load(Ordering::Relaxed) {
                return;
            }
            let latest = context.clock.now() + IDLE;
            let nodes = self.with_leases(&context);
            join_all(nodes.iter().map(|node| self.check(node))).await;
            next = nodes.iter().map(|node| node.next_check()).fold(latest, Moment::min);
        }
    }

    fn with_leases(&self, context: &Context) -> Vec<Arc<Node>> {
        let leases = context.early_renewals.leases();
        let mut in_use = leases.iter().filter(|lease| lease.is_in_use());
        match self {
            Self::One(node) => Vec::from_iter(in_use.next().map(|_| node.clone())),
            Self::Cluster(cluster) => {
                let map = cluster.map();
                let primaries: HashSet<_> = in_use.filter_map(|lease| map.primary_of(lease.slot())).collect();
                primaries.into_iter().map(|address| cluster.node(address)).collect()
            }
        }
    }

    async fn check(&self, node: &Arc<Node>) {
        let clock = &node.context.clock;
        if clock.now() < node.next_check() {
            return;
        }
        let old = locked(&node.state).newest().cloned();
        let mut answer = Box::pin(node.clone().check(old.clone()));
        if let Some(old) = &old
            && clock.timeout_at(clock.now() + old.setup.clamp(PATIENCE.0, PATIENCE.1), &mut answer).await.is_some()
        {
            return;
        }
        if let Self::Cluster(cluster) = self {
            // A replica may have taken over at its own address.
            drop(cluster.refresh());
        }
        locked(&node.state).expect_attempt(clock.now());
        let replacement = node.clone().replace_silent(old);
        drop(node.context.detached(async move {
            tokio::select! {
                biased;
                () = answer => Ok(()),
                replaced = replacement => replaced,
            }
        }));
    }
}

impl Node {
    fn next_check(&self) -> Moment {
        let state = locked(&self.state);
        state.newest().map_or(Moment::MIN, |link| link.heartbeat.overdue_at()).max(state.unwatched_until)
    }

    /// Resolves when the server replies or the connection breaks. The reply does not count as traffic, because that
    /// would keep [`super::monitor`] asking.
    async fn check(self: Arc<Self>, link: Option<Arc<Link>>) {
        let Some(link) = link else { return std::future::pending().await };
        let works = super::heartbeat::works(link.connection(), &link.server).await;
        locked(&self.state).unwatched_until = self.context.clock.now() + IDLE;
        if !works {
            self.drop_link(link.number);
        }
    }

    /// Opens a connection, and uses it unless the node has got another one meanwhile.
    async fn replace_silent(self: Arc<Self>, old: Option<Arc<Link>>) -> Result<()> {
        let context = &self.context;
        let number = locked(&self.state).next_number();
        let new = context.within(context.clock.now() + NOTICE, Box::pin(self.connect(number))).await?;
        {
            let mut state = locked(&self.state);
            let has_other = state.link.as_ref().is_some_and(|link| old.is_none_or(|old| old.number != link.number));
            if has_other || context.is_closed.load(Ordering::Relaxed) {
                return Ok(());
            }
            state.link = Some(new);
            state.doubtful = None;
        }
        context.waiters.notify_all();
        context.early_renewals.doubt_and_renew(self.address().cloned());
        Ok(())
    }
}
