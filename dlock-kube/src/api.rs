//! [`Api`]: reads and writes the Leases in a namespace.

use crate::cluster::Cluster;
use crate::error::{lacks_only_a_role, refusal, unexpected_reply};
use crate::login::Login;
use dlock_core::__private::retry_after;
use dlock_core::backend::input::TlsOptions;
use dlock_core::backend::locked;
use dlock_core::{Clock, Error, ErrorKind, Moment, Result};
use dlock_http::http::header::{AUTHORIZATION, CONTENT_TYPE, USER_AGENT};
use dlock_http::http::{Method, Request, StatusCode};
use dlock_http::{Bytes, HttpClient, Reply};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct Api {
    pub(crate) cluster: Cluster,
    connections: Mutex<Option<Connections>>,
    pub(crate) clock: Clock,
    /// The URL of the `coordination.k8s.io/v1` API, which serves the Leases.
    address: String,
    namespace: String,
    /// Maps the name of each recently written Lease to the time of the last successful write.
    last_writes: Mutex<HashMap<String, Moment>>,
}

/// The connections that were opened with one client certificate.
#[derive(Debug)]
struct Connections {
    identity: Option<Arc<TlsOptions>>,
    http: Arc<HttpClient>,
}

const PAGE: usize = 500;
/// The `User-Agent` header, which the API server writes to its logs.
const CLIENT: &str = concat!("dlock/", env!("CARGO_PKG_VERSION"));
/// How long "access denied" errors for a Lease count as temporary after a successful write to it. After a
/// restart, an API server with many roles needs a few minutes to load them.
const ACCESS_EXPECTED: Duration = Duration::from_secs(300);
/// How long a watch waits for credentials if the client has none.
const WATCH_TOKEN_TIMEOUT: Duration = Duration::from_secs(4);

impl Api {
    /// Uses the Leases in `namespace`, or in `cluster.namespace` if `namespace` is `None`.
    pub(crate) fn new(cluster: Cluster, namespace: Option<String>) -> Self {
        Self {
            connections: Mutex::default(),
            clock: Clock::system(),
            address: format!("{}/apis/coordination.k8s.io/v1", cluster.address),
            namespace: namespace.unwrap_or_else(|| cluster.namespace.clone()),
            last_writes: Mutex::default(),
            cluster,
        }
    }

    /// Checks that the API server supports Leases and accepts the credentials. Does not check the client's permissions.
    pub(crate) async fn check(&self, answer_by: Moment) -> Result<()> {
        let reply = self.send(Method::GET, &self.address, None, answer_by).await?;
        // Some clusters take the role `system:discovery` away from their users.
        if lacks_only_a_role(&reply) { Ok(()) } else { self.read::<Value>("", &reply).map(drop) }
    }

    /// Sends a request about one Lease. Throttled requests are retried until `answer_by`.
    ///
    /// # Cancel safety
    /// If the future is dropped or fails, the server may still carry out the request.
    pub(crate) async fn lease(
        &self,
        method: Method,
        name: &str,
        lease: Option<&Value>,
        answer_by: Moment,
    ) -> Result<Reply> {
        let mut address = self.leases();
        // A `POST` request contains the name of the new Lease only in its body.
        if method != Method::POST {
            address = format!("{address}/{name}");
        }
        let is_write = method == Method::PUT || method == Method::POST;
        let reply = self.send(method, &address, lease, answer_by).await?;
        if is_write && reply.status.is_success() {
            let now = self.clock.now();
            let mut last_writes = locked(&self.last_writes);
            last_writes.retain(|_, last| now.since(*last) < ACCESS_EXPECTED);
            last_writes.insert(name.to_owned(), now);
        }
        Ok(reply)
    }

    /// Requests one page of the Leases that match the label `selector`. `page` is empty for the first one.
    pub(crate) async fn list(&self, selector: &str, page: &str, answer_by: Moment) -> Result<Reply> {
        let [selector, page] = [selector, page].map(|text| utf8_percent_encode(text, NON_ALPHANUMERIC));
        let address = format!("{}?limit={PAGE}&labelSelector={selector}&continue={page}", self.leases());
        self.send(Method::GET, &address, None, answer_by).await
    }

