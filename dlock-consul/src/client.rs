//! [`ConsulClient`]: sends requests to Consul's HTTP API.

use crate::config::Settings;
use crate::error::{Scope, from_reply, not_from_consul};
use crate::txn::{KeyValue, Operation, Refusal, TxnReply};
use dlock_core::backend::{first_success, healthier_host, locked};
use dlock_core::{Clock, Diagnosis, Effect, Error, ErrorKind, Moment, Result};
use dlock_http::http::header::AUTHORIZATION;
use dlock_http::http::{HeaderValue, Method, Request, StatusCode, Uri};
use dlock_http::{Bytes, HttpClient, Proxy, Reply};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

pub(crate) struct ConsulClient {
    http: HttpClient,
    clock: Clock,
    /// The addresses of the hosts, such as `http://10.0.0.1:8500`.
    servers: Vec<String>,
    /// The next request goes to `servers[current % servers.len()]`.
    current: watch::Sender<usize>,
    /// The server that the client has last left for a healthier one. The requests that wait for it then fail.
    left: watch::Sender<Option<usize>>,
    /// Locked while a request compares the servers.
    comparison: tokio::sync::Mutex<()>,
    /// How long a request waits before the client tries the other servers.
    patience: Duration,
    /// The path of a key that the token may read.
    probe_path: String,
    /// Limits the number of requests in flight to [`MOST_REQUESTS`]. Does not apply to blocking queries and session
    /// renewals.
    requests: Semaphore,
    /// The latest ACL token. It applies while `token_file` can't be read.
    token: Mutex<Option<HeaderValue>>,
    /// The file that is read for each request.
    token_file: Option<dlock_core::backend::input::Secret>,
    basic_auth: Option<HeaderValue>,
    /// The query parameters that select the locks, such as `dc=east&ns=shop`.
    place: String,
    namespace: Option<String>,
    pub(crate) partition: Option<String>,
    /// Warnings about variables that have no effect.
    ignored: Vec<String>,
    pub(crate) scope: Scope,
}

/// Switches the client to the next server if dropped before the reply arrives.
struct PendingRequest<'a> {
    client: &'a ConsulClient,
    server: usize,
    is_answered: bool,
}

/// The characters that are percent-escaped in the URL of a request.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');

impl ConsulClient {
    pub(crate) fn new(settings: &Settings) -> Result<Self> {
        let place = [("dc", &settings.datacenter), ("ns", &settings.namespace), ("partition", &settings.partition)];
        let place = place
            .iter()
            .filter_map(|(key, name)| Some(format!("{key}={}", utf8_percent_encode(name.as_ref()?, ESCAPED))));
        Ok(Self {
            http: HttpClient::with_options(settings.tls.as_ref())?.with_proxy(Proxy::from_env_except_loopback()),
            clock: Clock::system(),
            servers: settings.servers.clone(),
            current: watch::Sender::new(0),
            left: watch::Sender::new(None),
            comparison: tokio::sync::Mutex::default(),
            patience: settings.op_timeout / PATIENCE_SHARE,
            probe_path: key_path(&settings.names.mark("connect")),
            requests: Semaphore::new(MOST_REQUESTS),
            token: Mutex::new(settings.token.clone()),
            basic_auth: settings.basic_auth.clone(),
            token_file: settings.token_file.clone(),
            scope: Scope {
                datacenter: settings.datacenter.clone(),
                prefix: settings.names.entry_prefix("").unwrap_or_default(),
            },
            place: place.collect::<Vec<_>>().join("&"),
            namespace: settings.namespace.clone(),
            partition: settings.partition.clone(),
            ignored: settings.ignored.clone(),
        })
    }

    /// Waits until fewer than [`MOST_REQUESTS`] requests are in flight, and then sends the request. The caller must set
    /// a time limit.
    async fn send(&self, method: Method, path: &str, query: &str, body: Vec<u8>) -> Result<Reply> {
        // `acquire` can't fail, because the semaphore is never closed.
        let _permit = self.requests.acquire().await;
        self.send_now(method, path, query, body).await
    }

