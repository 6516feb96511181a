//! [`Settings`]: the settings that a URL contains.

use crate::error::from_zk;
use crate::probe::{self, probe};
use crate::refusal;
use dlock_core::backend::{Host, locked};
use dlock_core::{Clock, Config, Error, Moment, Result, StoreUrl, Ttl};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use zookeeper_client::{Acls, Client, Connector, CreateMode, CreateOptions};

/// The default folder for locks.
const ROOT: &str = "/dlock";
pub(crate) const PORT: u16 = 2181;
/// The bounds for [`connection_timeout`]. With a short TTL, the timeout may still be below the lower bound.
const CONNECTION_TIMEOUT_RANGE: RangeInclusive<Duration> = Duration::from_millis(500)..=Duration::from_secs(10);
/// The driver doubles its pause after each round through its hosts, without a limit. It tries one host after 7, 13 and
/// 26 s, and so misses most restarts. With this many copies of the host, no pause of the first 23 s exceeds 2 s.
const COPIES_OF_ONLY_HOST: usize = 20;
/// A shorter session gains little from the copies, and has no time for their price: the more often the driver tries,
/// the more likely it meets the moment in which a starting server accepts a connection, and never answers.
const SHORTEST_TTL_WITH_COPIES: Duration = Duration::from_secs(20);
/// How often a client tries a server that seems to be at its `maxClientCnxns`.
pub(crate) const TRY_FOR_ROOM_EVERY: Duration = Duration::from_millis(100);

pub(crate) struct Settings {
    connector: Connector,
    servers: Vec<Host>,
    /// The servers, as the driver reads them.
    hosts: String,
    /// Whether the last attempt to connect has failed.
    has_failed: AtomicBool,
    /// When a silent server last delayed a new session.
    delayed_at: Mutex<Option<Moment>>,
    /// The path of the folder that contains all locks, without a trailing slash.
    pub(crate) root: String,
    pub(crate) op_timeout: Duration,
    acls: Acls<'static>,
    #[cfg(feature = "tls-no-provider")]
    certificates: Option<crate::tls::Certificates>,
}

impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Don't print the connector, because it contains the credentials.
        f.debug_struct("Settings").field("hosts", &self.hosts).field("root", &self.root).finish_non_exhaustive()
    }
}

impl Settings {
    /// Parses a translated URL, and reads the certificate files that it refers to.
    pub(crate) fn read(url: &StoreUrl) -> Result<Self> {
        if url.hosts().is_empty() {
            return Err(Error::invalid_config(
                "a ZooKeeper URL needs a host; write zk://host:2181 or zk://h1:2181,h2:2181/root-path",
            ));
        }
        let secure = url.scheme() == "zks";
        let protocol = if secure { "tcp+tls" } else { "tcp" };
        let hosts: Vec<_> = url
            .hosts()
            .iter()
            .map(|host| {
                let name = if host.name.contains(':') { format!("[{}]", host.name) } else { host.name.clone() };
                format!("{protocol}://{name}:{}", host.port.unwrap_or(PORT))
            })
            .collect();
        // Try each host only once, because dlock-core decides which calls to retry.
        let mut connector = Client::connector().with_fail_eagerly();
        let acls = match (url.username(), url.secret()?) {
            (None, None) => Acls::anyone_all(),
            (Some(user), Some(password)) => {
                connector = connector.with_auth("digest", format!("{user}:{}", password.read()?).as_bytes());
                Acls::creator_all()
            }
            _ => return Err(Error::invalid_config("a ZooKeeper URL needs both a user and a password, or neither")),
        };
        #[cfg(not(feature = "tls-no-provider"))]
        if secure {
            let message = "zks URLs need the cargo feature `tls` of dlock-zk; build with it";
            return Err(Error::new(dlock_core::ErrorKind::Unsupported, message));
        }
        #[cfg(feature = "tls-no-provider")]
        let certificates = secure.then(|| crate::tls::Certificates::read(url)).transpose()?;
        #[cfg(feature = "tls-no-provider")]
        if let Some(certificates) = &certificates {
            connector = certificates.add_to(connector);
        }
        let op_timeout = Config::op_timeout_of(url)?;
        Ok(Self {
            connector,
            servers: url.hosts().to_vec(),
            hosts: hosts.join(","),
            has_failed: AtomicBool::new(false),
            delayed_at: Mutex::default(),
            root: root(url.path())?,
            op_timeout,
            acls,
            #[cfg(feature = "tls-no-provider")]
            certificates,
        })
    }

    /// Reads the certificates again, so that the driver's next connection uses renewed ones.
    pub(crate) fn reload(&self) {
        #[cfg(feature = "tls-no-provider")]
        if let Some(certificates) = &self.certificates {
            certificates.reload();
        }
    }

