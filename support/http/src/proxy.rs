//! [`Proxy`]: which requests go through which proxy.

use dlock_core::{Error, Result};
use http::Uri;
use hyper_util::client::proxy::matcher::{Builder, Intercept, Matcher};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

/// Which requests go through which proxy. By default, all requests go directly to the server.
///
/// A proxy's URL begins with `http://`, `https://`, `socks5://` or `socks5h://`, and may contain a user and a password.
#[derive(Clone, Default)]
pub struct Proxy {
    matcher: Option<Arc<Matcher>>,
    skips_loopback: bool,
    /// The entries of `NO_PROXY` that apply to only one port.
    skipped_ports: Vec<(u16, Arc<Matcher>)>,
}

impl Proxy {
    /// Follows `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`, in upper or lower case, like the Rust libraries
    /// of AWS, Google Cloud and Azure.
    pub fn from_env() -> Self {
        Self { matcher: Some(Arc::new(Matcher::from_env())), ..Self::default() }
    }

    /// Follows `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, except for servers on this machine, like `kubectl` and other
    /// Go programs.
    pub fn from_env_except_loopback() -> Self {
        let variable = |name: &str| {
            let mut values = [name.to_owned(), name.to_lowercase()].into_iter().flat_map(std::env::var);
            values.find(|value| !value.is_empty()).unwrap_or_default()
        };
        Self::like_go(&variable("HTTPS_PROXY"), &variable("HTTP_PROXY"), &variable("NO_PROXY"))
    }

    /// In `NO_PROXY`, Go also accepts `*.domain`, a port, and `*` for addresses.
    fn like_go(https: &str, http: &str, no_proxy: &str) -> Self {
        let matcher = |skipped: &str| Arc::new(build(Matcher::builder().https(https).http(http).no(skipped)));
        let mut hosts = Vec::new();
        let mut skipped_ports = Vec::new();
        for entry in no_proxy.split(',').map(str::trim) {
            let Some(entry) = Some(entry.trim_start_matches('*')).filter(|_| entry != "*") else {
                return Self::default();
            };
            let with_port = entry.rsplit_once(':').filter(|_| address_of(entry).is_none());
            match with_port.and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?))) {
                Some((host, port)) => skipped_ports.push((port, matcher(host))),
                None => hosts.push(entry),
            }
        }
        Self { matcher: Some(matcher(&hosts.join(","))), skips_loopback: true, skipped_ports }
    }

    /// Sends all requests through the proxy at `url`. `what` names the setting in the error, such as "the kubeconfig's
    /// proxy-url".
    ///
    /// # Errors
    /// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if `url` is not the URL of a proxy.
    pub fn from_url(what: &str, url: &str) -> Result<Self> {
        let matcher = build(Matcher::builder().all(url.trim()));
        let proxy = matcher.intercept(&Uri::from_static("https://server.invalid"));
        if !proxy.is_some_and(|proxy| matches!(proxy.uri().scheme_str(), Some("http" | "https" | "socks5" | "socks5h")))
        {
            // The URL may contain a password.
            return Err(Error::invalid_config(format!(
                "{what} is not the URL of a proxy; write http://host:port, https://host:port or socks5://host:port"
            )));
        }
        Ok(Self { matcher: Some(Arc::new(matcher)), ..Self::default() })
    }

    pub(crate) fn of(&self, server: &Uri) -> Option<Intercept> {
        let matcher = self.matcher.as_ref()?;
        let port = server.port_u16().unwrap_or(if server.scheme_str() == Some("https") { 443 } else { 80 });
        let is_skipped =
            self.skipped_ports.iter().any(|(skipped, hosts)| *skipped == port && hosts.intercept(server).is_none());
        if is_skipped || (self.skips_loopback && is_loopback(server.host()?)) {
            None
        } else {
            matcher.intercept(server)
        }
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy").finish_non_exhaustive()
    }
}

#[allow(deprecated, reason = "its new name `build_lossy` needs hyper-util 0.1.23, and we support older versions")]
fn build(matcher: Builder) -> Matcher {
    matcher.build()
}

fn address_of(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || address_of(host).is_some_and(|address| address.is_loopback())
}

/// Whether `uri` is on this machine or at a cloud's metadata address. A request for credentials to such a server must
/// not go through a proxy, which would see the credentials, or get those of its own machine.
pub fn is_local_identity_service(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default();
    let is_metadata_address = match address_of(host) {
        Some(IpAddr::V4(address)) => address.is_link_local(),
        Some(IpAddr::V6(address)) => matches!(address.segments(), [0xfd00, 0xec2, ..]),
        None => host.trim_end_matches('.') == "metadata.google.internal",
    };
    uri.scheme_str() == Some("http") && (is_metadata_address || is_loopback(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_proxy_url_is_refused_without_its_password() {
        for url in ["", "ftp://me:hunter2@proxy", "socks4://me:hunter2@proxy", "http://me:hunter2@pro xy"] {
            let error = Proxy::from_url("the setting", url).unwrap_err().chain();
            assert!(error.contains("the setting") && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn only_loopback_servers_are_skipped() {
        let proxy = Proxy { skips_loopback: true, ..Proxy::from_url("", " proxy:3128\n").unwrap() };
        for (server, is_proxied) in
            [("https://localhost", false), ("https://127.0.0.2", false), ("http://[::1]", false), ("https://api", true)]
        {
            assert_eq!(proxy.of(&server.parse().unwrap()).is_some(), is_proxied, "{server}");
        }
    }

    #[test]
    fn exceptions_are_read_as_in_go() {
        for (no_proxy, server, is_proxied) in [
            ("*.corp.example", "https://api.corp.example", false),
            ("a, api.corp:6443", "https://api.corp:6443", false),
            ("api.corp:6443", "https://api.corp", true),
            ("10.0.0.1:443", "https://10.0.0.1", false),
            ("10.0.0.0/8,fd00::1", "https://[fd00::1]", false),
            ("*", "https://10.0.0.1", false),
            ("", "https://10.0.0.1", true),
        ] {
            let proxy = Proxy::like_go("proxy:3128", "", no_proxy);
            assert_eq!(proxy.of(&server.parse().unwrap()).is_some(), is_proxied, "{no_proxy} {server}");
        }
    }

    #[test]
    fn local_identity_services_are_recognised() {
        for (uri, is_local) in [
            ("http://169.254.170.2/v2", true),
            ("http://[fd00:ec2::23]/v1", true),
            ("http://metadata.google.internal/", true),
            ("http://localhost:2773/", true),
            ("http://sts.corp.example/", false),
            ("https://sts.amazonaws.com/", false),
        ] {
            assert_eq!(is_local_identity_service(&uri.parse().unwrap()), is_local, "{uri}");
        }
    }
}
