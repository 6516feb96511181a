//! [`Settings`]: the settings in a URL.

use crate::variables::Variables;
use dlock_core::backend::input::{Secret, TlsOptions};
use dlock_core::backend::session::EntryNames;
use dlock_core::{Config, Error, Result, StoreUrl, Ttl};
use dlock_http::http::HeaderValue;
use std::fmt;
use std::time::Duration;

pub(crate) struct Settings {
    /// The addresses of the hosts, such as `http://10.0.0.1:8500`.
    pub(crate) servers: Vec<String>,
    pub(crate) op_timeout: Duration,
    pub(crate) tls: Option<TlsOptions>,
    pub(crate) token: Option<HeaderValue>,
    /// Where a token that can change comes from.
    pub(crate) token_file: Option<Secret>,
    /// The `Authorization` header for a proxy in front of Consul.
    pub(crate) basic_auth: Option<HeaderValue>,
    pub(crate) datacenter: Option<String>,
    pub(crate) namespace: Option<String>,
    pub(crate) partition: Option<String>,
    /// One warning for each variable that is set, but has no effect.
    pub(crate) ignored: Vec<String>,
    pub(crate) names: EntryNames,
    /// The servers refuse sessions with a shorter TTL.
    pub(crate) shortest_ttl: Duration,
    /// Whether a lock holder must also hold the `.lock` key used by `consul lock`.
    pub(crate) uses_consul_lock: bool,
}

const PREFIX: &str = "dlock/";
/// The servers' default for `session_ttl_min`.
pub(crate) const SHORTEST_TTL: Duration = Duration::from_secs(10);

impl Settings {
    /// Parses a translated URL, and reads the files that it refers to. The variables of HashiCorp's own tools supply
    /// what the URL lacks.
    pub(crate) fn read(url: &StoreUrl) -> Result<Self> {
        Self::read_with(url, |name| std::env::var(name).ok())
    }

    fn read_with(url: &StoreUrl, variable: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let variables = Variables(variable);
        if url.username().is_some() {
            return Err(Error::invalid_config(
                "Consul has no users; write the ACL token as the password, as in consul://:TOKEN@host:8500",
            ));
        }
        let servers = variables.servers(url)?;
        let uses_tls = servers.iter().any(|server| server.starts_with("https:"));
        let secret = url.secret()?.map_or_else(|| variables.token(), |secret| Ok(Some(secret)))?;
        let token = secret.as_ref().map(Secret::read).transpose()?.filter(|token| !token.is_empty());
        let shortest_ttl = url.duration("session_ttl_min")?.unwrap_or(SHORTEST_TTL);
        if !(Duration::from_secs(1)..=Ttl::MAX_DURATION).contains(&shortest_ttl) {
            return Err(Error::invalid_config(
                "the parameter session_ttl_min of the Consul URL must be from 1s to 24h",
            ));
        }
        let mut ignored = Vec::new();
        let mut place = |parameter, variable| match (url.param(parameter), variables.get(variable)) {
            (Some(name), _) => Some(name.to_owned()).filter(|name| !name.is_empty()),
            (None, name) if url.hosts().is_empty() => name,
            (None, name) => {
                // All clients with this URL must use the same locks, whatever their environment.
                ignored.extend(name.map(|_| {
                    format!(
                        "{variable} is ignored, because the URL has a host; add {parameter}= to the URL of every \
                         client"
                    )
                }));
                None
            }
        };
        Ok(Self {
            servers,
            op_timeout: Config::op_timeout_of(url)?,
            tls: uses_tls.then(|| variables.tls(url)).transpose()?,
            token: token.map(read_token).transpose()?,
            token_file: secret.filter(Secret::can_change),
            basic_auth: variables.basic_auth(),
            datacenter: url.param("dc").map(str::to_owned),
            namespace: place("ns", "CONSUL_NAMESPACE"),
            partition: place("partition", "CONSUL_PARTITION"),
            ignored: ignored.into_iter().chain(variables.unverified().filter(|_| uses_tls)).collect(),
            // Some versions of Consul refuse keys that contain percent signs.
            names: EntryNames::without_percent_signs(read_prefix(url.path())?),
            shortest_ttl,
            uses_consul_lock: url.flag("consul_lock")?,
        })
    }
}

fn read_prefix(path: &str) -> Result<String> {
    let prefix = path.trim_matches('/');
    // Consul's HTTP server removes empty segments, `.` and `..` from a path.
    let is_plain = |part: &str| !["", ".", ".."].contains(&part) && !part.contains(char::is_control);
    match prefix {
        "" => Ok(PREFIX.to_owned()),
        _ if prefix.split('/').all(is_plain) => Ok(format!("{prefix}/")),
        _ => Err(Error::invalid_config(
            "the key prefix in the Consul URL can't contain `//`, control characters, or a dot as a part",
        )),
    }
}

