//! Finds spellings that look like one store, but select other locks.
//!
//! Clients in use may hold locks under such a spelling, so dlock never corrects it. It refuses the spelling or warns
//! about it. A percent-escape says that a character is meant, and selects the same locks as the plain character.

use super::CLIENT_PARAMETERS;
use super::display::Doubt;
use super::table::{PathKind, Property, StoreTable, Value};
use crate::user_input::files::{is_blank, is_file_name};
use crate::{Error, Result, StoreUrl};
use std::collections::BTreeMap;

/// How a URL was written, and what its driver knows about it.
#[derive(Clone, Default)]
pub(crate) struct Spelling {
    /// Whether `//` follows the scheme.
    pub(crate) has_authority: bool,
    /// The path with its percent-escapes.
    pub(crate) path: String,
    pub(crate) query: String,
    pub(crate) is_jdbc: bool,
    /// The last part, if the parser has removed white space that the first releases keep.
    pub(crate) blank_after: Option<Part>,
    pub(crate) doubt: Option<Doubt>,
    pub(crate) table: Option<&'static StoreTable>,
    /// What the parameters hold that the driver knows.
    pub(crate) values: BTreeMap<String, Value>,
    pub(crate) is_read_only: bool,
    /// See [`Risk::waive_at_connect`](super::risks::Risk::waive_at_connect).
    pub(crate) waives_risks_at_connect: bool,
    /// See [`StoreUrl::with_prefix_handled`].
    pub(crate) is_prefix_handled: bool,
    /// Whether a [`Driver`](crate::backend::Driver) has replaced other clients' names by its own.
    pub(crate) is_translated: bool,
}

#[derive(Clone, Copy)]
pub(crate) enum Part {
    Path,
    Parameter,
}

/// Two URLs are equal if their parts are equal, however they were written.
impl PartialEq for Spelling {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Spelling {}

impl StoreUrl {
    /// Reasons why clients with this URL may not exclude the clients that the user expects. Each is one sentence that
    /// ends with what to do. [`Registry`](crate::Registry) does not log them; `dlock` prints them.
    pub fn warnings(&self) -> Vec<String> {
        if let Some(stores) = self.stores.as_deref() {
            let mut warnings: Vec<_> = stores.iter().flat_map(Self::warnings).collect();
            warnings.dedup();
            return warnings;
        }
        let mut warnings = Vec::new();
        if self.scheme == "memory" {
            warnings.push("memory: locks exclude no other process; use a lock file or a server".to_owned());
        }
        if self.is_file() && self.is_path_free() && !self.path.is_empty() && !self.path.starts_with('/') {
            warnings.push(
                "the path of the lock file is relative, so a client in another folder gets other locks; write an \
                 absolute path"
                    .to_owned(),
            );
        }
        let path = Some(self.spelling.path.as_str()).filter(|_| self.is_path_free());
        for (part, name) in [("path", path), ("prefix", self.param("prefix"))] {
            if let Some(slip) = name.and_then(|name| slip(name, self.is_file() && part == "path")) {
                warnings.push(format!(
                    "the {part} in the store URL has {slip}, so clients without it get other locks; correct it in all \
                     clients at once"
                ));
            }
        }
        warnings
    }

