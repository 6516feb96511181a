//! Decides which parts of a URL a message may show. Users put secrets anywhere, so a part is hidden unless it is known to be harmless.

use super::clean::is_name;
use super::schemes;
use crate::{Host, StoreUrl};
use std::fmt;

const HIDDEN: &str = "***";

/// Parameters whose values are settings, and not secrets.
const SETTINGS: &str = "account clockmargin consullock context create database db dbname dc deletionprotection domain endpoint host \
    inbox label localwindow optimeout outage poll pool pooler port prefix purgeafter region replicas schema sessionttlmin slowwrites \
    socket ssl sslmode sync table tls tokenoffset ttl waitthroughoutages";
/// Parameters that name a file. Users sometimes give the file's content instead.
const FILES: &str = "ca cert credentials creds key nkey passwordfile sslca sslcert sslkey sslrootcert tlsca tokenfile";
/// Parameters whose values may contain any character.
const FREE_TEXT: &str = "applicationname label name clientname options prefix user username context";

/// A parameter's name without the differences between `ssl_mode`, `ssl-mode` and `sslMode`.
pub(super) fn fold(name: &str) -> String {
    name.chars().filter(|c| !"-_".contains(*c)).map(|c| c.to_ascii_lowercase()).collect()
}

fn is_in(list: &str, name: &str) -> bool {
    let name = fold(name);
    list.split(' ').any(|known| known == name)
}

pub(super) fn is_known(name: &str) -> bool {
    [SETTINGS, FILES, FREE_TEXT, "password token"].iter().any(|list| is_in(list, name))
}

fn is_secret(name: &str) -> bool {
    let name = fold(name);
    ["pass", "pwd", "secret", "token", "auth", "key", "sig"].iter().any(|word| name.contains(word))
}

/// Whether a text is the name of a file, and not a key, a token or a password that was given in its place.
pub(super) fn is_file_name(text: &str) -> bool {
    let is_random = |word: &str| word.len() > 24;
    let extension = text.rsplit_once('.').map_or("", |(_, extension)| extension);
    let has_extension = (2..=6).contains(&extension.len()) && extension.chars().all(|c| c.is_ascii_alphanumeric());
    (text.starts_with(['/', '.', '~', '$']) || has_extension)
        && text.len() <= 255
        && text.chars().all(|c| c.is_alphanumeric() || "/\\._-~:$ ".contains(c))
        && !text.contains("--")
        && !text.split(|c: char| !c.is_alphanumeric()).any(is_random)
}

/// A sign that the parser has divided a URL differently than its author meant, so that any part may hold a piece of a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// An `@` follows the hosts, as in `postgres://app:123/rest-of-password@host`.
    AtSign,
    /// The URL has an `@`, but lacks the `//` before its login.
    Slashes,
    /// A parameter is part of the path or of another parameter, as in `postgres://host/shop;password=x`.
    Separator,
}

impl Doubt {
    pub(super) fn of(url: &StoreUrl, query: &str) -> Option<Self> {
        let path = url.spelling.path.as_str();
        let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let is_free = |name: &str| is_name(name) && (is_in(FREE_TEXT, name) || is_secret(name));
        let pairs = pairs.filter(|(name, _)| !is_free(name));
        let mut parts: Vec<_> = pairs.flat_map(|(name, value)| [name, value]).collect();
        let is_file = url.scheme == "local" && url.hosts.is_empty();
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

    pub(super) fn advice(self) -> &'static str {
        match self {
            Self::AtSign => {
                "the store URL has an @ after its hosts, so the password probably needs %-escapes: write / as %2F, ? as %3F and @ as %40"
            }
            Self::Slashes => "the store URL has a login but no host; write // after the scheme",
            Self::Separator => {
                "the store URL has a parameter in the wrong place; write ? before the first parameter, and & before each other one"
            }
        }
    }
}

impl StoreUrl {
    /// Whether a message may show the name of the parameter at this position. A name without a value may be a token. A name after a
    /// secret may be the rest of a password that contains `&`.
    pub(super) fn may_show_name(&self, at: usize) -> bool {
        let (name, value) = &self.params[at];
        let follows_secret = self.params[..at].iter().any(|(earlier, _)| is_secret(earlier));
        let is_word = is_name(name) && name.len() <= 40 && !name.contains(|c: char| c.is_ascii_digit());
        let is_plain = is_word && !value.trim_matches('=').is_empty();
        let is_familiar = name.len() == 1 || fold(name).ends_with("token") || fold(name).ends_with("password");
        is_known(name) || (is_plain && self.spelling.doubt.is_none() && (is_familiar || !follows_secret))
    }

    fn may_show_path(&self) -> bool {
        match schemes::canonical(&self.scheme).as_str() {
            "redis" | "rediss" if !self.hosts.is_empty() => self.path.trim_matches('/').len() <= 2,
            "local" | "memory" => true,
            _ if self.spelling.has_authority => true,
            _ => self.path.is_empty(),
        }
    }
}

fn is_user_name(text: &str) -> bool {
    text.len() <= 32 && text.chars().all(|c| c.is_alphanumeric() || "._-@".contains(c))
}

fn may_show_value(name: &str, value: &str) -> bool {
    let is_plain = value.len() <= 200 && value.chars().all(|c| c.is_alphanumeric() || "/._-:()[] ".contains(c));
    let is_trivial = ["true", "false"].contains(&value) || (value.len() == 1 && value.parse::<u8>().is_ok());
    (is_in(SETTINGS, name) && is_plain)
        || (is_in(FILES, name) && is_file_name(value))
        || (is_trivial && !is_secret(name))
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some([old, new]) = self.stores.as_deref() {
            return write!(f, "{}:{old}|{new}", self.scheme);
        }
        // In `token:secret@host`, the first word is not a scheme.
        if !self.spelling.has_authority && !self.path.is_empty() && !schemes::is_built_in(&self.scheme) {
            return f.write_str(HIDDEN);
        }
        write!(f, "{}:", self.scheme)?;
        if self.spelling.doubt == Some(Doubt::AtSign) {
            return write!(f, "//{HIDDEN}");
        }
        if !self.hosts.is_empty() || self.username.is_some() || self.password.is_some() {
            f.write_str("//")?;
            match (self.username(), self.password()) {
                (None, None) => {}
                // Many clients take a login without a password for a token.
                (Some(_), None | Some("")) => write!(f, "{HIDDEN}@")?,
                (Some(user), _) if !is_user_name(user) => write!(f, "{HIDDEN}@")?,
                (user, _) => write!(f, "{}:{HIDDEN}@", user.unwrap_or_default())?,
            }
            let hosts: Vec<String> = self.hosts.iter().map(Host::to_string).collect();
            f.write_str(&hosts.join(","))?;
        }
        if self.spelling.doubt.is_some() || !self.may_show_path() {
            return write!(f, "/{HIDDEN}");
        }
        f.write_str(&self.path)?;
        for (at, (name, value)) in self.params.iter().enumerate() {
            f.write_str(if at == 0 { "?" } else { "&" })?;
            match (self.may_show_name(at), may_show_value(name, value)) {
                (true, true) => write!(f, "{name}={value}")?,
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
