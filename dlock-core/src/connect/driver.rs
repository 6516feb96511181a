//! [`Driver`]: connects to stores of one kind, and knows the names that other clients use in their URLs.

use super::display::fold;
use super::schemes;
use super::two_stores::TOKEN_OFFSET;
use super::url::parse_flag;
use crate::{Config, Error, LockBackend, Result, StoreUrl};
use futures_util::future::BoxFuture;
use std::fmt;
use std::sync::Arc;

type Connect = dyn Fn(StoreUrl) -> BoxFuture<'static, Result<Arc<dyn LockBackend>>> + Send + Sync;
type Init = dyn Fn(StoreUrl) -> BoxFuture<'static, Result<String>> + Send + Sync;

pub(super) const UNVERIFIED: &str = "TLS without a check of the server is not offered; remove this setting, and add ca= with a file that \
    holds the server's certificate or its authority's";

const TLS_PARAMETERS: &[&str] = &["ca", "cert", "key", "domain"];
const TLS_ALIASES: &[(&str, &str)] = &[
    ("tls_ca", "ca"),
    ("ca_file", "ca"),
    ("tls_ca_file", "ca"),
    ("ssl_ca", "ca"),
    ("ssl_ca_certs", "ca"),
    ("ssl_ca_file", "ca"),
    ("sslrootcert", "ca"),
    ("tls_cert", "cert"),
    ("cert_file", "cert"),
    ("ssl_cert", "cert"),
    ("ssl_certfile", "cert"),
    ("tls_key", "key"),
    ("key_file", "key"),
    ("ssl_key", "key"),
    ("ssl_keyfile", "key"),
    ("tls_server_name", "domain"),
    ("sni", "domain"),
];
const LOGIN_ALIASES: &[(&str, &str)] =
    &[("user", "user"), ("username", "user"), ("password", "password"), ("pass", "password"), ("pwd", "password")];

/// Connects to stores of one kind, such as Redis servers.
///
/// The lists of other clients' parameter names ignore case, `-` and `_`, so `ssl_mode` also matches `sslMode`.
#[derive(Clone)]
pub struct Driver {
    pub(super) name: &'static str,
    pub(super) schemes: &'static [&'static str],
    parameters: Vec<&'static str>,
    pub(super) connect: Arc<Connect>,
    pub(super) init: Option<Arc<Init>>,
    aliases: Vec<(&'static str, &'static str)>,
    ignored: Vec<&'static str>,
    refused: Vec<(&'static str, &'static str)>,
    registry_only: Vec<&'static str>,
    has_login: bool,
    tls: Vec<TlsSchemes>,
}

/// The schemes of one store without and with TLS.
#[derive(Clone, Copy)]
pub(super) struct TlsSchemes {
    pub(super) plain: &'static str,
    pub(super) secure: &'static str,
    #[cfg_attr(not(feature = "tls"), expect(dead_code))]
    pub(super) port: u16,
}

