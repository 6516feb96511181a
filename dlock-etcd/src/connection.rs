//! [`Connection`]: the etcd client, which is replaced when the server stops replying or the credentials change.

use crate::error::from_etcd;
use crate::login::{Credentials, Login};
use dlock_core::{Clock, Moment, Result, locked};
use etcd_client::{Client, ConnectOptions};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// A firewall may drop a connection without notifying either end. The etcd client would not notice until a ping times out, so dlock
/// replaces the client before then.
pub(crate) struct Connection {
    endpoints: Vec<String>,
    options: ConnectOptions,
    login: Arc<Login>,
    credentials: Mutex<Tried>,
    /// Whether the host is an `etcd grpc-proxy`. The first watch shows this.
    pub(crate) is_proxied: AtomicBool,
    clock: Clock,
    runtime: Handle,
    /// How long a connection attempt may take.
    op_timeout: Duration,
    current: watch::Sender<ClientHandle>,
    silence: Mutex<Silence>,
}

#[derive(Clone)]
pub(crate) struct ClientHandle {
    pub(crate) client: Client,
    created: Moment,
}

struct Tried {
    /// The credentials of the current client.
    in_use: Credentials,
    /// Newer credentials that the server has refused.
    refused: Option<Credentials>,
}

/// Records when the server stopped replying.
struct Silence {
    last_answer: Moment,
    /// When the oldest unanswered request was sent, or [`Moment::MAX`] if there is no such request.
    first_given_up: Moment,
    is_being_replaced: bool,
}

/// The client is replaced only after the server has been silent for at least this long.
const SHORTEST: Duration = Duration::from_millis(50);

impl Connection {
    /// If the client must log in, it connects immediately. Otherwise, it connects on its first request.
    pub(crate) async fn open(
        endpoints: Vec<String>,
        options: ConnectOptions,
        login: Arc<Login>,
        op_timeout: Duration,
    ) -> Result<Arc<Self>> {
        let clock = Clock::system();
        let created = clock.now();
        let credentials = login.read()?;
        let client =
            Client::connect(&endpoints, Some(login.add(&credentials, options.clone())?)).await.map_err(from_etcd)?;
        let silence = Silence { last_answer: created, first_given_up: Moment::MAX, is_being_replaced: false };
        Ok(Arc::new(Self {
            endpoints,
            options,
            login,
            credentials: Mutex::new(Tried { in_use: credentials, refused: None }),
            is_proxied: AtomicBool::new(false),
            clock,
            runtime: Handle::current(),
            op_timeout,
            current: watch::Sender::new(ClientHandle { client, created }),
            silence: Mutex::new(silence),
        }))
    }

    pub(crate) fn client(&self) -> Client {
        self.current.borrow().client.clone()
    }

    pub(crate) fn current(&self) -> ClientHandle {
        self.current.borrow().clone()
    }

    /// Resolves when this client has been replaced.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(crate) async fn replaced(&self, client: &ClientHandle) {
        // `wait_for` can't fail, because `self` owns the sender.
        let _ = self.current.subscribe().wait_for(|current| current.created != client.created).await;
    }

    /// Waits for the reply to a request.
    ///
    /// A caller gives up by dropping this future. If the server has been silent for at least `max_silence` by then, the etcd client is
    /// replaced.
    pub(crate) async fn answer<T>(self: &Arc<Self>, max_silence: Duration, request: impl Future<Output = T>) -> T {
        let sent = self.clock.now();
        let mut pending =
            PendingRequest { connection: self, sent, max_silence: max_silence.max(SHORTEST), has_answer: false };
        let answer = request.await;
        pending.has_answer = true;
        answer
    }

    /// Call this when a request has failed. If the files of the password or the certificates have changed, replaces the client. Returns
    /// whether a retry may use other credentials than a request that was sent at `sent`.
    pub(crate) fn reload(self: &Arc<Self>, sent: Moment) -> bool {
        let Ok(latest) = self.login.read() else { return false };
        let (has_changed, was_refused) = {
            let tried = locked(&self.credentials);
            (tried.in_use != latest, tried.refused.as_ref() == Some(&latest))
        };
        // Try refused credentials again, because the server may get the new password later than the file.
        if has_changed && !std::mem::replace(&mut locked(&self.silence).is_being_replaced, true) {
            self.replace();
        }
        (has_changed && !was_refused) || self.current.borrow().created > sent
    }

    fn replace(self: &Arc<Self>) {
        tracing::debug!("connecting again");
        let this = self.clone();
        self.runtime.spawn(async move {
            match this.clock.timeout_at(this.clock.now() + this.op_timeout, this.connect_again()).await {
                Some(Ok(())) => {}
                Some(Err(error)) => tracing::debug!(error = %error.chain(), "could not connect again"),
                None => tracing::debug!("could not connect again in time"),
            }
            locked(&this.silence).is_being_replaced = false;
        });
    }

    async fn connect_again(&self) -> Result<()> {
        let credentials = self.login.read().unwrap_or_else(|_| locked(&self.credentials).in_use.clone());
        let options = self.login.add(&credentials, self.options.clone())?;
        let connected = Client::connect(&self.endpoints, Some(options)).await.map_err(from_etcd);
        if connected.as_ref().is_err_and(|error| !error.is_retryable()) {
            locked(&self.credentials).refused = Some(credentials.clone());
        }
        let client = connected?;
        locked(&self.silence).first_given_up = Moment::MAX;
        self.current.send_replace(ClientHandle { client, created: self.clock.now() });
        *locked(&self.credentials) = Tried { in_use: credentials, refused: None };
        Ok(())
    }
}

struct PendingRequest<'a> {
    connection: &'a Arc<Connection>,
    sent: Moment,
    max_silence: Duration,
    has_answer: bool,
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        let Self { connection, sent, max_silence, has_answer } = self;
        let now = connection.clock.now();
        let mut silence = locked(&connection.silence);
        if *has_answer {
            silence.last_answer = now;
            silence.first_given_up = Moment::MAX;
        } else if silence.last_answer < *sent && connection.current.borrow().created < *sent {
            silence.first_given_up = silence.first_given_up.min(*sent);
            let is_silent = now.since(silence.first_given_up) >= *max_silence;
            if is_silent && !std::mem::replace(&mut silence.is_being_replaced, true) {
                connection.replace();
            }
        }
    }
}
