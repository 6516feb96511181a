//! Keeps a connection's view of its server up to date, because an operator can change the eviction policy and the
//! replicas at any time.

use super::context::Context;
use super::link::Link;
use crate::error::lacks_command;
use crate::protocol::server_info::{Eviction, Info};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

const READ_AGAIN: Duration = Duration::from_secs(2);

/// Runs until the connection is dropped, or the server forbids `INFO`. An idle connection sends nothing.
pub(super) async fn run(context: Arc<Context>, link: Weak<Link>) -> Option<()> {
    loop {
        context.clock.sleep(READ_AGAIN).await;
        if link.upgrade()?.heartbeat.silent_for(context.clock.now()) > READ_AGAIN {
            continue;
        }
        // A reply may never come, so this task must not keep the link alive while it waits.
        let connection = link.upgrade()?.connection();
        match Info::read(connection.clone(), Some("memory")).await {
            Ok(memory) => link.upgrade()?.follow_policy(&memory.eviction()),
            Err(error) if lacks_command(&error) => return None,
            Err(_) => continue,
        }
        if context.witness.get().is_some()
            && let Some(replication) = Info::ask(connection, Some("replication")).await
        {
            link.upgrade()?.replicas.read(&replication, context.clock.now());
        }
    }
}

impl Link {
    fn follow_policy(&self, eviction: &Eviction) {
        self.context.report_eviction(eviction);
        let keeps_copies = self.context.choose_copies(eviction);
        let has_kept_copies = self.keeps_copies.swap(keeps_copies, Ordering::Relaxed);
        if keeps_copies && !has_kept_copies {
            // A renewal gives a copy to a lock that is already held.
            self.context.early_renewals.doubt(Some(self.address.clone()));
            self.context.early_renewals.doubt(None);
        }
    }
}
