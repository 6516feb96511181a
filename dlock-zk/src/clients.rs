//! [`Clients`]: the settings for new sessions, and one session that has no locks.

use crate::config::{Settings, TRY_FOR_ROOM_EVERY};
use dlock_core::{Clock, Moment, Result};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, OnceCell};
use zookeeper_client::{Client, Error as Zk, SessionState, StateWatcher};

/// Beside a session for locks, the spare session stays for this long after its last use.
const IDLE: Duration = Duration::from_secs(2);
/// It stays for this long after a silent server has delayed a session, because that could happen to each new one.
const AFTER_DELAY: Duration = Duration::from_secs(600);

const LOOK_FOR_ROOM_EVERY: Duration = Duration::from_millis(10);

pub(crate) struct Clients {
    pub(crate) settings: Settings,
    /// The longest session timeout that the servers allow.
    pub(crate) longest: Duration,
    /// The servers allow this session timeout. It is their shortest, unless they allow less than the usual 4 s.
    pub(crate) shortest: OnceCell<Duration>,
    spare: Mutex<Option<Spare>>,
    /// Each watch has a clone. A holder watches its own entry, so there is one while the client holds a lock.
    pub(crate) watches: Arc<()>,
}

struct Spare {
    client: Arc<Client>,
    used_at: Moment,
    /// Whether the session has written a note, as the beginning of a job's run does.
    has_written: bool,
    /// Whether the session still waits for its first request. Each client reads one note before its first lock (rule
    /// M7), and may begin that read only after the session for locks has begun to open.
    awaits_use: bool,
}

impl Spare {
    fn new(client: Client) -> Self {
        Self { client: Arc::new(client), used_at: Clock::system().now(), has_written: false, awaits_use: true }
    }

    fn lend(&mut self) -> Arc<Client> {
        self.used_at = Clock::system().now();
        self.awaits_use = false;
        self.client.clone()
    }

    fn is_connected(&self) -> bool {
        self.client.state() == SessionState::SyncConnected
    }

    fn is_idle_for(&self, time: Duration) -> bool {
        Arc::strong_count(&self.client) == 1 && Clock::system().now() >= self.used_at + time
    }

    async fn close(self) {
        let states = self.client.state_watcher();
        drop(self);
        terminated(states).await;
    }
}

impl Clients {
    /// `first` has asked for the longest possible timeout, and becomes the spare session.
    pub(crate) fn new(settings: Settings, first: Client) -> Self {
        let longest = first.session_timeout();
        let spare = Mutex::new(Some(Spare::new(first)));
        Self { settings, longest, shortest: OnceCell::new(), spare, watches: Arc::default() }
    }

    pub(crate) fn root(&self) -> &str {
        &self.settings.root
    }

    /// The session for notes, and for reads while the client has no other. The driver ends a session only when its last
    /// clone is dropped, so a call that nobody polls could keep the locks of any other session.
    pub(crate) async fn spare(&self) -> Result<Arc<Client>> {
        let mut spare = self.spare.lock().await;
        if let Some(spare) = spare.as_mut().filter(|spare| spare.is_connected()) {
            return Ok(spare.lend());
        }
        // Servers that have lost their data accept a new session, but hang up on the old one until the driver gives it
        // up.
        match self.settings.connect(self.longest).await {
            Ok(client) => Ok(spare.insert(Spare::new(client)).lend()),
            Err(error) => match &mut *spare {
                // The old session waits until a server is back.
                Some(old) if !old.client.state().is_terminated() => Ok(old.lend()),
                _ => Err(self.settings.explain(error).await),
            },
        }
    }

    /// Like [`spare`](Self::spare), but the session then stays while the client holds a lock. Otherwise, the end of a
    /// job would need a new connection, and the job would run again if the server had no room for one.
    pub(crate) async fn spare_for_writing(&self) -> Result<Arc<Client>> {
        let client = self.spare().await?;
        self.spare.lock().await.iter_mut().for_each(|spare| spare.has_written = true);
        Ok(client)
    }

    fn take_spare_if(&self, is_idle: impl Fn(&Spare) -> bool) -> Option<Spare> {
        let may_run_job = |spare: &Spare| spare.has_written && Arc::strong_count(&self.watches) > 1;
        let is_unneeded = |spare: &mut Spare| spare.is_connected() && is_idle(spare) && !may_run_job(spare);
        self.spare.try_lock().ok()?.take_if(is_unneeded)
    }

    /// Opens a session for locks, while the spare one ends. A server that serves the spare session, but refuses this
    /// one, is probably at its `maxClientCnxns`, and has room again in a moment.
    pub(crate) async fn connect_for_locks(self: &Arc<Self>, ttl: Duration) -> Result<Client, Zk> {
        let clock = Clock::system();
        let has_spare = self.spare.try_lock().map_or(true, |spare| spare.as_ref().is_some_and(Spare::is_connected));
        let last_try = if has_spare { clock.now() + self.settings.op_timeout / 5 } else { Moment::MIN };
        tokio::spawn(Self::make_room(Arc::downgrade(self)));
        loop {
            match self.settings.connect_for_locks(ttl).await {
                Err(Zk::NoHosts) if clock.now() < last_try => self.settings.forget_failure(),
                connected => return connected,
            }
            clock.sleep(TRY_FOR_ROOM_EVERY).await;
            // The server is full, so even a session that awaits its first use must go.
            drop(self.take_spare_if(|spare| spare.is_idle_for(Duration::ZERO)));
        }
    }

    /// Closes the spare session as soon as its requests have ended. Otherwise, clients that start together could fill
    /// the server's `maxClientCnxns` with spare sessions, and none could go on.
    async fn make_room(clients: Weak<Self>) {
        let clock = Clock::system();
        let began = clock.now();
        let is_done = |clients: Arc<Self>| {
            let lacks_spare = || clients.spare.try_lock().is_ok_and(|spare| spare.is_none());
            let is_late = clock.now().since(began) > clients.settings.op_timeout / 2;
            let has_served = |spare: &Spare| !spare.awaits_use && spare.is_idle_for(Duration::ZERO);
            clients.take_spare_if(has_served).is_some() || lacks_spare() || is_late
        };
        while !clients.upgrade().is_none_or(is_done) {
            clock.sleep(LOOK_FOR_ROOM_EVERY).await;
        }
    }

    /// Closes the spare session whenever it is idle, until this session for locks ends. A client without such a session
    /// keeps the spare one, which is then its only connection.
    pub(crate) async fn close_idle_spares(clients: Weak<Self>, session: Weak<Client>) {
        loop {
            Clock::system().sleep(IDLE / 2).await;
            let Some(clients) = clients.upgrade().filter(|_| session.strong_count() > 0) else { return };
            if !clients.settings.was_delayed_within(AFTER_DELAY) {
                drop(clients.take_spare_if(|spare| spare.is_idle_for(IDLE)));
            }
        }
    }

    pub(crate) async fn close(&self) {
        let Some(spare) = self.spare.lock().await.take() else { return };
        spare.close().await;
    }
}

pub(crate) async fn terminated(mut states: StateWatcher) {
    while !states.state().is_terminated() {
        states.changed().await;
    }
}
