//! [`Harness`]: connects the suite to a backend.

use crate::Proxy;
use crate::any_sessions::AnySessionStore;
use crate::any_store::{AnyPurge, AnyRecordStore};
use crate::behind_proxy::connect_through_proxy;
use crate::hooks::note_missing_proxy;
use async_trait::async_trait;
use dlock_core::backend::LockBackend;
use dlock_core::{Error, ErrorKind, LockKey, Result};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

/// The default of [`Harness::refusals`]. Every message contains this text.
pub(crate) const UNNAMED_REFUSAL: &str = "";

/// An optional feature of a harness. Most of these features let the suite inject a fault into the store or a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The harness implements [`Harness::restart`].
    Restart,
    /// The harness implements [`Harness::lose_data`].
    LoseData,
    /// The harness implements [`Harness::purge`]. This does not test the trait
    /// [`Purge`](dlock_core::backend::record::Purge), which needs [`Harness::purging_store`].
    Purge,
    /// The harness implements [`Harness::put_garbage`] and [`Harness::raw`].
    Garbage,
    /// The harness implements [`Harness::leftovers`].
    Leftovers,
    /// The harness implements [`Harness::requests`].
    Requests,
    /// The harness implements [`Harness::worker_environment`].
    Processes,
    /// The harness implements [`Harness::end_session`].
    EndSession,
    /// After [`Harness::crash`], the store ends the client's session within
    /// [`Capabilities::expires_within`](dlock_core::backend::Capabilities::expires_within). Only backends with sessions
    /// need this.
    Death,
    /// The harness implements [`Harness::proxy`] and [`Harness::proxied_client`].
    Proxy,
    /// The harness's proxy can deliver a request twice. An in-process proxy can always do this. A TCP proxy needs
    /// [`Framing::can_repeat`](crate::proxy::Framing::can_repeat).
    Twice,
    /// The harness implements [`Harness::client_with_password`].
    Password,
    /// The harness implements [`Harness::client_by_tls`].
    Tls,
    /// The harness implements [`Harness::record_store`]. Without [`Fault::Proxy`], the suite injects faults between
    /// dlock and the store. They never reach a connection, so for a store on a server, such cases can fail but
    /// don't pass.
    RecordStore,
    /// The store may carry out a request after the client has given up. [`Fault::Proxy`] implies this feature, so a
    /// harness need not list both.
    LateRequests,
}

impl Fault {
    /// Whether the suite can inject this fault, using its own in-process proxy if necessary.
    pub(crate) fn is_offered_by(self, faults: &[Fault]) -> bool {
        let has_own_line = faults.contains(&Fault::Proxy);
        let has_line_of_suite = faults.contains(&Fault::RecordStore) && !has_own_line;
        faults.contains(&self)
            || match self {
                Fault::Proxy | Fault::Twice => has_line_of_suite,
                Fault::LateRequests => has_own_line,
                _ => false,
            }
    }
}

