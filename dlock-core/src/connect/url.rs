//! [`StoreUrl`]: the URL of a store.

use super::spelling::Spelling;
use super::{clean, files};
use crate::input::{Secret, parse_duration};
use crate::{Error, Result};
use serde::Deserialize;
use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

/// The URL of a store: `scheme://user:password@host:port,host:port/path?parameter=value`, or `scheme:path?parameter=value` for a
/// store without hosts. `move:OLD|NEW` names two stores: see [`StoreMove`](crate::StoreMove).
///
/// Percent-encode special characters. For example, write `#` as `%23`, `@` in a password as `%40`, and `+` in a parameter as
/// `%2B`. White space and quotes around the URL are ignored.
///
/// `Debug` and `Display` show only the parts that are known to be harmless. They hide the password, a user without a password, and the
/// values of unknown parameters.
///
/// ```
/// use dlock_core::StoreUrl;
/// let url: StoreUrl = "redis://app:s3cret@cache:6380/2?ttl=10s".parse()?;
/// assert_eq!((url.scheme(), url.hosts()[0].port, url.path()), ("redis", Some(6380), "/2"));
/// assert_eq!(url.to_string(), "redis://app:***@cache:6380/2?ttl=10s");
/// # Ok::<(), dlock_core::Error>(())
/// ```
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct StoreUrl {
    pub(super) scheme: String,
    pub(super) username: Option<String>,
    pub(super) password: Option<String>,
    pub(super) hosts: Vec<Host>,
    pub(super) path: String,
    pub(super) params: Vec<(String, String)>,
    pub(super) spelling: Spelling,
    /// The old and the new store of a `move:` URL. `params` then has the client's settings from both.
    pub(super) stores: Option<Box<[StoreUrl; 2]>>,
}

/// One host of a [`StoreUrl`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// The host name or IP address, without the brackets of an IPv6 address.
    pub name: String,
    /// The port, if the URL has one.
    pub port: Option<u16>,
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.contains(':') {
            write!(f, "[{}]", self.name)?
        } else {
            f.write_str(&self.name)?
        }
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

impl StoreUrl {
    /// The maximum length of a URL in bytes.
    pub const MAX_LENGTH: usize = 64 * 1024;

    /// Reads a URL from a file, such as a mounted secret. The file may have comments and empty lines, or may be an environment file
    /// that sets `DLOCK_URL`.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the file can't be read, or does not contain exactly one valid URL.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        let text = files::read_file("the URL file", path)?;
        clean::line_of_file(&text, &files::describe("the URL file", path))?.parse()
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

    /// The password, or the file that the parameter `password_file` names. Call [`Secret::read`] for each new connection.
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

    /// The content of the file specified by a parameter, such as a certificate. See [`read_file`](crate::input::read_file).
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the file can't be read.
    pub fn file(&self, name: &str) -> Result<Option<String>> {
        self.param(name).map(|file| files::read_file(&format!("the {name} file"), file)).transpose()
    }

    /// The value of a boolean parameter. An empty value means `true`, and a missing parameter means `false`.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the value is not empty, `true`, `yes`, `on`, `1` or one of their opposites.
    pub fn flag(&self, name: &str) -> Result<bool> {
        let Some(value) = self.param(name) else { return Ok(false) };
        parse_flag(value).ok_or_else(|| self.bad_param(name, "write true or false"))
    }

    pub(crate) fn set_param(&mut self, name: &str, value: String) {
        self.params.retain(|(known, _)| known != name);
        self.params.push((name.to_owned(), value));
    }

    pub(super) fn bad_param(&self, name: &str, what: &str) -> Error {
        Error::invalid_config(format!("the parameter {name} of the {} URL is wrong: {what}", self.scheme))
    }
}

pub(super) fn parse_flag(value: &str) -> Option<bool> {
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