    /// Waits for a version of the Lease `name` that is newer than `since` and matches the label `selector`. Returns
    /// `false` if the server refuses the watch, or if the watch ends before such a change occurs. Fails if the
    /// server does not confirm the watch within `limit`.
    pub(crate) async fn watch(&self, name: &str, selector: &str, since: &str, limit: Duration) -> Result<bool> {
        let selector = utf8_percent_encode(selector, NON_ALPHANUMERIC);
        let query = format!("fieldSelector=metadata.name%3D{name}&labelSelector={selector}&resourceVersion={since}");
        let address = format!("{}?watch=true&{query}", self.leases());
        let token_by = self.clock.now() + WATCH_TOKEN_TIMEOUT;
        let login = self.cluster.credentials.get(&self.clock, token_by).await?;
        let request = self.request(&Method::GET, &address, None, &login)?;
        let mut has_changed = false;
        let is_last = |event: &[u8]| {
            // The first event ends the watch. All events except `ERROR` report a change. If the server refuses the
            // watch, the reply is an object without a `type`.
            let event = serde_json::from_slice::<Value>(event).unwrap_or_default();
            has_changed = event["type"].as_str().is_some_and(|kind| kind != "ERROR");
            true
        };
        self.http(&login)?.read_lines(request, limit, is_last).await?;
        Ok(has_changed)
    }

    /// Reads the body of a reply. Fails if the reply has an error status. `name` identifies the requested Lease. It is
    /// empty if the request was not for a single Lease.
    pub(crate) fn read<T: DeserializeOwned>(&self, name: &str, reply: &Reply) -> Result<T> {
        if !reply.status.is_success() {
            let last_write = locked(&self.last_writes).get(name).copied();
            let had_access = last_write.is_some_and(|last| self.clock.now().since(last) < ACCESS_EXPECTED);
            return Err(refusal(reply, &self.namespace, had_access));
        }
        serde_json::from_slice(&reply.body).map_err(unexpected_reply)
    }

    fn leases(&self) -> String {
        format!("{}/namespaces/{}/leases", self.address, self.namespace)
    }

    /// Sends a request again while the server throttles it.
    async fn send(&self, method: Method, address: &str, body: Option<&Value>, answer_by: Moment) -> Result<Reply> {
        let advice = |reply: &Result<Reply>| {
            let reply = reply.as_ref().ok()?;
            // The header contains the number of seconds after which the client may try again.
            let advised = reply.header("retry-after").and_then(|seconds| seconds.parse().ok()).map(Duration::from_secs);
            match reply.status {
                StatusCode::TOO_MANY_REQUESTS => Some(advised.unwrap_or_default()),
                // After another error, the server may have carried out a write.
                status if status.is_server_error() && method == Method::GET => advised,
                _ => None,
            }
        };
        retry_after(&self.clock, answer_by, advice, || self.send_with_login(&method, address, body, answer_by)).await
    }

    /// If the server rejects the credentials, tries once more with the latest ones.
    async fn send_with_login(
        &self,
        method: &Method,
        address: &str,
        body: Option<&Value>,
        answer_by: Moment,
    ) -> Result<Reply> {
        let mut is_repeated = false;
        loop {
            let login = self.cluster.credentials.get(&self.clock, answer_by).await?;
            let http = self.http(&login)?;
            let reply = http.send(self.request(method, address, body, &login)?, answer_by).await?;
            if reply.status != StatusCode::UNAUTHORIZED || std::mem::replace(&mut is_repeated, true) {
                return Ok(reply);
            }
            self.cluster.credentials.remove(&login);
            // A connection keeps the certificate with which it was opened.
            http.reconnect();
        }
    }

    /// The client whose connections present the certificate of this login.
    fn http(&self, login: &Login) -> Result<Arc<HttpClient>> {
        let mut connections = locked(&self.connections);
        let is_same =
            |open: &&Connections| open.identity.as_ref().map(Arc::as_ptr) == login.identity.as_ref().map(Arc::as_ptr);
        if let Some(open) = connections.as_ref().filter(is_same) {
            return Ok(open.http.clone());
        }
        let http = Arc::new(self.cluster.client(login.identity.as_deref())?);
        *connections = Some(Connections { identity: login.identity.clone(), http: http.clone() });
        Ok(http)
    }

