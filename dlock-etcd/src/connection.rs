//! [`Connection`]: the etcd client, which is replaced when its member stops replying or the credentials change.

use crate::error::{from_etcd, is_from_server};
use crate::login::{Credentials, Login, User};
use dlock_core::backend::{first_success, healthier_host, locked, random_id};
use dlock_core::{Clock, Moment, Result};
use etcd_client::{Client, ConnectOptions, Error as EtcdError, GetOptions};
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// How to reach the members of a cluster.
pub(crate) struct Members {
    pub(crate) endpoints: Vec<String>,
    /// The driver's options, without the credentials.
    pub(crate) options: ConnectOptions,
    pub(crate) login: Arc<Login>,
    /// A key that the user may read. Only a member that reaches the leader can answer that read.
    pub(crate) probe_key: String,
}

/// The client talks to one member at a time. The driver would spread the requests over all, also over one that hangs.
///
/// A firewall may drop a connection without notifying either end. The etcd client would not notice until a ping times
/// out, so dlock replaces the client before then.
pub(crate) struct Connection {
    members: Arc<Members>,
    credentials: Mutex<Tried>,
    /// Whether the host is an `etcd grpc-proxy`. The first watch shows this.
    pub(crate) is_proxied: AtomicBool,
    clock: Clock,
    runtime: Handle,
    /// How long a connection attempt may take.
    op_timeout: Duration,
    current: watch::Sender<ClientHandle>,
    silence: Mutex<Silence>,
    is_being_replaced: watch::Sender<bool>,
}

#[derive(Clone)]
pub(crate) struct ClientHandle {
    pub(crate) client: Client,
    /// The index of the client's endpoint.
    pub(crate) member: usize,
    /// `None` if the URL has no password.
    pub(crate) user: Option<Arc<User>>,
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
}

/// Why the client looks for another connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    /// The present connection is of no more use.
    Unusable,
    /// The member is slow or has failed. The client leaves it only for a healthier one.
    Doubt,
}

/// The client is replaced only after the server has been silent for at least this long.
const SHORTEST: Duration = Duration::from_millis(50);
/// A request waits for this share of its `max_silence` before the client tries the other members.
const DOUBT_SHARE: u32 = 4;
/// How the driver's error begins once its task has ended. It has no code of its own.
const NOT_READY: &str = "Service was not ready";

impl Members {
    /// If the client must log in, it connects immediately. Otherwise, it connects on its first request.
    async fn client(&self, member: usize, credentials: &Credentials) -> Result<ClientHandle> {
        let options = self.login.add(credentials, self.options.clone())?;
        let client = Client::connect([&self.endpoints[member]], Some(options)).await.map_err(from_etcd)?;
        let user = User::of(credentials);
        if let Some(user) = &user {
            user.log_in(&client, Moment::MAX).await?;
        }
        Ok(ClientHandle { client, member, user, created: Clock::system().now() })
    }

    async fn probe(&self, handle: ClientHandle) -> Result<ClientHandle> {
        let options = GetOptions::new().with_count_only();
        handle.client.kv_client().get(self.probe_key.as_str(), Some(options)).await.map_err(from_etcd)?;
        Ok(handle)
    }

    async fn healthy_client(&self, member: usize, credentials: &Credentials) -> Result<ClientHandle> {
        Box::pin(async { self.probe(self.client(member, credentials).await?).await }).await
    }

    /// The indices of all members, beginning with `first`.
    fn from(&self, first: usize) -> impl Iterator<Item = usize> + use<> {
        let count = self.endpoints.len();
        (0..count).map(move |at| (first % count + at) % count)
    }

    /// Returns a client for the first member that answers. A single member needs no test.
    async fn any_client(&self, first: usize, credentials: &Credentials) -> Result<ClientHandle> {
        if self.endpoints.len() == 1 {
            return self.client(0, credentials).await;
        }
        // A refusal is an answer too, so it does not wait for a member that hangs.
        let attempt = async |member| match self.healthy_client(member, credentials).await {
            Err(error) if error.is_retryable() => Err(error),
            answer => Ok(answer),
        };
        let attempts: Vec<_> = self.from(first).map(attempt).collect();
        first_success(&Clock::system(), attempts)
            .await
            .unwrap_or_else(|errors| Err(errors.into_iter().max_by_key(is_from_server).expect("a URL has a host")))
    }
}