pub(crate) fn read_token(token: String) -> Result<HeaderValue> {
    let mut token = HeaderValue::try_from(token).map_err(|_| {
        Error::invalid_config(
            "the ACL token in the URL or in CONSUL_HTTP_TOKEN contains a control character, such as a line break",
        )
    })?;
    // `Debug` does not show the value of a sensitive header.
    token.set_sensitive(true);
    Ok(token)
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").field("servers", &self.servers).field("names", &self.names).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::{ErrorKind, LockKey};

    fn read(url: &str) -> Result<Settings> {
        Settings::read_with(&crate::driver().translate(&url.parse().unwrap())?, |_| None)
    }

    #[test]
    fn hosts_and_prefix_are_read() {
        let settings = read("consul://h1,h2:18500,[::1]/a/b/?dc=east&session_ttl_min=2s").unwrap();
        assert_eq!(settings.servers, ["http://h1:8500", "http://h2:18500", "http://[::1]:8500"]);
        assert_eq!((settings.datacenter.as_deref(), settings.shortest_ttl), (Some("east"), Duration::from_secs(2)));
        assert_eq!(read("consuls://h").unwrap().servers, ["https://h:8501"]);
        let key = LockKey::new("c/d").unwrap();
        for (url, folder) in
            [("consul://h/a/b/", "a/b/c=2fd/"), ("consul://h", "dlock/c=2fd/"), ("consul://h/", "dlock/c=2fd/")]
        {
            assert_eq!(read(url).unwrap().names.folder(&key), folder, "{url}");
        }
    }

    #[test]
    fn token_in_the_url_replaces_that_in_the_environment_and_is_never_shown() {
        for (url, token) in
            [("consul://:hunter2@h", "hunter2"), ("consul://h?token=hunter2", "hunter2"), ("consul://h", "hunter3")]
        {
            let settings = Settings::read_with(&crate::driver().translate(&url.parse().unwrap()).unwrap(), |name| {
                (name == "CONSUL_HTTP_TOKEN").then(|| "hunter3\n".to_owned())
            })
            .unwrap();
            assert_eq!(settings.token.as_ref().unwrap(), token);
            assert!(!format!("{settings:?} {:?}", settings.token).contains("hunter"));
        }
        assert!(read("consul://h").unwrap().token.is_none());
    }

    fn read_in(url: &str, variables: &[(&str, &str)]) -> Result<Settings> {
        let variable = |name: &str| Some(variables.iter().find(|(known, _)| *known == name)?.1.to_owned());
        Settings::read_with(&crate::driver().translate(&url.parse().unwrap())?, variable)
    }

    #[test]
    fn url_without_a_host_takes_the_address_from_the_environment() {
        for (url, address, ssl, expected) in [
            ("consul://", "h:18500", "", "http://h:18500"),
            ("consul:///locks", "h:8501", "TRUE", "https://h:8501"),
            ("consul:", " https://h/consul/\n", "false", "https://h/consul"),
            ("consul://", "http://[::1]:8500", "1", "https://[::1]:8500"),
            ("consuls://", "h:8501", "", "https://h:8501"),
            ("consul://other", "h:18500", "", "http://other:8500"),
        ] {
            let settings = read_in(url, &[("CONSUL_HTTP_ADDR", address), ("CONSUL_HTTP_SSL", ssl)]).unwrap();
            assert_eq!(
                (settings.tls.is_some(), settings.servers),
                (expected.starts_with("https"), vec![expected.to_owned()])
            );
        }
        for address in ["unix:///run/consul.sock", "ftp://h", "http://me:hunter2@h", "a b", "http://h?x", "http://"] {
            let error = read_in("consul://", &[("CONSUL_HTTP_ADDR", address)]).unwrap_err();
            assert!(error.to_string().contains("CONSUL_HTTP_ADDR") && !error.chain().contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn variables_never_move_the_locks_of_a_url_with_a_host() {
        let variables = [("CONSUL_HTTP_ADDR", "h:8500"), ("CONSUL_NAMESPACE", "shop"), ("CONSUL_PARTITION", "eu")];
        let settings = read_in("consul://", &variables).unwrap();
        assert_eq!((settings.namespace.as_deref(), settings.partition.as_deref()), (Some("shop"), Some("eu")));
        assert!(settings.ignored.is_empty());
        let settings = read_in("consul://h", &variables).unwrap();
        assert_eq!((settings.namespace, settings.partition), (None, None));
        assert!(settings.ignored[0].contains("add ns=") && settings.ignored[1].contains("add partition="));
    }

    #[test]
    fn token_file_of_the_environment_takes_precedence_unless_it_is_unusable() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let variables = [("CONSUL_HTTP_TOKEN", "variable"), ("CONSUL_HTTP_TOKEN_FILE", file.path().to_str().unwrap())];
        assert_eq!(read_in("consul://h", &variables).unwrap().token.unwrap(), "variable");
        assert!(read_in("consul://h", &variables[1..]).unwrap_err().to_string().contains("CONSUL_HTTP_TOKEN_FILE"));
        std::fs::write(file.path(), "file\n").unwrap();
        assert_eq!(read_in("consul://h", &variables).unwrap().token.unwrap(), "file");
    }

    #[test]
    fn authorities_are_read_from_a_folder() {
        let folder = tempfile::tempdir().unwrap();
        let variables = [("CONSUL_CAPATH", folder.path().to_str().unwrap())];
        assert!(read_in("consuls://h", &variables).unwrap_err().to_string().contains("CONSUL_CAPATH"));
        std::fs::create_dir(folder.path().join("inner")).unwrap();
        let files = dlock_fixtures::Certificate::make(&folder.path().join("inner"));
        let tls = read_in("consuls://h", &variables).unwrap().tls.unwrap();
        assert_eq!(tls.ca_pem(), std::fs::read_to_string(files.certificate).ok());
    }

    #[test]
    fn wrong_url_is_refused_without_showing_the_token() {
        for url in [
            "consul:",
            "consul:///a",
            "consul://hunter2@h",
            "consul://:hunter2%0a@h",
            "consul://h//a//b",
            "consul://h/a/../b",
            "consul://h?ca=/x",
            "consuls://h?ca=/no/such/file",
            "consul://h?session_ttl_min=1ms",
            "consul://h?consul_lock=maybe",
        ] {
            let error = read(url).err().unwrap_or_else(|| panic!("{url} was taken"));
            assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{url}");
            assert!(!format!("{error:?}").contains("hunter2"));
        }
    }
}
