//! [`Settings`]: the settings that a URL contains.

use crate::connection::Members;
use crate::login::Login;
use dlock_core::backend::session::EntryNames;
use dlock_core::{Config, Error, Result, StoreUrl};
use etcd_client::ConnectOptions;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct Settings {
    pub(crate) members: Arc<Members>,
    pub(crate) names: EntryNames,
    pub(crate) op_timeout: Duration,
}

pub(crate) const PORT: u16 = 2379;
const PREFIX: &str = "dlock/";
/// How long a connection may be silent before the client pings the server. By default, a server accepts at most one
/// ping per 5 s.
const PING: Duration = Duration::from_secs(10);
/// How long the client waits for the reply to a ping before it replaces the connection.
const PONG: Duration = Duration::from_secs(5);

impl Settings {
    /// Parses a translated URL, and reads the certificate files that it refers to.
    pub(crate) fn read(url: &StoreUrl) -> Result<Self> {
        let tls = url.scheme() == "etcds";
        if url.hosts().is_empty() {
            return Err(Error::invalid_config(
                "an etcd URL needs a host; write etcd://host:2379 or etcd://h1:2379,h2:2379/root-path",
            ));
        }
        let endpoint = |host: &dlock_core::backend::Host| {
            let host = dlock_core::backend::Host { port: Some(host.port.unwrap_or(PORT)), ..host.clone() };
            format!("{}://{host}", if tls { "https" } else { "http" })
        };
        let prefix = url.path().strip_prefix('/').unwrap_or_default().trim_end_matches('/');
        if prefix.contains(char::is_control) {
            return Err(Error::invalid_config("the root path in the etcd URL contains a control character; remove it"));
        }
        let op_timeout = Config::op_timeout_of(url)?;
        let options = ConnectOptions::new()
            .with_connect_timeout(op_timeout)
            .with_tcp_keepalive(PING)
            .with_keep_alive(PING, PONG)
            // With this option, a server that is cut off from its cluster replies with an error.
            .with_require_leader(true);
        let names = EntryNames::new(if prefix.is_empty() { PREFIX.to_owned() } else { format!("{prefix}/") });
        let members = Members {
            endpoints: url.hosts().iter().map(endpoint).collect(),
            options,
            login: Arc::new(Login::of(url)?),
            // A user who is limited to some of the locks may read this key too.
            probe_key: names.mark("connect"),
        };
        Ok(Self { members: Arc::new(members), names, op_timeout })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::{ErrorKind, LockKey};

    fn read(url: &str) -> Result<Settings> {
        Settings::read(&crate::driver().translate(&url.parse().unwrap())?)
    }

    #[test]
    fn hosts_and_prefix_are_read() {
        let settings = read("etcd://h1,h2:2380,[::1]/a/b/?op_timeout=2s").unwrap();
        assert_eq!(settings.members.endpoints, ["http://h1:2379", "http://h2:2380", "http://[::1]:2379"]);
        assert_eq!(settings.op_timeout, Duration::from_secs(2));
        let key = LockKey::new("c/d").unwrap();
        for (url, folder) in [
            ("etcd://h/a/b/", "a/b/c%2Fd/"),
            ("etcd://h", "dlock/c%2Fd/"),
            ("etcd://h/", "dlock/c%2Fd/"),
            ("etcd://h//locks", "/locks/c%2Fd/"),
        ] {
            assert_eq!(read(url).unwrap().names.folder(&key), folder, "{url}");
        }
    }

    #[test]
    fn wrong_url_is_refused_without_showing_the_password() {
        for url in [
            "etcd:",
            "etcd:///a",
            "etcd://user@h",
            "etcd://:hunter2@h",
            "etcd://h?ca=/x",
            "etcds://h?cert=/only/a/certificate",
            "etcds://h?ca=/no/such/file",
            "etcd://h?op_timeout=x",
        ] {
            let error = read(url).err().unwrap_or_else(|| panic!("{url} was taken"));
            assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{url}");
            assert!(!format!("{error:?}").contains("hunter2"));
        }
    }
}
