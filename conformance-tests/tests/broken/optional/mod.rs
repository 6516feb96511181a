//! A record store with the optional parts: inboxes, notes with versions, failovers, and a pause after each restart.

mod notes;
mod store;

use super::Flaw;
use async_trait::async_trait;
use dlock_conformance::{AnyRecordStore, Fault, Harness, any_store};
use dlock_core::backend::record::{Record, RecordBackend, WaiterNotifier, WithInbox};
use dlock_core::backend::{LockBackend, Note};
use dlock_core::{Clock, LockKey, Moment, Result};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use store::Client;

type Version = WithInbox<u64>;

/// What a restart does to the leases. The store promises nothing about that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restart {
    /// They are lost, and the store grants nothing for one TTL.
    Pauses,
    KeepsLeases,
}

#[derive(Debug, Default)]
struct Server {
    rows: BTreeMap<LockKey, (Version, Record)>,
    notes: BTreeMap<LockKey, Note>,
    written_notes: u64,
    /// When the server has last lost its leases.
    restarted: Option<Moment>,
    notifiers: Vec<WaiterNotifier>,
}

#[derive(Debug)]
pub(crate) struct Optional {
    flaw: Option<Flaw>,
    restart: Restart,
    server: Arc<Mutex<Server>>,
}

impl Optional {
    pub(crate) fn new(flaw: Option<Flaw>, restart: Restart) -> Self {
        Self { flaw, restart, server: Arc::default() }
    }
}

#[async_trait]
impl Harness for Optional {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(Arc::new(RecordBackend::with_store(Client::connect(&self.server, self.flaw))))
    }

    fn faults(&self) -> &'static [Fault] {
        &[Fault::RecordStore, Fault::Restart, Fault::LoseData]
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(Client::connect(&self.server, self.flaw)))
    }

    async fn restart(&self) -> Result<()> {
        if self.restart == Restart::Pauses {
            let mut server = self.server.lock().unwrap();
            server.rows.clear();
            server.restarted = Some(Clock::system().now());
        }
        Ok(())
    }

    async fn lose_data(&self) -> Result<()> {
        let mut server = self.server.lock().unwrap();
        server.rows.clear();
        server.notes.clear();
        server.written_notes = 0;
        Ok(())
    }
}
