//! Decides which parts of a URL a message may show. Users put secrets anywhere, so a part is hidden unless it is known
//! to be harmless.

use super::CLIENT_PARAMETERS;
use super::clean::is_name;
use super::table::{PathKind, Property, Value};
use crate::types::location::Location;
use crate::user_input::files::is_file_name;
use crate::{Error, ErrorKind, Host, StoreUrl};
use std::fmt;

const HIDDEN: &str = "***";

/// A parameter's name without the differences between `ssl_mode`, `ssl-mode` and `sslMode`.
pub(crate) fn fold(name: &str) -> String {
    name.chars().filter(|c| !"-_".contains(*c)).map(|c| c.to_ascii_lowercase()).collect()
}

/// What a parameter holds that has the same meaning in every store.
pub(crate) fn common_value(name: &str) -> Option<Value> {
    match fold(name).as_str() {
        "label" | "prefix" | "user" | "username" => Some(Value::Text),
        "ca" | "cert" | "key" | "passwordfile" => Some(Value::File),
        "password" | "token" => Some(Value::Secret),
        "tokenoffset" | "domain" | "create" | "clockmargin" | "poll" | "purgeafter" => Some(Value::Setting),
        name => CLIENT_PARAMETERS.iter().any(|known| fold(known) == name).then_some(Value::Setting),
    }
}

/// Whether a text has a word that announces a secret.
pub(crate) fn is_secret(name: &str) -> bool {
    let name = fold(name);
    ["pass", "pwd", "secret", "token", "auth", "key", "sig"].iter().any(|word| name.contains(word))
}

/// A sign that the parser has divided a URL differently than its author meant, so that any part may hold a piece of a
/// secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Doubt {
    /// An `@` follows the hosts, as in `scheme://app:123/rest-of-password@host`.
    AtSign,
    /// The URL has an `@`, but lacks the `//` before its login.
    Slashes,
    /// A parameter is part of the path or of another parameter, as in `scheme://host/shop;password=x`.
    Separator,
}

impl Doubt {
    pub(crate) fn of(url: &StoreUrl) -> Option<Self> {
        let path = url.spelling.path.as_str();
        let pairs = url.spelling.query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let is_free = |name: &str| is_name(name) && (url.value_of(name) == Some(Value::Text) || url.holds_secret(name));
        let pairs = pairs.filter(|(name, _)| !is_free(name));
        let mut parts: Vec<_> = pairs.flat_map(|(name, value)| [name, value]).collect();
        let is_file = url.path_kind() == Some(PathKind::File) && url.hosts.is_empty();
        parts.extend((!is_file).then_some(path));
        let has_parameter = |part: &&str| {
            part.split(['?', '&', ';', ',', ' ']).skip(1).any(|piece| piece.contains('='))
                || part.split_once('=').is_some_and(|(name, _)| is_secret(name))
        };
        // In `host:6380,password=a@b`, the end of the password becomes the host.
        let is_in_host_list = url.password().is_some_and(|text| text.to_ascii_lowercase().contains(",password="));
        if is_in_host_list || !is_file && parts.iter().any(|part| part.contains('@')) {
            Some(if url.spelling.has_authority { Self::AtSign } else { Self::Slashes })
        } else {
            parts.iter().any(has_parameter).then_some(Self::Separator)
        }
    }

    fn advice(self) -> &'static str {
        match self {
            Self::AtSign => {
                "the store URL has an @ after its hosts, so the password probably needs %-escapes: write / as %2F, ? \
                 as %3F and @ as %40"
            }
            Self::Slashes => "the store URL has a login but no host; write // after the scheme",
            Self::Separator => {
                "the store URL has a parameter in the wrong place; write ? before the first parameter, and & before \
                 each other one"
            }
        }
    }
}

impl StoreUrl {
    /// `None` for an unknown parameter.
    pub(crate) fn value_of(&self, name: &str) -> Option<Value> {
        self.spelling.values.get(name).copied().or_else(|| common_value(name))
    }

    fn holds_secret(&self, name: &str) -> bool {
        is_secret(name) || self.value_of(name) == Some(Value::Secret)
    }

    /// Servers and backends repeat names in their errors. If these names may be pieces of a password, only the kind of
    /// error is kept.
    pub(crate) fn without_doubtful_parts(&self, error: Error) -> Error {
        let Some(doubt) = self.spelling.doubt else { return error };
        let happened = match error.kind() {
            ErrorKind::Unavailable => "the store can't be reached",
            ErrorKind::Unauthorized => "the store rejected the credentials",
            _ => "the store can't be used",
        };
        let plain = Error::new(error.kind(), format!("{happened}; {}", doubt.advice())).with_effect(error.effect());
        if error.is_passing() { plain.passing() } else { plain }
    }

    /// Where the store is. In the URL of a cloud service, the host is a table or a bucket, so an endpoint says more.
    pub(crate) fn location(&self) -> Location {
        let stores = self.stores.as_deref().map_or(std::slice::from_ref(self), |stores| stores.as_slice());
        let mut hosts = Vec::new();
        for store in stores {
            let endpoint = store.param("endpoint").filter(|value| store.may_show_value("endpoint", value, false));
            let endpoint = endpoint.and_then(|value| value.parse::<Self>().ok());
            if store.spelling.doubt.is_some() {
                return Location::Doubtful;
            }
            let server = endpoint.as_ref().unwrap_or(store);
            // If a store has several usual ports, only its backend knows which one applies.
            let default_port = match server.spelling.table.map(|table| table.ports) {
                Some(&[(scheme, port)]) if scheme == server.scheme => Some(port),
                _ => None,
            };
            for host in &server.hosts {
                hosts.push(Host { port: host.port.or(default_port), ..host.clone() }.to_string());
            }
        }
        if hosts.is_empty() { Location::Unknown } else { Location::Hosts(hosts.join(",").into()) }
    }

