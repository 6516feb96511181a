//! Finds spellings that look like one store, but select other locks.
//!
//! Clients in use may hold locks under such a spelling, so dlock never corrects it. It refuses the spelling or warns about it. A
//! percent-escape says that a character is meant, and selects the same locks as the plain character.

use super::clean::is_blank;
use super::display::Doubt;
use super::schemes;
use crate::{Error, Result, StoreUrl};

/// What the parser has noticed about how a URL was written.
#[derive(Clone, Default)]
pub(super) struct Spelling {
    /// Whether `//` follows the scheme.
    pub(super) has_authority: bool,
    /// The path with its percent-escapes.
    pub(super) path: String,
    pub(super) doubt: Option<Doubt>,
    /// Whether a [`Driver`](crate::Driver) has replaced other clients' names by its own.
    pub(super) is_translated: bool,
}

/// Two URLs are equal if their parts are equal, however they were written.
impl PartialEq for Spelling {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Spelling {}

impl StoreUrl {
    /// Reasons why clients with this URL may not exclude the clients that the user expects. Each is one sentence that ends with what
    /// to do. [`Registry`](crate::Registry) does not log them; `dlock` prints them.
    pub fn warnings(&self) -> Vec<String> {
        if let Some(stores) = self.stores.as_deref() {
            let mut warnings: Vec<_> = stores.iter().flat_map(Self::warnings).collect();
            warnings.dedup();
            return warnings;
        }
        let mut warnings = Vec::new();
        if self.scheme == "memory" {
            warnings.push("memory: locks exclude no other process; use local:/path/to/locks.db or a server".to_owned());
        }
        if self.scheme == "local" && !self.path.is_empty() && !self.path.starts_with('/') {
            warnings.push(
                "the path of the lock file is relative, so a client in another folder gets other locks; write an absolute path"
                    .to_owned(),
            );
        }
        let is_free = schemes::is_built_in(&self.scheme) && !schemes::path_must_exist(&self.scheme);
        let path = Some(self.spelling.path.as_str()).filter(|_| is_free);
        for (part, name) in [("path", path), ("prefix", self.param("prefix"))] {
            if let Some(slip) = name.and_then(|name| slip(name, self.scheme == "local" && part == "path")) {
                warnings.push(format!(
                    "the {part} in the store URL has {slip}, so clients without it get other locks; correct it in all clients at once"
                ));
            }
        }
        warnings
    }

    /// Refuses the slips in a folder's name that nobody writes on purpose.
    pub(super) fn check_folder(&self) -> Result<()> {
        if !schemes::has_servers(&self.scheme) || schemes::path_must_exist(&self.scheme) {
            return Ok(());
        }
        let path = self.spelling.path.trim_end_matches('/');
        if let Some((first, rest)) = path.split_once(',')
            && (rest.contains(':') || (first.len() > 1 && rest.ends_with(first)))
        {
            return Err(Error::invalid_config(
                "the store URL has hosts in its path, which would select other locks; write the path only once, after the last host, or \
                 write a comma that belongs to the name as %2C",
            ));
        }
        // The other stores ignore an empty part, or refuse it themselves.
        if self.scheme.starts_with("etcd") && path.contains("//") {
            let parts: Vec<_> = self.path.split('/').filter(|part| !part.is_empty()).collect();
            let clean = Self { path: format!("/{}", parts.join("/")), ..self.clone() };
            return Err(Error::invalid_config(format!(
                "the path of the store URL has a doubled slash, which would select other locks; write {clean}, or write a second slash \
                 that belongs to the name as %2F"
            )));
        }
        Ok(())
    }
}

/// Describes what is probably not meant to be part of a name.
fn slip(name: &str, is_file: bool) -> Option<&'static str> {
    let mut parts = name.split('/');
    Some(if name.contains(['$', '{']) {
        "what looks like a variable that was not expanded"
    } else if name.ends_with(['"', '\'', '`', '”', '’']) {
        "a quote"
    } else if name.ends_with("\\n") || name.ends_with("\\r") {
        "a line end that is written out"
    } else if parts.clone().any(|part| part.starts_with(is_blank) || part.ends_with(is_blank)) {
        "white space"
    } else if name.contains('&') || name.ends_with([';', ',']) || (!is_file && name.contains([';', ','])) {
        "a comma, a semicolon or an &"
    } else if !is_file && parts.any(|part| part == "." || part == "..") {
        "a dot as a part"
    } else {
        return None;
    })
}