impl Driver {
    /// The name of the backend.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// The URL schemes of the backend.
    pub fn schemes(&self) -> &'static [&'static str] {
        self.schemes
    }

    /// Creates a driver for URLs with one of these `schemes`. Write the schemes in lower case. `parameters` lists the URL
    /// parameters that the driver accepts in addition to [`Config::PARAMETERS`]. `connect` must return within the URL's
    /// `op_timeout`.
    pub fn new(
        name: &'static str,
        schemes: &'static [&'static str],
        parameters: &'static [&'static str],
        connect: impl Fn(StoreUrl) -> BoxFuture<'static, Result<Arc<dyn LockBackend>>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            name,
            schemes,
            parameters: [parameters, Config::PARAMETERS].concat(),
            connect: Arc::new(connect),
            init: None,
            aliases: Vec::new(),
            ignored: Vec::new(),
            refused: Vec::new(),
            registry_only: Vec::new(),
            has_login: false,
            tls: Vec::new(),
        }
    }

    /// Adds a function that prepares the store, for example by creating a table. The function returns a message that describes
    /// what it did. If the store is already prepared, the function must have no effect.
    #[must_use]
    pub fn with_init(
        mut self,
        init: impl Fn(StoreUrl) -> BoxFuture<'static, Result<String>> + Send + Sync + 'static,
    ) -> Self {
        self.init = Some(Arc::new(init));
        self
    }

    /// Accepts the login as the parameters `user` and `password`, and accepts `password_file`: see [`StoreUrl::secret`].
    #[must_use]
    pub fn with_login(mut self) -> Self {
        self.has_login = true;
        self.parameters.push("password_file");
        self.with_aliases(LOGIN_ALIASES)
    }

    /// Accepts other names for parameters. Each pair is the other name and the driver's own. An own name that is missing from
    /// the driver's `parameters` is accepted too, but no message suggests it.
    #[must_use]
    pub fn with_aliases(mut self, aliases: &[(&'static str, &'static str)]) -> Self {
        self.aliases.extend(aliases);
        self
    }

    /// Accepts and ignores other clients' parameters. List only parameters that affect neither which lock is used nor security.
    #[must_use]
    pub fn with_ignored(mut self, names: &[&'static str]) -> Self {
        self.ignored.extend(names);
        self
    }

    /// Refuses other clients' parameters that the driver can't honour. Each pair is a name, and advice that ends with what to do.
    #[must_use]
    pub fn with_refused(mut self, refused: &[(&'static str, &'static str)]) -> Self {
        self.refused.extend(refused);
        self
    }

    /// Makes [`translate`](Self::translate) refuse these parameters, unless the URL comes from a [`Registry`](crate::Registry).
    ///
    /// A backend's own `connect` function usually ignores unknown parameters. If a later version of it obeyed a parameter that selects
    /// the locks, old and new clients with the same URL would not exclude each other.
    #[must_use]
    pub fn with_registry_only(mut self, names: &[&'static str]) -> Self {
        self.registry_only.extend(names);
        self
    }

    /// Declares that the scheme `secure` is `plain` with TLS, and that its default port is `port`.
    ///
    /// The driver then accepts other clients' names for `ca`, `cert`, `key` and `domain`, and refuses every TLS setting that would have
    /// no effect. If a connection fails because the URL has the wrong one of the two schemes, the error says so.
    #[must_use]
    pub fn with_tls(mut self, plain: &'static str, secure: &'static str, port: u16) -> Self {
        self.tls.push(TlsSchemes { plain, secure, port });
        self.with_tls_aliases()
    }

    /// Accepts other clients' names for `ca`, `cert`, `key` and `domain`, such as `sslrootcert`.
    #[must_use]
    pub fn with_tls_aliases(self) -> Self {
        self.with_aliases(TLS_ALIASES)
    }

    /// Replaces other clients' names in a URL by the driver's own, and removes ignored parameters. Unknown parameters are kept.
    ///
    /// A [`Registry`](crate::Registry) does this before it connects. A backend that can also connect without a registry calls this
    /// method first. Translating a URL again changes nothing.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the driver refuses a parameter, or if two parts of the URL disagree.
    pub fn translate(&self, url: &StoreUrl) -> Result<StoreUrl> {
        if url.stores.is_some() || url.param(TOKEN_OFFSET).is_some() {
            return Err(Error::invalid_config(
                "the backend's own function can't use a move URL or the parameter token_offset; connect with dlocks::connect",
            ));
        }
        let translated = self.translate_for_registry(url)?;
        match self.registry_only.iter().find(|name| !url.spelling.is_translated && translated.param(name).is_some()) {
            None => Ok(translated),
            Some(name) => Err(Error::invalid_config(format!(
                "the parameter {name} selects the locks, but older clients that connect through the backend's own function ignore it; \
                 remove it, or connect with dlocks::connect"
            ))),
        }
    }

    pub(super) fn translate_for_registry(&self, given: &StoreUrl) -> Result<StoreUrl> {
        let mut url = StoreUrl { params: Vec::new(), ..given.clone() };
        url.spelling.is_translated = true;
        if !self.schemes.contains(&url.scheme()) {
            url.scheme = schemes::canonical(url.scheme());
        }
        let tls = self.tls_schemes(&url);
        for (written, value) in &given.params {
            let folded = fold(written);
            let is_own = self.parameters.contains(&written.as_str());
            // Without TLS, the name of a TLS parameter is free for another meaning.
            let is_free = TLS_PARAMETERS.contains(&written.as_str()) && tls.is_some_and(|tls| tls.plain == url.scheme);
            let alias = self.aliases.iter().find(|(alias, _)| (!is_own || is_free) && fold(alias) == folded);
            let name = alias.map_or(written.as_str(), |(_, name)| name);
            if let Some(tls) = tls.filter(|tls| tls.plain == url.scheme && TLS_PARAMETERS.contains(&name)) {
                return Err(tls.needed_by(written));
            }
            if !is_own && alias.is_none() {
                if let Some((name, advice)) = self.refused.iter().find(|(name, _)| fold(name) == folded) {
                    return Err(Error::invalid_config(format!("the parameter {name} is not supported; {advice}")));
                }
                let is_switch = tls.map_or(Ok(false), |tls| tls.check_switch(&url, written, value))?;
                if is_switch || self.ignored.iter().any(|name| fold(name) == folded) {
                    continue;
                }
            }
            self.set(&mut url, name, value)?;
        }
        Ok(url)
    }

    fn set(&self, url: &mut StoreUrl, name: &str, value: &str) -> Result<()> {
        let earlier = match name {
            "user" | "password" if self.has_login && value.is_empty() => None,
            "user" if self.has_login => url.username.replace(value.to_owned()),
            "password" if self.has_login => url.password.replace(value.to_owned()).filter(|text| !text.is_empty()),
            _ => {
                let earlier = url.param(name).map(str::to_owned);
                url.set_param(name, value.to_owned());
                earlier
            }
        };
        if earlier.is_some_and(|earlier| earlier != value) {
            return Err(Error::invalid_config(format!(
                "the store URL sets {name} twice, to different values; remove one"
            )));
        }
        Ok(())
    }

    pub(super) fn tls_schemes(&self, url: &StoreUrl) -> Option<TlsSchemes> {
        self.tls.iter().copied().find(|tls| [tls.plain, tls.secure].contains(&url.scheme()))
    }

    /// Fails if a parameter of `given` is still unknown after its translation.
    pub(super) fn check_parameters(&self, given: &StoreUrl, translated: &StoreUrl) -> Result<()> {
        let is_target =
            |name: &str| !TLS_PARAMETERS.contains(&name) && self.aliases.iter().any(|(_, own)| *own == name);
        let is_known = |name: &str| self.parameters.contains(&name) || is_target(name);
        let Some(unknown) = translated.param_names().find(|name| !is_known(name)) else { return Ok(()) };
        let own = self.parameters.iter().copied();
        let others = self.aliases.iter().filter(|(_, name)| is_known(name));
        let all = own.clone().chain(others.map(|(alias, _)| *alias)).chain(self.ignored.iter().copied());
        let mistyped = schemes::mistyped(unknown, all);
        let position = given.param_names().position(|name| name == unknown);
        let scheme = translated.scheme();
        let problem = if mistyped.is_some() || position.is_some_and(|at| given.may_show_name(at)) {
            format!("{scheme} URLs have no parameter {unknown:?}")
        } else if unknown.starts_with("amp;") {
            return Err(Error::invalid_config("the store URL has the XML escape &amp;; write & for it"));
        } else {
            format!("the {scheme} URL has an unknown parameter, or a password whose & needs to be written as %26")
        };
        let mut known = self.parameters.clone();
        known.sort_unstable();
        known.dedup();
        let hint = mistyped.or_else(|| schemes::nearest(unknown, own));
        let hint = hint.map_or(String::new(), |name| format!("write {name}= if you mean that, or "));
        Err(Error::invalid_config(format!("{problem}; {hint}use one of {}", known.join(", "))))
    }
}

impl TlsSchemes {
    fn needed_by(self, name: &str) -> Error {
        let Self { plain, secure, .. } = self;
        Error::invalid_config(format!("the parameter {name} is for TLS; write {secure}:// instead of {plain}://"))
    }

    /// Returns whether a parameter turns TLS or its checks on or off. Fails unless it asks for what the scheme does anyway.
    fn check_switch(self, url: &StoreUrl, name: &str, value: &str) -> Result<bool> {
        let is_secure = url.scheme == self.secure;
        let flag = parse_flag(value);
        let verifies = match fold(name).as_str() {
            "ssl" | "tls" | "secure" | "usessl" | "usetls" => {
                return match flag {
                    Some(on) if on == is_secure => Ok(true),
                    Some(false) => Err(Error::invalid_config(format!(
                        "the parameter {name} turns TLS off, but {}:// turns it on; remove the parameter, or write {}://",
                        self.secure, self.plain
                    ))),
                    _ if is_secure => Err(url.bad_param(name, "write true, or remove it")),
                    _ => Err(self.needed_by(name)),
                };
            }
            "sslcertreqs" => !["none", "certnone", "0"].contains(&fold(value).as_str()),
            "sslcheckhostname" | "verifypeer" | "sslverify" | "tlsverify" | "rejectunauthorized" => {
                flag != Some(false) && fold(value) != "none"
            }
            "insecure" | "skipverify" | "insecureskipverify" | "tlsskipverify" | "tlsinsecure" => flag == Some(false),
            _ => return Ok(false),
        };
        match (is_secure, verifies) {
            (false, _) => Err(self.needed_by(name)),
            (true, false) => {
                Err(Error::invalid_config(format!("the parameter {name} turns a check off; {UNVERIFIED}")))
            }
            (true, true) => Ok(true),
        }
    }
}

impl fmt::Debug for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").field("name", &self.name).field("schemes", &self.schemes).finish_non_exhaustive()
    }
}
