//! [`Clients`]: the settings for new sessions, and one session that has no locks.

use crate::config::Settings;
use dlock_core::Result;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use zookeeper_client::{Client, SessionState, StateWatcher};

pub(crate) struct Clients {
    pub(crate) settings: Settings,
    /// The longest session timeout that the servers allow.
    pub(crate) longest: Duration,
    spare: Mutex<Option<Arc<Client>>>,
}

impl Clients {
    pub(crate) fn new(settings: Settings, longest: Duration) -> Self {
        Self { settings, longest, spare: Mutex::default() }
    }

    pub(crate) fn root(&self) -> &str {
        &self.settings.root
    }

    /// The session for notes, and for reads while the client has no other. The driver ends a session only when its last
    /// clone is dropped, so a call that nobody polls could keep the locks of any other session.
    pub(crate) async fn spare(&self) -> Result<Arc<Client>> {
        let mut spare = self.spare.lock().await;
        if let Some(client) = spare.as_ref().filter(|client| client.state() == SessionState::SyncConnected) {
            return Ok(client.clone());
        }
        // Servers that have lost their data accept a new session, but hang up on the old one until the driver gives it
        // up.
        match self.settings.connect(self.longest).await {
            Ok(client) => Ok(spare.insert(Arc::new(client)).clone()),
            Err(error) => match &*spare {
                // The old session waits until a server is back.
                Some(old) if !old.state().is_terminated() => Ok(old.clone()),
                _ => Err(self.settings.explain(error).await),
            },
        }
    }

    pub(crate) async fn close(&self) {
        let Some(spare) = self.spare.lock().await.take() else { return };
        let states = spare.state_watcher();
        drop(spare);
        terminated(states).await;
    }
}

pub(crate) async fn terminated(mut states: StateWatcher) {
    while !states.state().is_terminated() {
        states.changed().await;
    }
}
