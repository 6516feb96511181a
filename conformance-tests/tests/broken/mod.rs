//! Backends that work correctly, except for one injected bug each.

mod backend;
mod caught;
pub(crate) mod detection;
pub(crate) mod first_causes;
mod flaw;
mod lease;
pub(crate) mod omissions;
mod optional;
mod queues;
mod remote;
mod session;
mod store;
mod without_queue;

pub(crate) use caught::{CAUGHT, CAUGHT_WITHOUT_QUEUE, NAMED};
pub(crate) use flaw::Flaw;
pub(crate) use optional::{Optional, Restart};
pub(crate) use queues::Queues;
pub(crate) use remote::Remote;
use remote::WithoutProxy;
use store::Store;
pub(crate) use without_queue::Waiters;

use async_trait::async_trait;
use backend::{Backend, Tokens};
use dlock_conformance::{AnyPurge, AnyRecordStore, Fault, Harness as Suite, Proxy, any_store};
use dlock_core::backend::LockBackend;
use dlock_core::backend::record::RecordBackend;
use dlock_core::{Error, ErrorKind, LockKey, Result};
use session::{Server, SessionBackend};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// A harness for a store with at most one injected bug.
#[derive(Debug)]
pub(crate) struct Harness {
    flaw: Option<Flaw>,
    store: Store,
    waiters: Waiters,
    /// The file in which several processes share the records.
    file: Option<PathBuf>,
    tokens: Tokens,
    restarts: Arc<AtomicU64>,
    /// With [`Flaw::SameClientTwice`], every call to `client` returns this client.
    client: Mutex<Option<Arc<dyn LockBackend>>>,
    sessions: Option<Arc<Server>>,
    session_clients: Mutex<Vec<Weak<SessionBackend>>>,
}

/// This environment variable tells a worker process which bug to simulate, how to wait and which file to use, for
/// example `Some(LongTtl)|Queue|/path`.
const WORKER: &str = "DLOCK_BROKEN_BACKEND";

/// A harness for the record store alone, with an in-process proxy.
#[derive(Debug)]
struct Records(Store);

#[async_trait]
impl Suite for Records {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(Arc::new(RecordBackend::with_store(self.0.connect())))
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(self.0.connect()))
    }
}

impl Harness {
    /// With `has_sessions`, a lock is lost when its client's session ends.
    pub(crate) fn new(flaw: Option<Flaw>, has_sessions: bool, file: Option<PathBuf>) -> Self {
        let store = Store::new(flaw, file.clone());
        let sessions = has_sessions.then(|| Server::start(Arc::new(RecordBackend::with_store(store.connect()))));
        Self {
            flaw,
            store,
            waiters: Waiters::Queue,
            file,
            tokens: Tokens::default(),
            restarts: Arc::default(),
            client: Mutex::default(),
            sessions,
            session_clients: Mutex::default(),
        }
    }

    pub(crate) fn with_waiters(self, waiters: Waiters) -> Self {
        Self { waiters, ..self }
    }

    pub(crate) fn of_worker() -> std::result::Result<Self, String> {
        let order = std::env::var(WORKER).map_err(|error| format!("{WORKER}: {error}"))?;
        let (flaw, rest) = order.split_once('|').ok_or("a flaw")?;
        let (waiters, file) = rest.split_once('|').ok_or("the waiters and a file")?;
        let waiters = if waiters == "Poll" { Waiters::Poll } else { Waiters::Queue };
        let flaw = Flaw::ALL.iter().copied().find(|known| format!("{:?}", Some(known)) == flaw);
        let file = Some(PathBuf::from(file)).filter(|_| flaw != Some(Flaw::EachProcessForItself));
        Ok(Self::new(flaw, false, file).with_waiters(waiters))
    }

    fn with_flaw(&self, records: Arc<dyn LockBackend>, proxy: Option<&Proxy>) -> Arc<dyn LockBackend> {
        let records = self.waiters.apply(records);
        let Some(server) = &self.sessions else { return Arc::new(self.backend(records, proxy)) };
        let client = Arc::new(SessionBackend::new(records, server, proxy, self.flaw));
        self.session_clients.lock().unwrap().push(Arc::downgrade(&client));
        client
    }

    fn backend(&self, records: Arc<dyn LockBackend>, proxy: Option<&Proxy>) -> Backend {
        let shared = (self.tokens.clone(), self.restarts.clone());
        Backend::new(records, self.flaw, self.store.clone(), proxy, shared)
    }
}