    fn request(&self, method: &Method, address: &str, body: Option<&Value>, login: &Login) -> Result<Request<Bytes>> {
        let mut request = Request::builder()
            .method(method)
            .uri(address)
            .header(USER_AGENT, CLIENT)
            .header(CONTENT_TYPE, "application/json")
            .body(body.map(Value::to_string).unwrap_or_default().into())
            .map_err(|error| {
                Error::new(ErrorKind::InvalidConfig, "the address of the API server is not valid").with_source(error)
            })?;
        request.headers_mut().extend(self.cluster.impersonation.clone());
        request.headers_mut().extend(login.header.clone().map(|header| (AUTHORIZATION, header)));
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::Credentials;
    use crate::renewal::tests::plugin;
    use dlock_fixtures::HttpProxy;
    use serde_json::json;
    use std::net::TcpListener;

    /// A client, and a proxy that answers all of its requests.
    struct Client {
        api: Api,
        proxy: HttpProxy,
        /// The proxy opens connections to this server, but answers all requests itself.
        _server: TcpListener,
    }

    /// `status` returns the HTTP status of the reply to a request.
    fn client(credentials: Credentials, status: impl Fn(&str) -> u16 + Send + 'static) -> Client {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = HttpProxy::start(server.local_addr().unwrap().port());
        proxy.refuse(move |request| Some((status(request), "{}".to_owned())));
        let address = format!("http://{}", proxy.address());
        Client { api: Api::new(Cluster::new(address, None, credentials), None), proxy, _server: server }
    }

    fn soon(api: &Api) -> Moment {
        api.clock.now() + Duration::from_secs(20)
    }

    #[tokio::test]
    async fn rejected_token_of_a_plugin_is_replaced_once() {
        let folder = tempfile::tempdir().unwrap();
        let accepts_second = |request: &str| if request.contains("secret2") { 200 } else { 401 };
        let Client { api, proxy, _server } = client(plugin(&folder.path().join("log")), accepts_second);
        api.check(soon(&api)).await.unwrap();
        assert_eq!(proxy.take_log().len(), 2);
        api.check(soon(&api)).await.unwrap();
        assert_eq!(proxy.take_log().len(), 1, "the client keeps the new token");

        proxy.refuse(|_| Some((401, "{}".to_owned())));
        assert_eq!(api.check(soon(&api)).await.unwrap_err().kind(), ErrorKind::Unauthorized);
        assert_eq!(proxy.take_log().len(), 2);
    }

    #[tokio::test]
    async fn access_denied_soon_after_a_write_to_the_same_lease_is_temporary() {
        let allows_writes = |request: &str| if request.starts_with("GET") { 403 } else { 200 };
        let Client { api, _server, .. } = client(Credentials::NoToken, allows_writes);
        let read = async |name: &str| {
            let reply = api.lease(Method::GET, name, None, soon(&api)).await.unwrap();
            api.read::<Value>(name, &reply).unwrap_err().kind()
        };
        for (method, name) in [(Method::POST, "new"), (Method::PUT, "old")] {
            assert_eq!(read(name).await, ErrorKind::Unauthorized);
            api.lease(method, name, Some(&json!({})), soon(&api)).await.unwrap();
            assert_eq!(read(name).await, ErrorKind::Unavailable);
        }
    }

    #[tokio::test]
    async fn watch_uses_the_old_token_while_a_slow_plugin_runs() {
        let folder = tempfile::tempdir().unwrap();
        let (sender, has_first_token) = std::sync::mpsc::channel();
        let status = move |request: &str| {
            sender.send(request.contains("secret1")).unwrap();
            200
        };
        let Client { mut api, _server, .. } = client(plugin(&folder.path().join("log")), status);
        api.clock = Clock::manual();
        api.watch("k", "", "", Duration::from_secs(20)).await.unwrap();
        // The client replaces the token before it expires.
        api.clock.advance(Duration::from_secs(400));
        api.watch("k", "", "", Duration::from_secs(20)).await.unwrap();
        assert_eq!(has_first_token.try_iter().collect::<Vec<_>>(), [true, true]);
    }
}