    /// Sends a request immediately. If the request fails or the caller gives up, later requests go to the next server.
    async fn send_now(&self, method: Method, path: &str, query: &str, body: Vec<u8>) -> Result<Reply> {
        let server = *self.current.borrow();
        let mut pending = PendingRequest { client: self, server, is_answered: false };
        let reply = tokio::select! {
            biased;
            reply = self.send_to(server, method, path, query, body, Moment::MAX) => reply?,
            () = self.leave_if_sick(server % self.servers.len()), if self.servers.len() > 1 => {
                let message = "the client has left a server that did not respond";
                return Err(Error::new(ErrorKind::Unavailable, message).with_effect(Effect::Unknown));
            }
        };
        // A server replies with a 5xx status if the cluster has no leader, or if the server is shutting down. It
        // replies with 429 if it gets too many requests.
        pending.is_answered = !reply.status.is_server_error() && reply.status != StatusCode::TOO_MANY_REQUESTS;
        Ok(reply)
    }

    /// Resolves when the client has left this server, because it hangs or is cut off from the leader while another one
    /// answers.
    async fn leave_if_sick(&self, server: usize) {
        let mut left = self.left.subscribe();
        let is_left = async { while left.changed().await.is_ok() && *left.borrow() != Some(server) {} };
        let compare = async {
            loop {
                self.clock.sleep(self.patience).await;
                let Ok(_turn) = self.comparison.try_lock() else { continue };
                if let Some(better) = Box::pin(self.healthier_than(server)).await {
                    let count = self.servers.len();
                    self.current.send_modify(|current| *current = (*current / count + 1) * count + better);
                    self.left.send_replace(Some(server));
                    return;
                }
            }
        };
        tokio::select! {
            () = is_left => {}
            () = compare => {}
        }
    }

    async fn healthier_than(&self, server: usize) -> Option<usize> {
        let answer_by = self.clock.now() + 2 * self.patience;
        let count = self.servers.len();
        let others: Vec<_> = (1..count).map(|step| self.probe((server + step) % count, answer_by)).collect();
        healthier_host(&self.clock, async { self.probe(server, answer_by).await.is_ok() }, others).await
    }

    /// Returns `server` if it reaches the leader.
    async fn probe(&self, server: usize, answer_by: Moment) -> Result<usize> {
        let reply = self.send_to(server, Method::GET, &self.probe_path, "consistent", Vec::new(), answer_by).await?;
        self.read_keys::<Vec<KeyValue>>(&reply).map(|_| server)
    }

    /// Makes the first server that reaches the leader the current one. Returns `false` if there is no choice, or if
    /// none answers soon.
    pub(crate) async fn choose_server(&self) -> bool {
        let answer_by = self.clock.now() + self.patience;
        let servers = 0..self.servers.len();
        let probes: Vec<_> =
            servers.filter(|_| self.servers.len() > 1).map(|server| self.probe(server, answer_by)).collect();
        first_success(&self.clock, probes).await.map(|server| self.current.send_replace(server)).is_ok()
    }

    /// Sends a request that changes nothing. `dlock-core` does not repeat all of these, so the next server gets it
    /// after a failure.
    async fn get(&self, path: &str, query: &str) -> Result<Reply> {
        for _ in 1..self.servers.len() {
            match self.send(Method::GET, path, query, Vec::new()).await {
                Err(error) if error.is_retryable() => {}
                Ok(reply) if reply.status.is_server_error() => {}
                reply => return reply,
            }
        }
        self.send(Method::GET, path, query, Vec::new()).await
    }

    /// `query` contains all query parameters except those in `place`.
    async fn send_to(
        &self,
        server: usize,
        method: Method,
        path: &str,
        query: &str,
        body: Vec<u8>,
        answer_by: Moment,
    ) -> Result<Reply> {
        let address = &self.servers[server % self.servers.len()];
        let mut request = Request::new(Bytes::from(body));
        *request.method_mut() = method;
        *request.uri_mut() = format!("{address}{path}?{}&{query}", self.place).parse::<Uri>().map_err(|error| {
            Error::new(ErrorKind::InvalidConfig, "a host in the URL is not valid; write consul://host:8500")
                .with_source(error)
        })?;
        if let Some(token) = self.token() {
            request.headers_mut().insert("x-consul-token", token);
        }
        request.headers_mut().extend(self.basic_auth.clone().map(|login| (AUTHORIZATION, login)));
        self.http.send(request, answer_by).await
    }