impl Connection {
    pub(crate) async fn open(members: Arc<Members>, op_timeout: Duration) -> Result<Arc<Self>> {
        let clock = Clock::system();
        let credentials = members.login.read()?;
        // Clients begin with different members, which spreads their load.
        let first = usize::try_from(random_id() % 1_024).unwrap_or_default();
        let handle = members.any_client(first, &credentials).await?;
        let silence = Silence { last_answer: handle.created, first_given_up: Moment::MAX };
        Ok(Arc::new(Self {
            members,
            credentials: Mutex::new(Tried { in_use: credentials, refused: None }),
            is_proxied: AtomicBool::new(false),
            clock,
            runtime: Handle::current(),
            op_timeout,
            current: watch::Sender::new(handle),
            silence: Mutex::new(silence),
            is_being_replaced: watch::Sender::new(false),
        }))
    }

    pub(crate) fn client(&self) -> Client {
        self.current.borrow().client.clone()
    }

    pub(crate) fn current(&self) -> ClientHandle {
        self.current.borrow().clone()
    }

    pub(crate) fn member(&self) -> usize {
        self.current.borrow().member
    }

    pub(crate) fn probe_key(&self) -> String {
        self.members.probe_key.clone()
    }

    pub(crate) fn hosts(&self) -> usize {
        self.members.endpoints.len()
    }

