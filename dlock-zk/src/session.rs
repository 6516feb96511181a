//! [`ZkSession`]: a session, and how the client notices its end.

use crate::clients::terminated;
use crate::config::Settings;
use crate::error::from_zk;
use dlock_core::{Cancel, Clock, Result, locked};
use std::fmt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use zookeeper_client::{Client, CreateMode, Error as Zk, SessionState, StateWatcher};

/// A ZooKeeper session.
pub struct ZkSession {
    pub(crate) id: i64,
    /// `None` once the session has ended. The driver ends the session when the last clone is dropped.
    client: Mutex<Option<Arc<Client>>>,
    states: StateWatcher,
    /// The transaction that has created the session's newest node.
    last_zxid: AtomicI64,
    /// Fires when the servers have lost their data, and with it the session.
    forgotten: Cancel,
}

/// How long a session must be without a connection before the client asks whether the servers have lost their data.
const DISCONNECTED: Duration = Duration::from_secs(1);

impl ZkSession {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            id: client.session_id().0,
            states: client.state_watcher(),
            client: Mutex::new(Some(Arc::new(client))),
            last_zxid: AtomicI64::new(0),
            forgotten: Cancel::new(),
        }
    }

    pub(crate) fn client(&self) -> Result<Arc<Client>> {
        locked(&self.client).clone().ok_or_else(|| from_zk(Zk::ClientClosed))
    }

    pub(crate) fn record_creation(&self, zxid: i64) {
        self.last_zxid.fetch_max(zxid, Ordering::Relaxed);
    }

    /// Resolves when the session has no connection.
    pub(crate) fn disconnected(&self) -> impl Future<Output = ()> + use<> {
        let mut states = self.states.clone();
        async move {
            while states.state() != SessionState::Disconnected {
                states.changed().await;
            }
        }
    }

    /// Resolves when the session has ended.
    pub(crate) async fn ended(&self, settings: &Settings) {
        tokio::select! {
            biased;
            () = terminated(self.states.clone()) => {}
            () = self.forgotten.fired() => {}
            () = Box::pin(self.lost_data(settings)) => self.forgotten.fire(),
        }
    }

    pub(crate) async fn end(&self) {
        let client = locked(&self.client).take();
        drop(client);
        if !self.forgotten.is_fired() {
            terminated(self.states.clone()).await;
        }
    }

    /// Resolves when the servers have lost their data. They then hang up on each session that has seen later transactions than they have,
    /// so the driver would keep trying for longer than the TTL.
    async fn lost_data(&self, settings: &Settings) {
        loop {
            self.disconnected().await;
            Clock::system().sleep(DISCONNECTED).await;
            let seen = self.last_zxid.load(Ordering::Relaxed);
            if self.states.peek_state() == SessionState::Disconnected
                && present_zxid(settings).await.is_ok_and(|present| present <= seen)
            {
                return;
            }
        }
    }
}

/// Only the reply to a write shows the servers' latest transaction. The node goes with its session, when this function returns.
async fn present_zxid(settings: &Settings) -> Result<i64, Zk> {
    let client = settings.connect(settings.op_timeout).await?;
    client.mkdir(&settings.root, &settings.options(CreateMode::Persistent)).await?;
    // No lock has such a folder, because `%pr` is not an escape.
    let path = format!("{}/%probe-", settings.root);
    Ok(client.create(&path, &[], &settings.options(CreateMode::EphemeralSequential)).await?.0.czxid)
}

impl fmt::Debug for ZkSession {
    /// Formats the session id as it appears in the server's `dump` output.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#x}", self.id)
    }
}
