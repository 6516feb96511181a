//! [`StoreUrl`]: the URL of a store.

mod clean;
pub(crate) mod display;
pub(crate) mod hints;
pub(crate) mod parse;
pub(crate) mod risks;
pub(crate) mod spelling;
pub(crate) mod table;
pub(crate) mod two_stores;

use crate::types::op_timeout;
use crate::user_input::duration::parse_duration;
use crate::user_input::files::{self, Secret};
use crate::{Error, Host, Result};
use serde::Deserialize;
use spelling::Spelling;
use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;
use table::{PathKind, Property};

/// The start of an Amazon Resource Name. Such a name has colons, so it is read as the path, even after `//`.
const ARN: &str = "arn:aws";

/// The parameters that are allowed in every URL.
pub(crate) const CLIENT_PARAMETERS: &[&str] = &[
    "in_flight",
    "label",
    "lazy",
    "local_window",
    "op_timeout",
    "outage",
    "own_thread",
    "prefix",
    "ttl",
    "wait_through_outages",
];

/// The URL of a store: `scheme://user:password@host:port,host:port/path?parameter=value`, or
/// `scheme:path?parameter=value` for a store without hosts. `move:OLD|NEW` names two stores: see
/// [`StoreMove`](crate::StoreMove).
///
/// Percent-encode special characters. For example, write `#` as `%23`, `@` in a password as `%40`, and `+` in a
/// parameter as `%2B`.
///
/// White space, line ends, quotes and `jdbc:` around the URL are ignored. So is a leading variable name, as in
/// `DATABASE_URL=`, if it contains `UR` like `…_URL` and `…_URI`.
///
/// A URL may have up to 64 KiB and 100 parameters. A file that it names may have up to 4 MiB, in UTF-8 or UTF-16, with
/// any line ends. If that file is a pipe, the client waits up to `op_timeout` for its writer, and reads it only once.
///
/// `Debug` and `Display` show only the parts that are known to be harmless. They hide the password, a user without a
/// password, and the values of unknown parameters. Only a URL from [`Registry::parse`](crate::Registry::parse) knows
/// its store's own parameters.
///
/// ```
/// # use dlock_core as dlocks;
/// use dlocks::StoreUrl;
/// let url: StoreUrl = "redis://app:s3cret@cache:6380/2?ttl=10s".parse()?;
/// assert_eq!((url.scheme(), url.hosts()[0].port, url.path()), ("redis", Some(6380), "/2"));
/// assert_eq!(url.to_string(), "redis://app:***@cache:6380/2?ttl=10s");
/// # Ok::<(), dlock_core::Error>(())
/// ```
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct StoreUrl {
    pub(crate) scheme: String,
    pub(crate) username: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) path: String,
    pub(crate) params: Vec<(String, String)>,
    pub(crate) spelling: Spelling,
    /// The old and the new store of a `move:` URL. `params` then has the client's settings from both.
    pub(crate) stores: Option<Box<[StoreUrl; 2]>>,
}

impl StoreUrl {
    /// The maximum length of a URL in bytes.
    pub const MAX_LENGTH: usize = 64 * 1024;

