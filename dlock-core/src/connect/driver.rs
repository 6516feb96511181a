//! [`Driver`]: connects to stores of one kind, and knows the names that other clients use in their URLs.

use crate::tls::cause::with_tls_cause;
use crate::tls::schemes::{Switch, TLS_ALIASES, TLS_PARAMETERS, TlsSchemes};
use crate::url::display::{Doubt, common_value, fold, is_secret};
use crate::url::table::{Property, StoreTable, Value};
use crate::url::two_stores::TOKEN_OFFSET;
use crate::url::{hints, parse_flag};
use crate::user_input::files::read_ahead;
use crate::user_input::pipe::Pipe;
use crate::{Clock, Config, Error, LockBackend, LocksBuilder, Moment, Result, StoreUrl};
use futures_util::future::BoxFuture;
use std::fmt;
use std::sync::Arc;

type Call<T> = dyn Fn(StoreUrl) -> BoxFuture<'static, Result<T>> + Send + Sync;
type Condition = dyn Fn(&StoreUrl) -> bool + Send + Sync;

const LOGIN_ALIASES: &[(&str, &str)] =
    &[("user", "user"), ("username", "user"), ("password", "password"), ("pass", "password"), ("pwd", "password")];

/// Connects to stores of one kind.
///
/// The lists of other clients' parameter names ignore case, `-` and `_`, so `ssl_mode` also matches `sslMode`.
#[derive(Clone)]
pub struct Driver {
    pub(super) name: &'static str,
    pub(super) schemes: &'static [&'static str],
    table: Option<&'static StoreTable>,
    parameters: Vec<&'static str>,
    pub(super) connect: Arc<Call<Arc<dyn LockBackend>>>,
    pub(super) init: Option<Arc<Call<String>>>,
    aliases: Vec<(&'static str, &'static str)>,
    ignored: Vec<&'static str>,
    refused: Vec<(&'static str, &'static str)>,
    registry_only: Vec<&'static str>,
    has_login: bool,
    pub(super) has_own_thread: bool,
    pub(super) has_early_requests: bool,
    pub(super) has_changing_credentials: Arc<Condition>,
    tls: Vec<TlsSchemes>,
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

    /// The store's table, if the driver was made from one.
    pub fn table(&self) -> Option<&'static StoreTable> {
        self.table
    }

    /// Creates a driver for the URLs that a table describes. `connect` must return within the URL's `op_timeout`, and
    /// must create nothing if the URL [is read-only](StoreUrl::is_read_only).
    pub fn from_table(
        table: &'static StoreTable,
        connect: impl Fn(StoreUrl) -> BoxFuture<'static, Result<Arc<dyn LockBackend>>> + Send + Sync + 'static,
    ) -> Self {
        let mut driver = Self { table: Some(table), ..Self::new(table.name, table.schemes, &[], connect) };
        driver.parameters.extend(table.parameters.iter().map(|parameter| parameter.name));
        driver
    }

    /// Like [`from_table`](Self::from_table), with only the lower-case `schemes` and the names of the `parameters`.
    /// Messages hide the values of these parameters.
    pub fn new(
        name: &'static str,
        schemes: &'static [&'static str],
        parameters: &'static [&'static str],
        connect: impl Fn(StoreUrl) -> BoxFuture<'static, Result<Arc<dyn LockBackend>>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            name,
            schemes,
            table: None,
            parameters: [parameters, Config::PARAMETERS].concat(),
            connect: Arc::new(connect),
            init: None,
            aliases: Vec::new(),
            ignored: Vec::new(),
            refused: Vec::new(),
            registry_only: Vec::new(),
            has_login: false,
            has_own_thread: false,
            has_early_requests: false,
            has_changing_credentials: Arc::new(|_| false),
            tls: Vec::new(),
        }
    }

    /// Adds a function that prepares the store, for example by creating a table. The function returns a message that
    /// describes what it did. If the store is already prepared, the function must have no effect.
    #[must_use]
    pub fn with_init(
        mut self,
        init: impl Fn(StoreUrl) -> BoxFuture<'static, Result<String>> + Send + Sync + 'static,
    ) -> Self {
        self.init = Some(Arc::new(init));
        self
    }

    /// Sets whether this driver's clients get a [thread of their own](crate::Locks#threads) by default. They then keep
    /// their locks while the program's runtime is blocked, and finish their releases when the process exits.
    ///
    /// Turn it on if `connect` opens all connections itself. `connect` and the backend's tasks then run on a runtime
    /// with one thread, so they must not block. Leave it off if the backend uses a pool or a client of the program.
    #[must_use]
    pub fn with_own_thread(mut self, own_thread: bool) -> Self {
        self.has_own_thread = own_thread;
        self
    }

    /// No API. Lets a new client's first requests go out beside its check for a move (rule M7). That suits a store in
    /// which requests share a connection. In others, it would cost a second one.
    #[doc(hidden)]
    #[must_use]
    pub fn with_early_requests(mut self) -> Self {
        self.has_early_requests = true;
        self
    }

    /// Accepts the login as the parameters `user` and `password`, and accepts `password_file`: see
    /// [`StoreUrl::secret`].
    #[must_use]
    pub fn with_login(mut self) -> Self {
        self.has_login = true;
        self.parameters.push("password_file");
        self.with_aliases(LOGIN_ALIASES)
    }

    /// Declares for which URLs the credentials can change while the program runs, because they come from a provider, or
    /// from a file that the URL does not name. A spawned candidate on a lazy client then retries after
    /// [`Unauthorized`](crate::ErrorKind::Unauthorized). `can_change` is not called for a URL with a password.
    #[must_use]
    pub fn with_changing_credentials(mut self, can_change: impl Fn(&StoreUrl) -> bool + Send + Sync + 'static) -> Self {
        self.has_changing_credentials = Arc::new(can_change);
        self
    }

    /// Accepts other names for parameters. Each pair is the other name and the driver's own. An own name that is
    /// missing from the driver's `parameters` is accepted too, but no message suggests it.
    #[must_use]
    pub fn with_aliases(mut self, aliases: &[(&'static str, &'static str)]) -> Self {
        self.aliases.extend(aliases);
        self
    }

    /// Accepts and ignores other clients' parameters. List only parameters that affect neither which lock is used nor
    /// security.
    #[must_use]
    pub fn with_ignored(mut self, names: &[&'static str]) -> Self {
        self.ignored.extend(names);
        self
    }

    /// Rejects other clients' parameters that the driver can't honour. Each pair is a name, and advice that ends with
    /// what to do.
    #[must_use]
    pub fn with_refused(mut self, refused: &[(&'static str, &'static str)]) -> Self {
        self.refused.extend(refused);
        self
    }

    /// Makes [`translate`](Self::translate) reject these parameters, unless the URL comes from a
    /// [`Registry`](crate::Registry).
    ///
    /// A backend's own `connect` function usually ignores unknown parameters. If a later version of it obeyed a
    /// parameter that selects the locks, old and new clients with the same URL would not exclude each other.
    #[must_use]
    pub fn with_registry_only(mut self, names: &[&'static str]) -> Self {
        self.registry_only.extend(names);
        self
    }

    /// Declares that the scheme `secure` is `plain` with TLS, and that its default port is `port`.
    ///
    /// The driver then accepts other clients' names for `ca`, `cert`, `key` and `domain`, and rejects every TLS setting
    /// that would have no effect. If a connection fails because the URL has the wrong one of the two schemes, the
    /// error says so.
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

    /// Replaces other clients' names in a URL by the driver's own, and removes ignored parameters. Unknown parameters
    /// are kept.
    ///
    /// A [`Registry`](crate::Registry) does this before it connects. A backend that can also connect without a registry
    /// calls this method first. Translating a URL again changes nothing.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the driver rejects a parameter, or if two parts of the URL
    /// disagree. Also if a parameter should select the locks, but has no effect without a registry, such as `prefix`.
    pub fn translate(&self, url: &StoreUrl) -> Result<StoreUrl> {
        if url.stores.is_some() || url.param(TOKEN_OFFSET).is_some() {
            return Err(Error::invalid_config(
                "the backend's own function can't use a move URL or the parameter token_offset; connect with \
                 dlocks::connect",
            ));
        }
        let translated = self.translate_for_registry(url)?;
        for name in translated.param_names().filter(|_| !url.spelling.is_translated) {
            if self.registry_only.contains(&name) {
                return Err(Error::invalid_config(format!(
                    "the parameter {name} selects the locks, but older clients that connect through the backend's own \
                     function ignore it; remove it, or connect with dlocks::connect"
                )));
            }
            let selecting = self.table.iter().flat_map(|table| table.parameters).filter(|own| own.selects_locks);
            let meant = hints::mistyped(name, selecting.map(|own| own.name).chain(["prefix"]));
            if name == "prefix" {
                refuse_prefix(url)?;
            } else if let Some(meant) = meant.filter(|_| !self.knows(name)) {
                return Err(Error::invalid_config(format!(
                    "the parameter {name} is unknown, but {meant} would select other locks; check its spelling"
                )));
            }
        }
        Ok(translated)
    }

    /// The driver's own name for a scheme.
    pub(super) fn canonical(&self, scheme: &str) -> String {
        let table = self.table.filter(|_| !self.schemes.contains(&scheme));
        table.map_or_else(|| scheme.to_owned(), |table| table.canonical(scheme))
    }

    /// Tells a URL what the table says about its parts.
    pub(super) fn describe(&self, url: &mut StoreUrl) {
        let values = url.params.iter().filter_map(|(name, value)| Some((name.clone(), self.value_of(name, value)?)));
        url.spelling.values.extend(values);
        url.spelling.table = self.table;
        url.spelling.doubt = url.spelling.doubt.and(Doubt::of(url));
    }

    fn value_of(&self, written: &str, value: &str) -> Option<Value> {
        let alias = self.aliases.iter().find(|(alias, _)| fold(alias) == fold(written)).map(|(_, own)| *own);
        let name = alias.filter(|_| !self.parameters.contains(&written)).unwrap_or(written);
        let declared = self.table?.parameters.iter().find(|own| own.name == name).map(|own| own.value);
        let is_ignored = self.ignored.iter().any(|ignored| fold(ignored) == fold(name));
        let is_harmless = !is_secret(name) || parse_flag(value).is_some();
        declared.or_else(|| common_value(name)).or(match alias {
            Some(_) if name.ends_with("file") => Some(Value::File),
            Some(_) => is_harmless.then_some(Value::Setting),
            None if is_ignored => is_harmless.then_some(Value::Text),
            None => (!self.tls.is_empty() && Switch::of(name, value).is_some()).then_some(Value::Setting),
        })
    }

    pub(super) fn translate_for_registry(&self, given: &StoreUrl) -> Result<StoreUrl> {
        let mut url = given.clone();
        self.describe(&mut url);
        url.check_end()?;
        url.params.clear();
        url.spelling.is_translated = true;
        url.scheme = self.canonical(url.scheme());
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
        self.describe(&mut url);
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

    /// Runs `connect` or `init`. An error gets the backend's name, the operation, the hosts and, if possible, a clearer
    /// cause.
    pub(super) async fn call<T>(&self, operation: &'static str, url: &StoreUrl, call: &Call<T>) -> Result<T> {
        let limit = Config::op_timeout_of(url).unwrap_or(LocksBuilder::OP_TIMEOUT);
        let pipes = read_pipes(url, Clock::system().now() + limit).await?;
        let tls = self.tls_schemes(url);
        let (result, probed) = match tls {
            #[cfg(feature = "tls-no-provider")]
            Some(tls) if url.spelling.doubt.is_none() => {
                crate::tls::probe::with_probe(url, tls, call(url.clone())).await
            }
            _ => (call(url.clone()).await, None),
        };
        let ignores_login = self.table.is_some() && !self.has_login && !url.has(Property::PasswordIsKey);
        if result.is_ok() && ignores_login && url.password().or(url.username()).is_some() {
            tracing::warn!("the {} store ignores the URL's user and password; remove them", self.name);
        }
        if !result.as_ref().is_err_and(Error::may_pass) {
            pipes.iter().for_each(Pipe::finish);
        }
        result.map_err(|error| {
            let error = url.without_doubtful_parts(with_tls_cause(error, url, tls, probed));
            let error = error.with_backend(self.name).during(operation, None);
            if url.spelling.doubt == Some(Doubt::AtSign) { error } else { error.with_hosts(url.hosts()) }
        })
    }

    fn knows(&self, name: &str) -> bool {
        let is_target = !TLS_PARAMETERS.contains(&name) && self.aliases.iter().any(|(_, own)| *own == name);
        is_target || self.parameters.contains(&name)
    }

    fn tls_schemes(&self, url: &StoreUrl) -> Option<TlsSchemes> {
        self.tls.iter().copied().find(|tls| [tls.plain, tls.secure].contains(&url.scheme()))
    }

    /// Fails if a parameter of `given` is still unknown after its translation.
    pub(super) fn check_parameters(&self, given: &StoreUrl, translated: &StoreUrl) -> Result<()> {
        let Some(unknown) = translated.param_names().find(|name| !self.knows(name)) else { return Ok(()) };
        let own = self.parameters.iter().copied().chain([TOKEN_OFFSET]);
        let others = self.aliases.iter().filter(|(_, name)| self.knows(name));
        let all = own.clone().chain(others.map(|(alias, _)| *alias)).chain(self.ignored.iter().copied());
        let mistyped = hints::mistyped(unknown, all);
        let position = given.param_names().position(|name| name == unknown);
        let scheme = translated.scheme();
        let problem = if mistyped.is_some() || position.is_some_and(|at| given.may_show_name(at)) {
            format!("{scheme} URLs have no parameter {unknown:?}")
        } else if unknown.starts_with("amp;") {
            return Err(Error::invalid_config("the store URL has the XML escape &amp;; write & for it"));
        } else {
            format!("the {scheme} URL has an unknown parameter, or a password whose & needs to be written as %26")
        };
        let mut known: Vec<_> = own.clone().collect();
        known.sort_unstable();
        known.dedup();
        let hint = mistyped.or_else(|| hints::nearest(unknown, own));
        let advice = match hint {
            Some(name) if mistyped.is_some() => format!("write {name}= if you mean that"),
            Some(name) => format!("write {name}= if you mean that, or use one of {}", known.join(", ")),
            None => format!("use one of {}", known.join(", ")),
        };
        Err(Error::invalid_config(format!("{problem}; {advice}")))
    }
}

/// Waits for the files in a translated URL that are pipes, so that the driver does not block on them.
pub(super) async fn read_pipes(url: &StoreUrl, answer_by: Moment) -> Result<Vec<Pipe>> {
    let mut pipes = Vec::new();
    for (name, path) in url.params.iter().filter(|(name, _)| url.value_of(name) == Some(Value::File)) {
        let what = format!("the {} file", name.trim_end_matches("_file"));
        pipes.extend(read_ahead(&what, path.as_ref(), answer_by).await?);
    }
    Ok(pipes)
}

/// Only a client applies `prefix`. A backend that ignored it would hold other locks than such a client.
pub(super) fn refuse_prefix(url: &StoreUrl) -> Result<()> {
    if url.spelling.is_prefix_handled || url.param("prefix").is_none_or(str::is_empty) {
        return Ok(());
    }
    Err(Error::invalid_config(
        "a backend can't apply the URL's parameter prefix, so it would not exclude the clients that do; connect with \
         dlocks::connect, or move the prefix from the URL to LocksBuilder::prefix",
    ))
}

impl fmt::Debug for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").field("name", &self.name).field("schemes", &self.schemes).finish_non_exhaustive()
    }
}