    fn token(&self) -> Option<HeaderValue> {
        let current = self.token_file.as_ref().and_then(|file| file.read().and_then(crate::config::read_token).ok());
        let mut token = locked(&self.token);
        *token = current.or_else(|| token.take());
        token.clone()
    }

    /// Checks that the cluster has a leader, and that the token may read `key`. If one server fails, tries the others.
    pub(crate) async fn check(&self, key: &str, answer_by: Moment) -> Result<()> {
        let mut other_servers = self.servers.len() - 1;
        let mut advised = Duration::ZERO;
        loop {
            // Leave enough time for the other servers, because this one may never answer.
            let share = answer_by.since(self.clock.now()) / u32::try_from(other_servers + 1).unwrap_or(u32::MAX);
            let path = key_path(key);
            let reply = self
                .clock
                .timeout_at(self.clock.now() + share, self.send(Method::GET, &path, "consistent", Vec::new()));
            let no_answer =
                || Err(Error::new(ErrorKind::Unavailable, "no server answered in time; check the hosts in the URL"));
            let checked = reply.await.unwrap_or_else(no_answer).and_then(|reply| {
                let seconds = reply.header("retry-after").and_then(|seconds| seconds.parse().ok());
                advised = advised.max(Duration::from_secs(seconds.unwrap_or_default()));
                self.read_keys::<Vec<KeyValue>>(&reply).map(drop)
            });
            match checked {
                // After such an error, the client uses the next server.
                Err(error) if error.is_retryable() && other_servers > 0 => other_servers -= 1,
                Err(error) if error.is_retryable() => {
                    self.clock.sleep(advised.min(answer_by.since(self.clock.now()) / 20 * 19)).await;
                    return Err(error);
                }
                checked => return checked,
            }
        }
    }

    /// Decodes the reply to a read of keys. A proxy also answers with 404, but without an index, and the keys may well
    /// exist.
    fn read_keys<T: DeserializeOwned + Default>(&self, reply: &Reply) -> Result<T> {
        match reply.status.as_u16() {
            200 => read_json(reply),
            404 if reply.header("x-consul-index").is_some() => Ok(T::default()),
            404 => Err(not_from_consul()),
            status => Err(from_reply(status, &text(reply), &self.scope)),
        }
    }

    /// Sends a request. Fails if the reply has an error status.
    async fn call(&self, method: Method, path: &str, query: &str, body: Vec<u8>) -> Result<Reply> {
        let reply = self.send(method, path, query, body).await?;
        if reply.status.is_success() {
            Ok(reply)
        } else {
            Err(from_reply(reply.status.as_u16(), &text(&reply), &self.scope))
        }
    }

    /// Sends a `PUT` request with a JSON body, and decodes the JSON reply.
    pub(crate) async fn put<T: DeserializeOwned>(&self, path: &str, body: &(impl Serialize + Sync)) -> Result<T> {
        let body = serde_json::to_vec(body).map_err(|error| unreadable(error).with_effect(Effect::NotApplied))?;
        read_json(&self.call(Method::PUT, path, "", body).await?)
    }

    /// Reads the agent's version and mode for `dlock doctor`.
    pub(crate) async fn diagnose(&self) -> Result<Diagnosis> {
        let reply = self.send(Method::GET, "/v1/agent/self", "", Vec::new()).await?;
        let agent: serde_json::Value = read_json(&reply).unwrap_or_default();
        let version = agent["Config"]["Version"].as_str();
        let mut diagnosis = version.map(|version| Diagnosis::new(format!("Consul {version}"))).unwrap_or_default();
        for warning in &self.ignored {
            diagnosis.warn("environment", warning);
        }
        if version.is_none() {
            diagnosis.unknown("settings", "this token may not read the agent's settings; that needs agent:read");
        } else if agent["DebugConfig"]["DevMode"] == true {
            diagnosis.warn(
                "persistence",
                "the agent runs with -dev, so a restart loses all locks; use servers with a data_dir",
            );
        } else {
            diagnosis.ok("persistence", "the agent does not run with -dev");
        }
        Ok(diagnosis)
    }