    /// Resolves when this client has been replaced.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(crate) async fn replaced(&self, client: &ClientHandle) {
        // `wait_for` can't fail, because `self` owns the sender.
        let _ = self.current.subscribe().wait_for(|current| current.created != client.created).await;
    }

    /// Waits for the reply to a request. Returns `None` if the client leaves the member first, which may still carry
    /// out the request.
    ///
    /// A caller gives up by dropping this future. If the server has been silent for at least `max_silence` by then, the
    /// etcd client is replaced.
    pub(crate) async fn answer<T>(
        self: &Arc<Self>,
        max_silence: Duration,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        self.wait_for_successor(max_silence.max(SHORTEST)).await;
        let sent = self.clock.now();
        let mut pending =
            PendingRequest { connection: self, sent, max_silence: max_silence.max(SHORTEST), has_answer: false };
        let member = self.member();
        let answer = tokio::select! {
            biased;
            answer = request => answer,
            () = self.left(member, (max_silence / DOUBT_SHARE).max(SHORTEST)), if self.hosts() > 1 => return None,
        };
        pending.has_answer = true;
        Some(answer)
    }

    /// Waits a moment if a silent connection is being replaced. Otherwise, a quick retry would use that connection too.
    async fn wait_for_successor(&self, max_silence: Duration) {
        let first_given_up = locked(&self.silence).first_given_up;
        if first_given_up != Moment::MAX && self.clock.now().since(first_given_up) >= max_silence {
            let limit = self.clock.now() + max_silence / DOUBT_SHARE;
            // Boxed to keep the futures of all requests small.
            Box::pin(self.clock.timeout_at(limit, self.replacement_ended())).await;
        }
    }

    /// Resolves when the client is not looking for another connection.
    async fn replacement_ended(&self) {
        let _ = self.is_being_replaced.subscribe().wait_for(|is_being_replaced| !is_being_replaced).await;
    }

    /// Replaces the connection if it has answered nothing for `max_silence` since a request was `sent`. That request
    /// may still succeed.
    pub(crate) async fn replace_if_silent(self: &Arc<Self>, sent: Moment, max_silence: Duration) {
        let is_silent = locked(&self.silence).last_answer < sent && self.current.borrow().created < sent;
        if is_silent && self.clock.now().since(sent) >= max_silence.max(SHORTEST) {
            self.replace(Reason::Unusable);
            self.replacement_ended().await;
        }
    }

    /// Records that the server is not silent.
    pub(crate) fn record_answer(&self) {
        *locked(&self.silence) = Silence { last_answer: self.clock.now(), first_given_up: Moment::MAX };
    }

    /// Resolves when the client has left this member. Until then, doubts the member at each `interval`.
    async fn left(self: &Arc<Self>, member: usize, interval: Duration) {
        let mut current = self.current.subscribe();
        let mut left = pin!(async { drop(current.wait_for(|current| current.member != member).await) });
        while self.clock.timeout_at(self.clock.now() + interval, &mut left).await.is_none() {
            self.doubt();
        }
    }

    /// Looks for a healthier member in the background.
    pub(crate) fn doubt(self: &Arc<Self>) {
        if self.hosts() > 1 {
            self.replace(Reason::Doubt);
        }
    }

    /// Call this when a request that was sent at `sent` has failed. The driver's task ends if tokio can't start a
    /// thread to look up the host name, and that client then refuses each request without trying to connect.
    pub(crate) fn replace_if_dead(self: &Arc<Self>, sent: Moment, error: &EtcdError) {
        let is_dead = matches!(error, EtcdError::GRpcStatus(status) if status.message().starts_with(NOT_READY));
        if is_dead && self.current.borrow().created <= sent {
            self.replace(Reason::Unusable);
        }
    }

    /// Waits for the end of the search for another member. Returns whether the client has left this one.
    pub(crate) async fn has_left(&self, member: usize) -> bool {
        if self.hosts() > 1 {
            self.replacement_ended().await;
        }
        self.member() != member
    }

    /// Call this when a request has failed. If the files of the password or the certificates have changed, replaces the
    /// client. Returns whether a retry may use other credentials than a request that was sent at `sent`.
    pub(crate) fn reload(self: &Arc<Self>, sent: Moment) -> bool {
        let Ok(latest) = self.members.login.read() else { return false };
        let (has_changed, was_refused) = {
            let tried = locked(&self.credentials);
            (tried.in_use != latest, tried.refused.as_ref() == Some(&latest))
        };
        // Try refused credentials again, because the server may get the new password later than the file.
        if has_changed {
            self.replace(Reason::Unusable);
        }
        (has_changed && !was_refused) || self.current.borrow().created > sent
    }

    fn replace(self: &Arc<Self>, reason: Reason) {
        if self.is_being_replaced.send_replace(true) {
            return;
        }
        tracing::debug!("connecting again");
        let this = self.clone();
        // If no member has a leader now, the next search should begin soon.
        let limit = if reason == Reason::Doubt { self.op_timeout / 2 } else { self.op_timeout };
        self.runtime.spawn(async move {
            match this.clock.timeout_at(this.clock.now() + limit, Box::pin(this.connect_again(reason))).await {
                Some(Ok(())) => {}
                Some(Err(error)) => tracing::debug!(error = %error.chain(), "could not connect again"),
                None => tracing::debug!("could not connect again in time"),
            }
            this.is_being_replaced.send_replace(false);
        });
    }

    async fn connect_again(&self, reason: Reason) -> Result<()> {
        let members = &self.members;
        let credentials = members.login.read().unwrap_or_else(|_| locked(&self.credentials).in_use.clone());
        let present = self.current();
        let connected = if reason == Reason::Doubt {
            let others =
                members.from(present.member).skip(1).map(|member| members.healthy_client(member, &credentials));
            let others: Vec<_> = others.collect();
            let is_healthy = Box::pin(async { !members.probe(present).await.is_err_and(|error| error.is_retryable()) });
            let Some(other) = healthier_host(&self.clock, is_healthy, others).await else { return Ok(()) };
            Ok(other)
        } else {
            members.any_client(present.member, &credentials).await
        };
        if connected.as_ref().is_err_and(|error| !error.is_retryable()) {
            locked(&self.credentials).refused = Some(credentials.clone());
        }
        let handle = connected?;
        self.current.send_replace(ClientHandle { created: self.clock.now(), ..handle });
        locked(&self.silence).first_given_up = Moment::MAX;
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
        if *has_answer {
            return connection.record_answer();
        }
        let now = connection.clock.now();
        let mut silence = locked(&connection.silence);
        if silence.last_answer < *sent && connection.current.borrow().created < *sent {
            silence.first_given_up = silence.first_given_up.min(*sent);
            if now.since(silence.first_given_up) >= *max_silence {
                connection.replace(Reason::Unusable);
            }
        }
    }
}
