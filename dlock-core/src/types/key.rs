//! [`LockKey`]: the name of a lock.

use crate::{Error, ErrorKind};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use std::fmt::{self, Write};
use std::sync::Arc;

/// The name of a lock: 1 to 255 bytes of UTF-8 without control characters.
///
/// Keys that differ in any byte identify different locks. For example, `a`, `A`, `a/b` and `a%2Fb` identify four locks.
///
/// ```
/// # use dlock_core as dlocks;
/// use dlocks::LockKey;
/// assert!(LockKey::new("invoices/42").is_ok());
/// assert!(LockKey::new("").is_err());
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LockKey(Arc<str>);

impl LockKey {
    /// The maximum length of a key, in bytes.
    pub const MAX_BYTES: usize = 255;

    /// Creates a key.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidKey`] if the key is empty, is too long or contains a control character.
    pub fn new(key: impl AsRef<str>) -> Result<Self, Error> {
        let key = key.as_ref();
        let wrong = if key.is_empty() {
            "the lock key is empty".to_owned()
        } else if key.len() > Self::MAX_BYTES {
            format!("the lock key has {} bytes with the prefix; use at most {}", key.len(), Self::MAX_BYTES)
        } else if let Some(at) = key.find(char::is_control) {
            format!("the lock key has a control character at byte {at}; remove it")
        } else {
            return Ok(Self(key.into()));
        };
        Err(Error::new(ErrorKind::InvalidKey, wrong))
    }

    /// The key as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The key with `*` in place of each id. An id is a word with a digit, or hexadecimal words that hyphens join, as
    /// in a UUID. Locks with the same pattern are of one kind: see [`Lock::group`](crate::Lock::group).
    ///
    /// ```
    /// # use dlock_core::LockKey;
    /// assert_eq!(LockKey::new("invoices/42/pdf")?.pattern(), "invoices/*/pdf");
    /// # Ok::<(), dlock_core::Error>(())
    /// ```
    pub fn pattern(&self) -> String {
        parts_of(&self.0).collect()
    }

    /// The key as a single path segment, for stores that name their entries by path (rule Q1).
    ///
    /// Slashes, percent signs, spaces, a leading dot and non-ASCII characters are percent-encoded. Different keys have
    /// different segments.
    ///
    /// ```
    /// # use dlock_core::LockKey;
    /// assert_eq!(LockKey::new("a/b")?.to_segment(), "a%2Fb");
    /// # Ok::<(), dlock_core::Error>(())
    /// ```
    pub fn to_segment(&self) -> String {
        let escaped = utf8_percent_encode(&self.0, ESCAPED).to_string();
        if escaped.starts_with('.') { escaped.replacen('.', "%2E", 1) } else { escaped }
    }

    /// Decodes a segment into its key. `None` if the segment is invalid.
    pub fn from_segment(segment: &str) -> Option<Self> {
        let key = Self::new(percent_decode_str(segment).decode_utf8().ok()?).ok()?;
        (key.to_segment() == segment).then_some(key)
    }

    /// The key as text, for stores that restrict the characters in names. ASCII letters, digits, `-`, `_` and the
    /// characters in `plain` stay unchanged. Each remaining byte becomes `=` and two hexadecimal digits.
    ///
    /// ```
    /// # use dlock_core::LockKey;
    /// let key = LockKey::new("a/b.c")?;
    /// assert_eq!((key.to_plain_text(""), key.to_plain_text("/")), ("a=2fb=2ec".into(), "a/b=2ec".into()));
    /// # Ok::<(), dlock_core::Error>(())
    /// ```
    pub fn to_plain_text(&self, plain: &str) -> String {
        let mut text = String::new();
        for byte in self.0.bytes() {
            if byte.is_ascii_alphanumeric() || b"-_".contains(&byte) || plain.as_bytes().contains(&byte) {
                text.push(char::from(byte));
            } else {
                write!(text, "={byte:02x}").expect("writing to a string never fails");
            }
        }
        text
    }