    /// Whether a message may show the name of the parameter at this position. A name without a value may be a token. A
    /// name after a secret may be the rest of a password that contains `&`.
    pub(crate) fn may_show_name(&self, at: usize) -> bool {
        let (name, value) = &self.params[at];
        let follows_secret = self.params[..at].iter().any(|(earlier, _)| self.holds_secret(earlier));
        let is_word = is_name(name) && name.len() <= 40 && !name.contains(|c: char| c.is_ascii_digit());
        let is_plain = is_word && !value.trim_matches('=').is_empty();
        let is_familiar = name.len() == 1 || fold(name).ends_with("token") || fold(name).ends_with("password");
        self.value_of(name).is_some() || (is_plain && self.spelling.doubt.is_none() && (is_familiar || !follows_secret))
    }

    /// Some clients write the password as the path.
    fn may_show_path(&self) -> bool {
        if !self.spelling.has_authority {
            return self.path.is_empty()
                || self.scheme == "memory"
                || self.is_file()
                || self.path.starts_with(super::ARN);
        }
        let name = self.path.trim_matches('/');
        let is_expected = match self.spelling.table {
            Some(table) => {
                table.path != PathKind::Number
                    || table.ports.iter().all(|(own, _)| *own != table.canonical(&self.scheme))
            }
            None => self.password.is_some() || !name.contains(|c: char| c.is_numeric() || c.is_uppercase()),
        };
        is_expected || name.len() <= 2 || self.hosts.is_empty()
    }

    /// Many clients take a user without a password for a token. Users also write the password there by mistake, so such
    /// a user is shown only if the URL `has_worked`.
    fn may_show_user(&self, user: &str, has_worked: bool) -> bool {
        let passwords = [self.password(), self.param("password"), self.param("password_file")];
        let has_password = passwords.iter().flatten().any(|text| !text.is_empty());
        let is_name = user.chars().all(|c| c.is_alphanumeric() || "._-@".contains(c));
        is_name && ((has_worked && self.has(Property::UserIsNoSecret)) || (has_password && user.len() <= 32))
    }

    fn may_show_value(&self, name: &str, value: &str, has_worked: bool) -> bool {
        let is_plain = value.chars().all(|c| c.is_alphanumeric() || "/._-:()[] ".contains(c));
        let is_suspect = is_secret(value) || value.contains(['?', ';']) || (value.contains(':') && value.contains('@'));
        match self.value_of(name) {
            _ if ["user", "username"].contains(&fold(name).as_str()) => self.may_show_user(value, has_worked),
            Some(Value::Setting) => value.len() <= 200 && is_plain,
            Some(Value::Text) => value.len() <= 200 && (is_plain || !is_suspect),
            Some(Value::File) => is_file_name(value) || value == "system",
            Some(Value::Secret) => false,
            None => !is_secret(name) && matches!(value.as_bytes(), b"true" | b"false" | [b'0'..=b'9']),
        }
    }
}

/// Percent-encodes the `special` characters, and those that have a meaning in every part of a URL.
fn escaped(text: &str, special: &str) -> String {
    let is_special = |c: char| c.is_ascii_control() || "%#?|' ".contains(c) || special.contains(c);
    text.chars().map(|c| if is_special(c) { format!("%{:02X}", u32::from(c)) } else { c.to_string() }).collect()
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some([old, new]) = self.stores.as_deref() {
            return write!(f, "{}:{old}|{new}", self.scheme);
        }
        let shows_path = self.spelling.doubt.is_none() && self.may_show_path();
        // In `token:secret@host`, the first word is not a scheme.
        if !self.spelling.has_authority && !shows_path && self.spelling.table.is_none() {
            return f.write_str(HIDDEN);
        }
        write!(f, "{}{}:", if self.is_jdbc() { "jdbc:" } else { "" }, self.scheme)?;
        if self.spelling.doubt == Some(Doubt::AtSign) {
            return write!(f, "//{HIDDEN}");
        }
        if self.spelling.has_authority {
            f.write_str("//")?;
            match (self.username(), self.password()) {
                (None, None) => {}
                (Some(user), _) if !self.may_show_user(user, f.alternate()) => write!(f, "{HIDDEN}@")?,
                (Some(user), None) => write!(f, "{user}@")?,
                (user, _) => write!(f, "{}:{HIDDEN}@", user.unwrap_or_default())?,
            }
            let hosts: Vec<_> = self.hosts.iter().map(|host| escaped(&host.to_string(), "/,@")).collect();
            f.write_str(&hosts.join(","))?;
        }
        if !shows_path {
            return write!(f, "/{HIDDEN}");
        }
        // A URL that a registry has parsed must work as it is shown.
        f.write_str(if self.spelling.table.is_some() { &self.spelling.path } else { &self.path })?;
        for (at, (name, value)) in self.params.iter().enumerate() {
            f.write_str(if at == 0 { "?" } else { "&" })?;
            match (self.may_show_name(at), self.may_show_value(name, value, f.alternate())) {
                (true, true) => write!(f, "{name}={}", escaped(value, "&+"))?,
                (true, false) if value.is_empty() => f.write_str(name)?,
                (true, false) => write!(f, "{name}={HIDDEN}")?,
                (false, _) => f.write_str(HIDDEN)?,
            }
        }
        Ok(())
    }
}

impl fmt::Debug for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}
