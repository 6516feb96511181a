//! Reads durations, files and secrets in the forms in which people type and save them.

pub(crate) mod duration;
pub(crate) mod files;
pub(crate) mod pipe;

/// A value without the white space, quotes and byte order mark that files and variables put around it.
pub(crate) fn bare(text: &str) -> &str {
    text.trim_matches(is_wrapping)
}

pub(crate) fn is_wrapping(c: char) -> bool {
    c.is_whitespace() || "\u{feff}\"'".contains(c)
}