    pub(crate) async fn connect(&self, timeout: Duration) -> Result<Client, zookeeper_client::Error> {
        if !self.hosts.contains(',') {
            return self.connect_to(&self.hosts, timeout).await;
        }
        tokio::select! {
            biased;
            connected = Box::pin(self.connect_to(&self.hosts, timeout)) => connected,
            Some(client) = Box::pin(self.connect_past_silent_servers(timeout)) => {
                *locked(&self.delayed_at) = Some(Clock::system().now());
                Ok(client)
            }
        }
    }

    /// Opens a client's first session. A server at its `maxClientCnxns` hangs up, but may have room before `last_try`,
    /// because other clients have two sessions for a moment when they start.
    pub(crate) async fn connect_first(&self, last_try: Moment) -> Result<Client, zookeeper_client::Error> {
        let clock = Clock::system();
        loop {
            // The server caps this TTL at its maximum session timeout.
            let connected = self.connect(Ttl::MAX_DURATION).await;
            let is_refused = matches!(connected, Err(zookeeper_client::Error::NoHosts));
            if !is_refused || clock.now() >= last_try || !probe::is_any_listening(&self.servers).await {
                return connected;
            }
            clock.sleep(TRY_FOR_ROOM_EVERY).await;
        }
    }

    /// Whether a silent server has delayed a new session within this time.
    pub(crate) fn was_delayed_within(&self, time: Duration) -> bool {
        locked(&self.delayed_at).is_some_and(|at| Clock::system().now() < at + time)
    }

    /// The driver tries the servers in a random order, and its patience with one of them fits only once into
    /// `op_timeout`. So if it is slow, the client also tries without the servers that are silent. Servers on slow disks
    /// answer the probe, and keep the driver's whole patience.
    ///
    /// The session never learns of the other servers, so it needs a majority. One of these then belongs to each later
    /// majority.
    async fn connect_past_silent_servers(&self, timeout: Duration) -> Option<Client> {
        loop {
            Clock::system().sleep((self.op_timeout / 10).min(probe::LIMIT)).await;
            let states = self.hosts.split(',').zip(probe(&self.servers).await);
            let answering: Vec<_> = states.filter(|(_, state)| state.is_some()).map(|(host, _)| host).collect();
            if answering.len() == self.servers.len() {
                return None;
            }
            if answering.len() > self.servers.len() / 2
                && let Ok(client) = self.connect_to(&answering.join(","), timeout).await
            {
                return Some(client);
            }
        }
    }

    /// Like [`connect`](Self::connect), for a session that must come back soon after a restart of its server.
    pub(crate) async fn connect_for_locks(&self, ttl: Duration) -> Result<Client, zookeeper_client::Error> {
        // With copies of several hosts, the driver could wait for the same hanging server many times in a row.
        if self.hosts.contains(',') || ttl < SHORTEST_TTL_WITH_COPIES {
            return self.connect(ttl).await;
        }
        // A server that still refuses would be asked once for each copy.
        if self.has_failed.load(Ordering::Relaxed) {
            self.connect(ttl).await?;
        }
        self.connect_to(&[self.hosts.as_str(); COPIES_OF_ONLY_HOST].join(","), ttl).await
    }

    /// Lets the next attempt begin like the first one, because the last failure was no outage.
    pub(crate) fn forget_failure(&self) {
        self.has_failed.store(false, Ordering::Relaxed);
    }

    async fn connect_to(&self, hosts: &str, timeout: Duration) -> Result<Client, zookeeper_client::Error> {
        self.reload();
        let connector = self.connector.clone().with_session_timeout(timeout);
        let silence = if self.hosts.contains(',') {
            patience_with_one_of_several(timeout, self.op_timeout)
        } else {
            patience_with_only_server(timeout, self.op_timeout)
        };
        let connector = connector.with_connection_timeout(silence);
        // The driver's timers keep their wakers until its thread next wakes up, which may take hours. A task's waker
        // would keep the descriptors of its runtime open meanwhile. The wakers of this set don't.
        let mut attempt = FuturesUnordered::from_iter([connector.connect(hosts)]);
        let client = attempt.select_next_some().await;
        self.has_failed.store(client.is_err(), Ordering::Relaxed);
        client
    }

    /// After a silence, the driver shuffles the hosts, and may wait for the same server again. The rest of this time is
    /// for its coarse timer, and for the new connection.
    pub(crate) fn time_to_change_servers(&self, ttl: Duration) -> Duration {
        if self.servers.len() > 1 { patience_with_one_of_several(ttl, self.op_timeout) / 2 * 5 } else { Duration::ZERO }
    }

    /// Converts the error of a failed attempt to connect.
    pub(crate) async fn explain(&self, error: zookeeper_client::Error) -> Error {
        let cause = if error == zookeeper_client::Error::NoHosts { self.ask_why().await } else { None };
        self.with_addresses(cause.unwrap_or_else(|| from_zk(error)))
    }

    /// Lets the message of an outage name all servers with their ports, because the driver has tried them all.
    pub(crate) fn with_addresses(&self, error: Error) -> Error {
        let address = |host: &Host| Host { port: Some(host.port.unwrap_or(PORT)), ..host.clone() }.to_string();
        error.with_address(self.servers.iter().map(address).collect::<Vec<_>>().join(","))
    }