    /// Decodes the output of [`to_plain_text`](Self::to_plain_text). `plain` must contain the same characters that were
    /// used to encode the key. `None` if the text is invalid.
    pub fn from_plain_text(text: &str, plain: &str) -> Option<Self> {
        let mut parts = text.split('=');
        let mut bytes = parts.next()?.as_bytes().to_vec();
        for part in parts {
            let (digits, rest) = part.split_at_checked(2)?;
            bytes.push(u8::from_str_radix(digits, 16).ok()?);
            bytes.extend_from_slice(rest.as_bytes());
        }
        let key = Self::new(String::from_utf8(bytes).ok()?).ok()?;
        (key.to_plain_text(plain) == text).then_some(key)
    }
}

/// The pieces of [`LockKey::pattern`].
pub(crate) fn parts_of(key: &str) -> impl Iterator<Item = &str> {
    let mut rest = key;
    std::iter::from_fn(move || {
        let bytes = rest.as_bytes();
        let word = bytes.iter().take_while(|byte| is_in_word(byte)).count().max(bytes.first().map(|_| 1)?);
        let length = if bytes.get(word) == Some(&b'-') && bytes[0] != b'-' { word.max(joined_id(rest)) } else { word };
        let (part, after) = rest.split_at(length);
        rest = after;
        Some(if part.bytes().any(|byte| byte.is_ascii_digit()) { "*" } else { part })
    })
}

fn is_in_word(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || !byte.is_ascii()
}

/// The length of the UUID or the date with which a text begins. Zero if there is none.
fn joined_id(text: &str) -> usize {
    let length = text.bytes().take_while(|byte| byte.is_ascii_hexdigit() || *byte == b'-').count();
    let id = text[..length].trim_end_matches('-');
    let is_id = id.bytes().any(|byte| byte.is_ascii_digit()) && !text.as_bytes().get(id.len()).is_some_and(is_in_word);
    if is_id { id.len() } else { 0 }
}

const ESCAPED: &AsciiSet = &CONTROLS.add(b'/').add(b'%').add(b' ');

impl AsRef<str> for LockKey {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for LockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for LockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_1_to_255_bytes_without_control_characters() {
        for good in ["a", "a b", "ä/ü:*?#%\\{}", "🔒", &"x".repeat(255)] {
            assert_eq!(LockKey::new(good).unwrap().as_str(), good);
        }
        for bad in ["", "a\nb", "a\0", "\u{85}", &"x".repeat(256)] {
            assert_eq!(LockKey::new(bad).unwrap_err().kind(), ErrorKind::InvalidKey);
        }
    }

    #[test]
    fn pattern_has_no_ids() {
        for (key, pattern) in [
            ("nightly-report", "nightly-report"),
            ("user:7:cart", "user:*:cart"),
            ("order-17-export", "order-*-export"),
            ("doc/abcdefab-cafe-4abc-beef-0123456789ab/lock", "doc/*/lock"),
            ("backup_2026-12-26.tar", "backup_*.tar"),
            ("größe/ä1/🔒", "größe/*/🔒"),
            ("-1-", "-*-"),
        ] {
            assert_eq!(LockKey::new(key).unwrap().pattern(), pattern);
        }
    }

    #[test]
    fn a_segment_is_not_a_path_and_can_be_decoded() {
        for (key, segment) in [
            ("invoices", "invoices"),
            ("a/b", "a%2Fb"),
            ("a%2Fb", "a%252Fb"),
            (".", "%2E"),
            ("..", "%2E."),
            ("a.b", "a.b"),
            ("ä b", "%C3%A4%20b"),
        ] {
            assert_eq!(LockKey::new(key).unwrap().to_segment(), segment);
            assert_eq!(LockKey::from_segment(segment).unwrap().as_str(), key);
        }
        for invalid in ["", "a/b", "%2f", "%61", "a b", "%FF"] {
            assert_eq!(LockKey::from_segment(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn plain_text_has_no_other_characters_and_can_be_decoded() {
        for (key, text) in [
            ("invoices-4_2", "invoices-4_2"),
            ("a/b", "a=2fb"),
            ("a=2fb", "a=3d2fb"),
            ("..", "=2e=2e"),
            ("ä %", "=c3=a4=20=25"),
        ] {
            assert_eq!(LockKey::new(key).unwrap().to_plain_text(""), text);
            assert_eq!(LockKey::from_plain_text(text, "").unwrap().as_str(), key);
        }
        for invalid in ["", "a/b", "a.b", "=2F", "=61", "=2", "=", "=ff"] {
            assert_eq!(LockKey::from_plain_text(invalid, ""), None, "{invalid}");
        }
    }
}