#[async_trait]
impl Suite for Harness {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        let client = self.with_flaw(Records(self.store.clone()).client().await?, None);
        if self.flaw == Some(Flaw::SameClientTwice) {
            return Ok(self.client.lock().unwrap().get_or_insert(client).clone());
        }
        Ok(client)
    }

    fn faults(&self) -> &'static [Fault] {
        const IN_MEMORY: &[Fault] = &[
            Fault::Restart,
            Fault::LoseData,
            Fault::Purge,
            Fault::Garbage,
            Fault::Requests,
            Fault::RecordStore,
            Fault::LateRequests,
            Fault::Password,
            Fault::Tls,
        ];
        const IN_A_FILE: &[Fault] = &[
            Fault::Restart,
            Fault::LoseData,
            Fault::Purge,
            Fault::Garbage,
            Fault::Requests,
            Fault::RecordStore,
            Fault::LateRequests,
            Fault::Password,
            Fault::Tls,
            Fault::Processes,
        ];
        const WITH_SESSIONS: &[Fault] = &[Fault::Proxy, Fault::EndSession, Fault::Death, Fault::Restart];
        match (&self.sessions, &self.file) {
            (Some(_), _) => WITH_SESSIONS,
            (None, Some(_)) => IN_A_FILE,
            (None, None) => IN_MEMORY,
        }
    }

    async fn restart(&self) -> Result<()> {
        self.restarts.fetch_add(1, Ordering::SeqCst);
        if self.flaw == Some(Flaw::RestartUndoesRenewals) {
            self.store.undo_renewals();
        }
        if self.flaw == Some(Flaw::RestartEndsWatches) {
            let clients = self.session_clients.lock().unwrap();
            clients.iter().filter_map(Weak::upgrade).for_each(|client| client.end_watches());
        }
        self.tokens.lock().unwrap().clear();
        Ok(())
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        if self.sessions.is_some() {
            return Err(Error::new(ErrorKind::Unsupported, "the server of the sessions needs a healthy store"));
        }
        self.store.refuse_writes(is_on && self.flaw != Some(Flaw::HarnessRefusesNothing));
        Ok(())
    }

    async fn lose_data(&self) -> Result<()> {
        self.store.clear();
        self.tokens.lock().unwrap().clear();
        Ok(())
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        self.store.remove(key);
        Ok(())
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        self.store.put_garbage(key);
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        Ok(self.store.raw(key))
    }

    async fn requests(&self) -> Result<u64> {
        Ok(self.store.requests())
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        let file = self.file.as_ref().map(|file| file.display().to_string()).unwrap_or_default();
        vec![(WORKER.to_owned(), format!("{:?}|{:?}|{file}", self.flaw, self.waiters))]
    }

    async fn end_session(&self, client: &Arc<dyn LockBackend>) -> Result<()> {
        let clients = self.session_clients.lock().unwrap();
        let client = clients.iter().find(|known| std::ptr::addr_eq(known.as_ptr(), Arc::as_ptr(client)));
        self.sessions.as_ref().unwrap().end(client.unwrap().upgrade().unwrap().number());
        Ok(())
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Records(self.store.clone()).record_store().await
    }

    async fn purging_store(&self, _proxy: Option<&Proxy>, _op_timeout: Duration) -> Result<Option<AnyPurge>> {
        Ok(Some(AnyPurge::new(self.store.connect())))
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        let records = Records(self.store.behind_proxy()).proxied_client(proxy, op_timeout).await?;
        Ok(self.with_flaw(records, Some(proxy)))
    }

    async fn client_with_password(&self, password: &str, right: &str) -> Result<Arc<dyn LockBackend>> {
        if password != right {
            let shown = if self.flaw == Some(Flaw::PasswordTold) { password } else { "" };
            return Err(Error::new(ErrorKind::Unauthorized, format!("the credentials :{shown}@ are refused")));
        }
        let client = self.backend(Records(self.store.clone()).client().await?, None);
        let shown = if self.flaw == Some(Flaw::PasswordInDebug) { password } else { "" };
        Ok(Arc::new(client.with_password(shown)))
    }

    async fn client_by_tls(&self, _password: &str) -> Result<Arc<dyn LockBackend>> {
        if self.flaw == Some(Flaw::AnyCertificateWillDo) {
            return self.client().await;
        }
        Err(Error::new(ErrorKind::Unavailable, "the server's certificate is of an unknown issuer"))
    }
}
