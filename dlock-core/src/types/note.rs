//! [`Note`]: a fact in the store, and the JSON in which dlock writes it.

use crate::{Error, ErrorKind, HolderId, LockKey, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The beginning of the keys and names that a move uses for itself.
pub(crate) const MOVE_KEYS: &str = "dlock-move/";
/// The end of the key that the steps of a ticket hold (rule P6).
pub(crate) const STEPS_ENDING: &str = "/dlock-steps";
/// The name of each page of a job's archive contains this text. A listing of jobs skips these notes.
pub(crate) const ARCHIVE_PAGES: &str = "/dlock-done-";

/// A short text that a store keeps under a name, without expiry. dlock records a job's runs and a move's switch in
/// notes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Note {
    /// From 1 to [`MAX_BYTES`](Self::MAX_BYTES) bytes, without ASCII control characters.
    pub text: String,
    /// What the store needs for its compare-and-swap, such as a revision or an ETag. Empty if the store compares the
    /// text.
    pub version: String,
}

impl Note {
    /// The length of the longest text, in bytes.
    pub const MAX_BYTES: usize = 8192;
    /// The length of the longest name, in bytes. This leaves room for a mark that tells a note from a lock.
    pub const MAX_NAME_BYTES: usize = 200;

    /// Creates a note as the store has returned it.
    pub fn new(text: impl Into<String>, version: impl Into<String>) -> Self {
        Self { text: text.into(), version: version.into() }
    }

    /// Creates a note from the bytes that the store has in its place.
    ///
    /// # Errors
    /// [`Corrupt`](ErrorKind::Corrupt) if the bytes can't be a note. The message does not show them.
    pub fn decode(name: &LockKey, stored: &[u8], version: impl Into<String>) -> Result<Self> {
        let fits = (1..=Self::MAX_BYTES).contains(&stored.len()) && !stored.iter().any(u8::is_ascii_control);
        let text = str::from_utf8(stored).ok().filter(|_| fits).ok_or_else(|| {
            let message = format!("other data is stored in place of the note {name:?}; remove it, or use a prefix");
            Error::new(ErrorKind::Corrupt, message)
        })?;
        Ok(Self::new(text, version))
    }
}

const FORMAT: u64 = 1;

#[derive(Deserialize)]
struct Format {
    v: u64,
}

#[derive(Serialize)]
struct Document<'a, T> {
    v: u64,
    /// A random id, so that no text is written twice (rule N1).
    write: HolderId,
    #[serde(flatten)]
    content: &'a T,
}

pub(crate) fn encode(content: &impl Serialize) -> String {
    // Serializing strings, integers and lists never fails. JSON escapes all other ASCII control characters.
    let document = Document { v: FORMAT, write: HolderId::random(), content };
    serde_json::to_string(&document).unwrap_or_default().replace('\x7f', "\\u007f")
}

/// The errors don't quote the text, which another program may have stored.
pub(crate) fn decode<T: DeserializeOwned>(text: &str) -> Result<T> {
    let corrupt = |_| {
        let message = "the store has other data in the place of dlock's note; remove that data if it is not needed";
        Error::new(ErrorKind::Corrupt, message)
    };
    let Format { v } = serde_json::from_str(text).map_err(corrupt)?;
    if v > FORMAT {
        let message = format!("a newer version of dlock wrote this note, in format {v}; update this client");
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    serde_json::from_str(text).map_err(corrupt)
}