    /// Reads a URL from a file, such as a mounted secret. The file may have comments and empty lines, or may be an
    /// environment file that sets `DLOCK_URL`. If the file is a pipe, the call blocks until the writer is done.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the file can't be read, or does not contain exactly one
    /// valid URL.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self> {
        Self::parse_file(path.as_ref(), &[])
    }

    /// Marks the URL for a client that only inspects and lists. Connecting then creates nothing, and needs only read
    /// permission. The mark is not part of the URL's text, and does not keep the client from writing.
    #[must_use]
    pub fn read_only(&self) -> Self {
        let mut url = self.clone();
        url.spelling.is_read_only = true;
        url.params.retain(|(name, _)| name != "create");
        url.stores = url.stores.map(|stores| Box::new(stores.map(|store| store.read_only())));
        url
    }

    /// Whether the driver must connect without creating or writing anything: see [`read_only`](Self::read_only).
    pub fn is_read_only(&self) -> bool {
        self.spelling.is_read_only
    }

    /// Marks the URL for a caller that passes its `prefix` to [`LocksBuilder::prefix`](crate::LocksBuilder::prefix),
    /// or that takes no lock. Without this mark, a backend refuses a URL with a prefix, because only a client applies
    /// it. The mark is not part of the URL's text.
    #[must_use]
    pub fn with_prefix_handled(&self) -> Self {
        let mut url = self.clone();
        url.spelling.is_prefix_handled = true;
        url
    }

    pub(crate) fn op_timeout(&self) -> Result<Duration> {
        op_timeout::checked(self.duration("op_timeout")?.unwrap_or(op_timeout::OP_TIMEOUT))
    }

    /// Whether the URL began with `jdbc:`. Java's drivers give some parameters another meaning.
    pub fn is_jdbc(&self) -> bool {
        self.spelling.is_jdbc
    }

    /// Whether the store, or one store of a move, declares a property. Always `false` unless the URL comes from a
    /// registry.
    pub fn has(&self, property: Property) -> bool {
        self.spelling.table.is_some_and(|table| table.properties.contains(&property))
            || self.stores.as_deref().into_iter().flatten().any(|store| store.has(property))
    }

    /// What the path names. `None` unless the URL comes from a registry, and names one store that has a table.
    pub fn path_kind(&self) -> Option<PathKind> {
        self.spelling.table.map(|table| table.path)
    }

    /// The scheme in lower case, such as `redis`.
    pub fn scheme(&self) -> &str {
        &self.scheme
    }

    /// The user name, unless it is missing or empty.
    pub fn username(&self) -> Option<&str> {
        self.username.as_deref()
    }

    /// The password, which must not appear in messages.
    pub fn password(&self) -> Option<&str> {
        self.password.as_deref()
    }

    /// The password, or the file that the parameter `password_file` names. Call [`Secret::read`] for each new
    /// connection.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the URL has both, or if the file can't be read.
    pub fn secret(&self) -> Result<Option<Secret>> {
        match (self.password(), self.param("password_file")) {
            (None | Some(""), Some(file)) => Secret::in_file("the password file", file).map(Some),
            (password, None) => Ok(password.map(Secret::new)),
            _ => Err(Error::invalid_config("the store URL has a password and the parameter password_file; remove one")),
        }
    }

    /// The hosts, in the order the URL lists them.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Returns one URL for each of the hosts, which names only that host.
    pub fn split_hosts(&self) -> Vec<Self> {
        self.hosts.iter().map(|host| Self { hosts: vec![host.clone()], ..self.clone() }).collect()
    }

    /// The path, including the leading slash if there is one.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// The value of a parameter.
    pub fn param(&self, name: &str) -> Option<&str> {
        self.params.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// The names of all parameters.
    pub fn param_names(&self) -> impl Iterator<Item = &str> {
        self.params.iter().map(|(name, _)| name.as_str())
    }

    /// Parses the value of a parameter.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the value can't be parsed.
    pub fn parsed<T: FromStr<Err: fmt::Display>>(&self, name: &str) -> Result<Option<T>> {
        let read = |value: &str| value.parse().map_err(|error| self.bad_param(name, &format!("{error}")));
        self.param(name).map(read).transpose()
    }

    /// The value of a parameter as a duration, such as `30s`, `1m 30s` or `250ms`. See [`parse_duration`].
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the value is not a duration.
    pub fn duration(&self, name: &str) -> Result<Option<Duration>> {
        let read = |value| parse_duration(value).map_err(|error| self.bad_param(name, &error.to_string()));
        self.param(name).map(read).transpose()
    }

    /// The content of the file specified by a parameter, such as a certificate. See [`read_file`](files::read_file).
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the file can't be read.
    pub fn file(&self, name: &str) -> Result<Option<String>> {
        self.param(name).map(|file| files::read_file(&format!("the {name} file"), file)).transpose()
    }

    /// The value of a boolean parameter. An empty value means `true`, and a missing parameter means `false`.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the value is not empty, `true`, `yes`, `on`, `1` or one of
    /// their opposites.
    pub fn flag(&self, name: &str) -> Result<bool> {
        let Some(value) = self.param(name) else { return Ok(false) };
        parse_flag(value).ok_or_else(|| self.bad_param(name, "write true or false"))
    }

    pub(crate) fn set_param(&mut self, name: &str, value: String) {
        self.params.retain(|(known, _)| known != name);
        self.params.push((name.to_owned(), value));
    }

    /// Passes the client's prefix on to the drivers. A driver without a table is left out, because it might select
    /// other locks with it.
    pub(crate) fn set_prefix(&mut self, prefix: &str) {
        self.stores.as_deref_mut().into_iter().flatten().for_each(|store| store.set_prefix(prefix));
        if self.spelling.table.is_some() {
            self.set_param("prefix", prefix.to_owned());
        }
    }

    pub(crate) fn bad_param(&self, name: &str, what: &str) -> Error {
        Error::invalid_config(format!("the parameter {name} of the {} URL is wrong: {what}", self.scheme))
    }
}

pub(crate) fn parse_flag(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "" | "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

impl TryFrom<String> for StoreUrl {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    #[test]
    fn a_url_is_parsed() {
        let url: StoreUrl = "etcd://root:p%40ss@h1:2379,[::1]:2380,h3/a%2Fb?x=1+2&on".parse().unwrap();
        let hosts: Vec<_> = url.hosts().iter().map(|host| (host.name.as_str(), host.port)).collect();
        assert_eq!(hosts, [("h1", Some(2379)), ("::1", Some(2380)), ("h3", None)]);
        assert_eq!((url.username(), url.password(), url.path()), (Some("root"), Some("p@ss"), "/a/b"));
        assert_eq!((url.param("x"), url.flag("on").unwrap(), url.flag("off").unwrap()), (Some("1 2"), true, false));
        for (text, path) in
            [("memory:", ""), ("local:/a/b.db", "/a/b.db"), ("local:rel.db", "rel.db"), ("local:///c", "/c")]
        {
            let url: StoreUrl = text.parse().unwrap();
            assert_eq!((url.hosts().len(), url.path()), (0, path), "{text}");
        }
        assert_eq!("REDIS://h?ttl=1m 30s".parse::<StoreUrl>().unwrap().duration("ttl").unwrap().unwrap().as_secs(), 90);
    }

    #[test]
    fn the_error_for_a_wrong_url_does_not_show_the_password() {
        for text in [
            "",
            "redis",
            "://h",
            "1x://h",
            "redis://h:70000",
            "redis://h:0",
            "redis://u:hunter2@:1",
            "redis://h,",
            "redis://[::1]x",
            "redis://h?a=1&a=2",
            "local:/a#b",
            "redis://u:hun#ter2@h",
            "redis://u:hunter2/3@h",
            "s3://key:/hunter2@bucket",
            "redis://%ff@h",
            "redis://h\n/0",
        ] {
            let error = text.parse::<StoreUrl>().expect_err(text);
            assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{text}");
            assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn secrets_are_hidden() {
        let url: StoreUrl = "redis://:hunter2@h/0?Password=hunter2&access_token=hunter2&x=1".parse().unwrap();
        assert_eq!(format!("{url:?}"), "redis://:***@h/0?Password=***&access_token=***&x=1");
        assert!(!url.flag("Password").unwrap_err().to_string().contains("hunter2"));
    }
}