    /// Asks the servers why the client has no connection.
    pub(crate) async fn ask_why(&self) -> Option<Error> {
        refusal::ask_why(&self.servers).await
    }

    pub(crate) fn options(&self, mode: CreateMode) -> CreateOptions<'static> {
        mode.with_acls(self.acls)
    }
}

/// How long the driver waits on a silent connection before it moves the session to a new one.
///
/// This time is shorter than `op_timeout`, so that the driver notices a dead connection before a call times out. It is
/// also much shorter than the TTL, so that the client can reconnect before its session expires.
fn connection_timeout(ttl: Duration, op_timeout: Duration) -> Duration {
    (op_timeout * 4 / 5).clamp(*CONNECTION_TIMEOUT_RANGE.start(), *CONNECTION_TIMEOUT_RANGE.end()).min(ttl * 2 / 5)
}

/// Without another server, a new connection does not help against slow replies. The driver sends its ping after three
/// eighths of this time, and the rest should be enough for a reply that takes most of `op_timeout` (rule K1).
fn patience_with_only_server(ttl: Duration, op_timeout: Duration) -> Duration {
    (op_timeout / 3 * 4).min(*CONNECTION_TIMEOUT_RANGE.end()).min(ttl / 20 * 9).max(connection_timeout(ttl, op_timeout))
}

/// A slow disk makes every server silent, also while it opens a session, so the client waits for most of `op_timeout`.
/// The rest lets a new client try a second server. [`Settings::time_to_change_servers`] must fit into half of the TTL.
fn patience_with_one_of_several(ttl: Duration, op_timeout: Duration) -> Duration {
    (op_timeout * 2 / 3).min(ttl / 5).max(*CONNECTION_TIMEOUT_RANGE.start()).min(connection_timeout(ttl, op_timeout))
}

fn root(path: &str) -> Result<String> {
    let path = path.strip_suffix('/').unwrap_or(path);
    if path.is_empty() {
        return Ok(ROOT.to_owned());
    }
    let good = |segment: &str| !matches!(segment, "" | "." | "..") && !segment.contains(char::is_control);
    if !path.split('/').skip(1).all(good) || path == "/zookeeper" || path.starts_with("/zookeeper/") {
        return Err(Error::invalid_config(
            "the root path in the ZooKeeper URL is invalid or reserved; use a path such as /apps/locks",
        ));
    }
    Ok(path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::ErrorKind;

    fn settings(url: &str) -> Result<Settings> {
        Settings::read(&crate::driver().translate(&url.parse()?)?)
    }

    #[test]
    fn hosts_and_folder_are_read() {
        for (url, hosts, root) in [
            ("zk://h1,h2:2182", "tcp://h1:2181,tcp://h2:2182", "/dlock"),
            ("zk://h1/", "tcp://h1:2181", "/dlock"),
            ("zk://[::1]/a/b", "tcp://[::1]:2181", "/a/b"),
            ("zk://u:p@h1/a/", "tcp://h1:2181", "/a"),
        ] {
            let settings = settings(url).unwrap();
            assert_eq!((settings.hosts.as_str(), settings.root.as_str()), (hosts, root), "{url}");
        }
    }

    #[test]
    fn silent_connection_is_replaced_before_calls_time_out_and_sessions_end() {
        let millis = Duration::from_millis;
        for (ttl, op_timeout, expected) in
            [(30_000, 5_000, 4_000), (2_000, 5_000, 800), (60_000, 60_000, 10_000), (30_000, 100, 500)]
        {
            assert_eq!(
                connection_timeout(millis(ttl), millis(op_timeout)),
                millis(expected),
                "{ttl} and {op_timeout} ms"
            );
        }
    }

    #[test]
    fn one_of_several_servers_gets_most_of_op_timeout_unless_the_ttl_is_short() {
        let millis = Duration::from_millis;
        for (ttl, op_timeout, expected) in
            [(30_000, 5_000, 3_333), (10_000, 5_000, 2_000), (30_000, 15_000, 6_000), (2_000, 5_000, 500)]
        {
            let patience = patience_with_one_of_several(millis(ttl), millis(op_timeout));
            assert_eq!(patience.as_millis(), expected, "{ttl} and {op_timeout} ms");
        }
    }

    #[test]
    fn wrong_url_is_refused_without_showing_the_password() {
        for url in [
            "zk:/a",
            "zk://u@h",
            "zk://:hunter2@h",
            "zk://h/a//b",
            "zk://h/./a",
            "zk://h/zookeeper",
            "zk://u:hunter2@h/?ca=x",
        ] {
            let error = settings(url).expect_err(url);
            assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{url}");
            assert!(!format!("{error} {error:?}").contains("hunter2"));
        }
        let settings = settings("zk://u:hunter2@h").unwrap();
        assert!(!format!("{settings:?}").contains("hunter2"));
    }
}
