//! [`Encoding`]: like cron, dlock passes the bytes of a command or a variable on unchanged.

use std::borrow::Cow;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// Each line has its own encoding, so that an old comment in Latin-1 changes no other line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Utf8,
    /// Such a line is read as Latin-1, which has one character for each byte.
    Other,
}

impl Encoding {
    pub(super) fn decode(mut line: &[u8]) -> (Cow<'_, str>, Self) {
        // Files that `cat` has joined may each have a byte order mark.
        while let Some(rest) = line.strip_prefix("\u{feff}".as_bytes()) {
            line = rest;
        }
        match str::from_utf8(line) {
            Ok(text) => (text.into(), Self::Utf8),
            Err(_) => (encoding_rs::mem::decode_latin1(line), Self::Other),
        }
    }

    /// Returns the bytes of a part of a decoded line.
    pub(super) fn encode(self, text: &str) -> OsString {
        match self {
            Self::Utf8 => text.into(),
            Self::Other => OsString::from_vec(encoding_rs::mem::encode_latin1_lossy(text).into_owned()),
        }
    }
}

/// Converts a file to UTF-8 if a byte order mark announces UTF-16, which no shell reads. Also returns whether that has
/// replaced invalid text with U+FFFD.
pub(super) fn without_utf_16(file: &[u8]) -> (Cow<'_, [u8]>, bool) {
    match encoding_rs::Encoding::for_bom(file) {
        Some((encoding, _)) if encoding != encoding_rs::UTF_8 => {
            let (text, is_damaged) = encoding.decode_with_bom_removal(file);
            (text.into_owned().into_bytes().into(), is_damaged)
        }
        _ => (file.into(), false),
    }
}