    /// Keeps a session alive. Returns `false` if the session no longer exists.
    pub(crate) async fn renew(&self, session: &str) -> Result<bool> {
        // All of the session's locks depend on this request, so it bypasses the limit on requests in flight.
        let reply = self.send_now(Method::PUT, &format!("/v1/session/renew/{session}"), "", Vec::new()).await?;
        match reply.status.as_u16() {
            200 => Ok(true),
            404 if text(&reply).to_lowercase().contains("session id") => Ok(false),
            404 => Err(not_from_consul()),
            status => Err(from_reply(status, &text(&reply), &self.scope)),
        }
    }

    /// `None` if the session has ended, or if the token may not read it.
    pub(crate) async fn session_ttl(&self, session: &str) -> Result<Option<Duration>> {
        let reply = self.get(&format!("/v1/session/info/{session}"), "consistent").await?;
        let sessions: serde_json::Value = read_json(&reply).unwrap_or_default();
        Ok(sessions[0]["TTL"].as_str().and_then(|ttl| ttl.strip_suffix('s')?.parse().ok()).map(Duration::from_secs))
    }

    /// Runs a transaction. If an operation fails, the server changes nothing. `Ok(Err(_))` contains the failed
    /// operations.
    pub(crate) async fn txn(&self, operations: &[Operation<'_>]) -> Result<Result<Vec<KeyValue>, Vec<Refusal>>> {
        // A transaction ignores the namespace and the partition in the query.
        let operations: Vec<_> = operations
            .iter()
            .map(|operation| operation.placed(self.namespace.as_deref(), self.partition.as_deref()))
            .collect();
        let body =
            serde_json::to_vec(&operations).map_err(|error| unreadable(error).with_effect(Effect::NotApplied))?;
        // The `consistent` parameter keeps a read-only transaction from returning stale data.
        let reply = self.send(Method::PUT, "/v1/txn", "consistent", body).await?;
        let status = reply.status.as_u16();
        if !reply.status.is_success() && status != 409 {
            return Err(from_reply(status, &text(&reply), &self.scope));
        }
        let result = read_json::<TxnReply>(&reply)?.into_result();
        match result.as_ref().err().and_then(|refusals| refusals.iter().find(|refusal| refusal.is_denied())) {
            Some(denied) => Err(from_reply(status, &denied.what, &self.scope)),
            None => Ok(result),
        }
    }

    /// Reads the keys that begin with `prefix`. Also returns the index from Consul's reply. `what` is a query
    /// parameter: `recurse` returns keys and values, and `keys` returns only key names.
    async fn list<T: DeserializeOwned + Default>(&self, prefix: &str, what: &str) -> Result<(u64, T)> {
        let reply = self.get(&key_path(prefix), &format!("{what}&consistent")).await?;
        Ok((index(&reply), self.read_keys(&reply)?))
    }

    /// Reads all keys that begin with `prefix`. Also returns the index from Consul's reply. A blocking query with this
    /// index waits for the next change.
    pub(crate) async fn read_all(&self, prefix: &str) -> Result<(u64, Vec<KeyValue>)> {
        self.list(prefix, "recurse").await
    }

    /// Reads one key. Unlike a listing, which leaves such keys out, this fails if the token may not read the key.
    pub(crate) async fn read(&self, key: &str) -> Result<Option<KeyValue>> {
        let reply = self.get(&key_path(key), "consistent").await?;
        Ok(self.read_keys::<Vec<KeyValue>>(&reply)?.pop())
    }

    /// Writes a key if it was last modified at this index, and returns whether it was. Index zero means that the key
    /// must not exist.
    pub(crate) async fn swap(&self, key: &str, index: u64, value: &str) -> Result<bool> {
        read_json(&self.call(Method::PUT, &key_path(key), &format!("cas={index}"), value.into()).await?)
    }

    /// The names of all keys that begin with `prefix`.
    pub(crate) async fn names(&self, prefix: &str) -> Result<Vec<String>> {
        Ok(self.list(prefix, "keys").await?.1)
    }

    /// Waits until the key changes, or until `within` has elapsed. Ignores changes up to `index`. Returns the new index
    /// and the key. The key is `None` if it does not exist.
    pub(crate) async fn wait_for_key(
        &self,
        key: &str,
        index: u64,
        within: Duration,
    ) -> Result<(u64, Option<KeyValue>)> {
        let reply = self.blocking_query(&key_path(key), "", index, within).await?;
        let found = if reply.status == 404 { None } else { read_json::<Vec<KeyValue>>(&reply)?.pop() };
        Ok((self::index(&reply), found))
    }

    /// Waits until any key under `prefix` changes, or until `within` has elapsed. Ignores changes up to
    /// `index`.
    pub(crate) async fn wait_for_folder(&self, prefix: &str, index: u64, within: Duration) -> Result<()> {
        self.blocking_query(&key_path(prefix), "&keys", index, within).await.map(drop)
    }

    /// Sends a blocking query. Gives up when the client switches to another server.
    async fn blocking_query(&self, path: &str, query: &str, index: u64, within: Duration) -> Result<Reply> {
        let query = format!("index={index}&wait={}ms{query}", within.as_millis());
        // The server may extend the requested wait by up to one sixteenth.
        let answer_by = self.clock.now() + within + within / 8 + LATE;
        let mut current = self.current.subscribe();
        let server = *current.borrow_and_update();
        let count = self.servers.len();
        let reply = tokio::select! {
            reply = self.send_to(server, Method::GET, path, &query, Vec::new(), answer_by) => reply?,
            Ok(()) = async { current.wait_for(|current| current % count != server % count).await.map(drop) } => {
                return Err(Error::new(ErrorKind::Unavailable, "the client has switched to another server"));
            }
        };
        match reply.status.as_u16() {
            404 if reply.header("x-consul-index").is_none() => Err(not_from_consul()),
            200 | 404 => Ok(reply),
            status => Err(from_reply(status, &text(&reply), &self.scope)),
        }
    }
}

/// The maximum number of requests in flight, not counting blocking queries and session renewals. By default, a server
/// accepts 200 connections from one address.
const MOST_REQUESTS: usize = 32;
/// A request waits for this share of `op_timeout` before the client tries the other servers.
const PATIENCE_SHARE: u32 = 5;
/// How long the client waits for an overdue reply to a blocking query before giving up.
const LATE: Duration = Duration::from_secs(5);

impl Refusal {
    fn is_denied(&self) -> bool {
        self.what.contains("Permission denied") || self.what.contains("ACL not found")
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.client.current.send_if_modified(|current| {
                // Another request may have already switched to the next server.
                let is_current = *current == self.server;
                *current += usize::from(is_current);
                is_current
            });
        }
    }
}

fn key_path(key: &str) -> String {
    format!("/v1/kv/{}", utf8_percent_encode(key, ESCAPED))
}

fn index(reply: &Reply) -> u64 {
    reply.header("x-consul-index").and_then(|index| index.parse().ok()).unwrap_or_default()
}

fn text(reply: &Reply) -> String {
    String::from_utf8_lossy(&reply.body).into_owned()
}

fn read_json<T: DeserializeOwned>(reply: &Reply) -> Result<T> {
    serde_json::from_slice(&reply.body).map_err(unreadable)
}

fn unreadable(error: serde_json::Error) -> Error {
    let message = "the reply is not from a Consul server; check the host and the port in the URL";
    Error::new(ErrorKind::Unexpected, message).with_source(error).with_effect(Effect::Unknown)
}

impl fmt::Debug for ConsulClient {
    /// Does not show the ACL token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsulClient").field("servers", &self.servers).finish_non_exhaustive()
    }
}