/// Connects the suite to a backend. Only [`Harness::client`] is required. If a harness implements optional methods,
/// [`Harness::faults`] must list them, except for those that have no [`Fault`].
///
/// Several cases run at the same time, so the suite calls the methods concurrently.
#[async_trait]
pub trait Harness: Debug + Send + Sync + 'static {
    /// Connects a new client with its own connection or session.
    ///
    /// A run begins with eight calls at once. If the backend can create its own tables, start with a store that lacks
    /// them, so that the suite checks that code too.
    ///
    /// # Errors
    /// Fails if the client can't connect.
    async fn client(&self) -> Result<Arc<dyn LockBackend>>;

    /// Lists the optional features of this harness. The suite leaves out the checks that need other features, and
    /// reports them as not checked.
    fn faults(&self) -> &'static [Fault] {
        &[]
    }

    /// Lists the faults that can't occur in this store, such as [`Fault::Restart`] in a store without a server. The
    /// checks that need them count as not applicable, so the run does not ask you to add them.
    fn impossible_faults(&self) -> &'static [Fault] {
        &[]
    }

    /// Returns the text with which every key of the suite begins. Use it if the client may only use some keys of the
    /// store.
    fn key_prefix(&self) -> String {
        String::new()
    }

    /// Returns how many cases may run at the same time, from 1 to 16. The default is 16. Return less if the server and
    /// the driver would otherwise use up the machine's CPUs. The argument `--test-threads` overrides this number.
    fn cases_at_once(&self) -> usize {
        crate::schedule::AT_ONCE
    }

    /// Ends a client without releasing anything, as if its process had crashed.
    async fn crash(&self, client: Arc<dyn LockBackend>) {
        drop(client);
    }

    /// Kills the store's server and restarts it. If the backend then pauses its grants, the cases wait for that, and
    /// ask for TTLs of ten seconds. The run itself must begin outside a pause.
    ///
    /// # Errors
    /// Fails if the server can't be restarted.
    async fn restart(&self) -> Result<()> {
        Err(missing("restart"))
    }

    /// Deletes all data in the store.
    ///
    /// # Errors
    /// Fails if the data can't be deleted.
    async fn lose_data(&self) -> Result<()> {
        Err(missing("lose_data"))
    }

    /// Deletes the data that the store keeps for an unused lock, as the store's own clean-up would. If the harness
    /// offers [`Fault::RecordStore`], delete the record even if the lock is held. The store's history is the subject of
    /// [`Harness::compact`].
    ///
    /// # Errors
    /// Fails if the data can't be deleted.
    async fn purge(&self, _key: &LockKey) -> Result<()> {
        Err(missing("purge"))
    }

    /// Overwrites a lock's stored data with bytes that no backend can parse.
    ///
    /// # Errors
    /// Fails if the data can't be written.
    async fn put_garbage(&self, _key: &LockKey) -> Result<()> {
        Err(missing("put_garbage"))
    }

    /// Returns a lock's stored data as raw bytes.
    ///
    /// # Errors
    /// Fails if the bytes can't be read.
    async fn raw(&self, _key: &LockKey) -> Result<Vec<u8>> {
        Err(missing("raw"))
    }

    /// Counts the keys, rows, nodes and queue entries of all locks whose key begins with `prefix`. Don't count
    /// [idle records](dlock_core::backend::record::Record::is_idle) or the ids of cancelled requests (rule R3). Also
    /// skip any data that the store removes within ten seconds.
    ///
    /// # Errors
    /// Fails if the number of entries can't be determined.
    async fn leftovers(&self, _prefix: &str) -> Result<usize> {
        Err(missing("leftovers"))
    }

    /// Returns how many requests the store has served so far.
    ///
    /// # Errors
    /// Fails if the requests can't be counted.
    async fn requests(&self) -> Result<u64> {
        Err(missing("requests"))
    }

    /// Returns environment variables for worker processes. The suite starts the test program again with these
    /// variables. The function that you pass to [`run`](crate::run) must then connect to the same store, instead of
    /// starting a new server.
    fn worker_environment(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// Ends a client's session in the store, without notifying the client.
    ///
    /// # Errors
    /// Fails if the session can't be ended.
    async fn end_session(&self, _client: &Arc<dyn LockBackend>) -> Result<()> {
        Err(missing("end_session"))
    }

    /// Connects a new client to the backend's record store, for example with `any_store(MyStore::connect(…))`. The
    /// suite then also tests the [`RecordStore`](dlock_core::backend::record::RecordStore) directly.
    ///
    /// # Errors
    /// Fails if the client can't connect.
    async fn record_store(&self) -> Result<AnyRecordStore> {
        Err(missing("record_store"))
    }

    /// Connects a new client to a record store that implements [`Purge`](dlock_core::backend::record::Purge), and
    /// returns `Some(AnyPurge::new(store))`. With the default, `None`, the run reports that purging was not checked.
    ///
    /// Each request must end within `op_timeout`. If `proxy` is given, connect through it, as
    /// [`Harness::proxied_client`] does. Only a harness that lists [`Fault::Proxy`] gets a proxy.
    ///
    /// # Errors
    /// Fails if the client can't connect.
    async fn purging_store(&self, _proxy: Option<&Proxy>, _op_timeout: Duration) -> Result<Option<AnyPurge>> {
        Ok(None)
    }

    /// Connects a new client to the backend's [`SessionStore`](dlock_core::backend::session::SessionStore), and returns
    /// `Some(AnySessionStore::new(store))`. The suite then calls `watch_hand_over` directly. With the default, `None`,
    /// the run reports that this method was not checked.
    ///
    /// If `proxy` is given, connect through it within `op_timeout`, as [`Harness::proxied_client`] does.
    ///
    /// # Errors
    /// Fails if the client can't connect.
    async fn session_store(&self, _proxy: Option<&Proxy>, _op_timeout: Duration) -> Result<Option<AnySessionStore>> {
        Ok(None)
    }

    /// Returns how many watches the server has for all its clients. No other case runs meanwhile. With the default,
    /// `None`, a run on a store with sessions reports that the end of dropped watches was not checked.
    ///
    /// # Errors
    /// Fails if the watches can't be counted.
    async fn watches(&self) -> Result<Option<usize>> {
        Ok(None)
    }

    /// Makes a store with sessions discard its history up to the present revision, as `etcdctl compact` does. A watch
    /// can then no longer start at an earlier revision. If the store keeps no history, return `Ok(())`. No other case
    /// runs meanwhile.
    ///
    /// # Errors
    /// The default fails with [`ErrorKind::Unsupported`]. A run on a store with sessions then reports that watches
    /// were not checked after a compaction.
    async fn compact(&self) -> Result<()> {
        Err(Error::new(ErrorKind::Unsupported, "this harness can't make its store discard its history"))
    }

    /// Makes the store reject writes with an error if `is_on`, and accept them again otherwise, as with full memory or
    /// a revoked permission. Return when the change applies to all connected clients. `refusal` is one of
    /// [`Harness::refusals`].
    ///
    /// The suite first calls this method with `false`, and then connects the clients that will be refused. No other
    /// case runs meanwhile.
    ///
    /// # Errors
    /// The default fails with [`ErrorKind::Unsupported`]. The run then reports that refused writes were not checked.
    async fn refuse_writes(&self, _refusal: &str, _is_on: bool) -> Result<()> {
        Err(Error::new(ErrorKind::Unsupported, "this harness can't make its store refuse writes"))
    }

    /// Lists the ways in which [`Harness::refuse_writes`] can refuse, each as a word of the store's error, such as
    /// `OOM`. The backend's errors must contain that word, and be [`ErrorKind::Unavailable`] or
    /// [`ErrorKind::Unauthorized`]. The default is one empty text, which also allows [`ErrorKind::Unexpected`] and
    /// [`ErrorKind::InvalidConfig`].
    fn refusals(&self) -> &'static [&'static str] {
        &[UNNAMED_REFUSAL]
    }

    /// Starts a new proxy in front of the store's server. Call [`Proxy::any_protocol`] with the server's address.
    ///
    /// # Errors
    /// Fails if no port is free.
    async fn proxy(&self) -> Result<Proxy> {
        Ok(Proxy::in_process())
    }

    /// Connects a new client that sends all its requests through the proxy, without TLS. The client must send at least
    /// one request while it connects. The connection attempt must finish within `op_timeout`.
    ///
    /// # Errors
    /// Fails if the client can't connect. If the proxy refuses connections or does not respond, the error must be
    /// [`ErrorKind::Unavailable`].
    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        let store = self.record_store().await?;
        if proxy.is_tcp() || store.read_clock().is_none() || self.faults().contains(&Fault::LateRequests) {
            note_missing_proxy();
        }
        Ok(Arc::new(connect_through_proxy(store, proxy, op_timeout).await?))
    }

    /// Connects a client that uses the password `password` to a server that accepts only the password `right`. The
    /// suite does not check whether this client can acquire locks.
    ///
    /// The suite makes several calls concurrently, each with another value of `right`. So start a server or create a
    /// user for each call, and don't change the password of the server that the other cases use.
    ///
    /// # Errors
    /// [`ErrorKind::Unauthorized`] if the two passwords differ.
    async fn client_with_password(&self, _password: &str, _right: &str) -> Result<Arc<dyn LockBackend>> {
        Err(missing("client_with_password"))
    }

    /// Connects a client over TLS with the correct password. The server's certificate is signed by an unknown CA, so
    /// the client must reject it.
    ///
    /// # Errors
    /// [`ErrorKind::Unauthorized`] or [`ErrorKind::Unavailable`].
    async fn client_by_tls(&self, _password: &str) -> Result<Arc<dyn LockBackend>> {
        Err(missing("client_by_tls"))
    }
}

fn missing(method: &str) -> Error {
    let message = format!("this harness lists a fault, but does not implement its method {method}");
    Error::new(ErrorKind::Unsupported, message)
}