    /// A warning for each parameter behind a second `?`. The parser logs them, so [`warnings`](Self::warnings) leaves
    /// them out.
    ///
    /// In `?label=a?prefix=b`, the prefix is a part of the label. Obeying it would separate new programs from released
    /// ones.
    #[doc(hidden)]
    pub fn swallowed_parameters(&self) -> Vec<String> {
        if let Some(stores) = self.stores.as_deref() {
            return stores.iter().flat_map(Self::swallowed_parameters).collect();
        }
        let mut warnings = Vec::new();
        for (outer, value) in self.spelling.query.split('&').filter_map(|pair| pair.split_once('=')) {
            for (name, _) in value.split('?').skip(1).filter_map(|rest| rest.split_once('=')) {
                if name == "prefix" {
                    warnings.push(
                        "the store URL sets no prefix, because ?prefix= is a part of the value before it; &prefix= \
                         would set one, but that changes the names of the locks, so stop all clients before you mend \
                         the URL"
                            .to_owned(),
                    );
                } else if outer == "prefix" {
                    warnings.push(
                        "the parameter behind the second ? of the store URL has no effect, because it is a part of \
                         the prefix; & would set it, but that changes the names of the locks, so stop all clients \
                         before you mend the URL"
                            .to_owned(),
                    );
                } else if CLIENT_PARAMETERS.contains(&name) {
                    warnings.push(format!(
                        "the store URL does not set {name}, because ?{name}= is a part of the value before it; write \
                         &{name}="
                    ));
                } else if ["label", "endpoint"].contains(&outer) {
                    // An unknown name may be a piece of a secret.
                    warnings.push(format!(
                        "the parameter behind the second ? of the store URL has no effect, because it is a part of \
                         {outer}; write & instead, and stop all clients first if that parameter selects the locks"
                    ));
                }
            }
        }
        warnings
    }

    /// Whether the path is declared to be a file's, or looks like one.
    pub(super) fn is_file(&self) -> bool {
        let looks_like_one = !self.spelling.has_authority && (self.path.starts_with('/') || is_file_name(&self.path));
        self.path_kind() == Some(PathKind::File) || (looks_like_one && self.path_kind() != Some(PathKind::Folder))
    }

    /// Whether a slip in the path may select other locks, instead of causing an error.
    fn is_path_free(&self) -> bool {
        !matches!(self.path_kind(), Some(PathKind::Existing | PathKind::Number))
    }

    /// Refuses white space at the end, if the first releases get other locks with it.
    pub(crate) fn check_end(&self) -> Result<()> {
        match self.spelling.blank_after {
            Some(Part::Path) if self.is_path_free() => Err(self.ends_with_blank()),
            Some(Part::Parameter) if self.spelling.table.is_none() => Err(self.ends_with_blank()),
            _ => Ok(()),
        }
    }

    pub(super) fn ends_with_blank(&self) -> Error {
        Error::invalid_config(format!(
            "the store URL ends with white space, which would select other locks; write {self} without it, or write a \
             space that belongs to the name as %20"
        ))
    }

    /// Refuses the slips in a folder's name that nobody writes on purpose.
    pub(crate) fn check_folder(&self) -> Result<()> {
        let path = self.spelling.path.trim_end_matches('/');
        if let Some((first, rest)) = path.split_once(',').filter(|_| self.has(Property::HostList))
            && (rest.contains(':') || (first.len() > 1 && rest.ends_with(first)))
        {
            return Err(Error::invalid_config(
                "the store URL has hosts in its path, which would select other locks; write the path only once, after \
                 the last host, or write a comma that belongs to the name as %2C",
            ));
        }
        if self.has(Property::KeepsDoubledSlash) && path.contains("//") {
            let mut escaped = self.clone();
            escaped.spelling.path = path.replace("//", "/%2F");
            let mut clean = self.clone();
            clean.spelling.path =
                path.split('/').filter(|part| !part.is_empty()).flat_map(|part| ["/", part]).collect();
            return Err(Error::invalid_config(format!(
                "the path of the store URL has a doubled slash, which would select other locks than a single one; \
                 write {escaped} if other clients' names have that slash, as in /locks/order, and otherwise {clean}"
            )));
        }
        Ok(())
    }
}

/// The warning that a prefix from outside the URL would get in the URL.
pub fn prefix_warning(prefix: &str) -> Option<String> {
    let slip = slip(prefix, false)?;
    Some(format!("the prefix has {slip}, so clients without it get other locks; correct it in all clients at once"))
}

pub(crate) fn log_prefix_warning(prefix: &str) {
    if let Some(warning) = prefix_warning(prefix) {
        tracing::warn!("{warning}");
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
