//! Removes what shells, editors and secret stores put around a URL.
//!
//! Clients of different versions must find the same lock under the same setting. This module therefore removes only
//! characters with which no released client could connect.

use super::hints::{self, Tables};
use crate::user_input::files::is_blank;
use crate::{Error, Result};

const FORM: &str = "write scheme://host:port/path?parameter=value, or scheme:path";
const QUOTES: [(char, char); 5] = [('"', '"'), ('\'', '\''), ('`', '`'), ('“', '”'), ('‘', '’')];

/// Whether a text has the form of an environment variable's or a parameter's name.
pub(crate) fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
}

fn is_scheme(text: &str) -> bool {
    // SQLAlchemy's names of drivers may contain underscores, as in `+psycopg_async`.
    let (base, variant) = text.split_once('+').unwrap_or((text, ""));
    let has_only = |part: &str, others: &str| part.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c));
    text.starts_with(|c: char| c.is_ascii_alphabetic()) && has_only(base, "-.") && has_only(variant, "+-._")
}

/// Removes blanks, quotes, `export NAME=` and `jdbc:`.
pub(crate) fn unwrap(text: &str) -> &str {
    let mut text = text.trim_matches(is_blank);
    if let Some((name, value)) = text.strip_prefix("export ").unwrap_or(text).split_once('=')
        && is_name(name.trim())
        && name.to_ascii_uppercase().contains("UR")
    {
        text = value.trim_start_matches(is_blank);
    }
    if let Some(inner) = QUOTES.iter().find_map(|(open, close)| text.strip_prefix(*open)?.strip_suffix(*close)) {
        text = inner.trim_matches(is_blank);
    }
    let wrapped = ["jdbc:aws-wrapper:", "jdbc:", "r2dbc:"].iter().find_map(|prefix| text.strip_prefix(prefix));
    wrapped.filter(|inner| inner.split_once("://").is_some_and(|(scheme, _)| is_scheme(scheme))).unwrap_or(text)
}

/// Splits a URL into its scheme and the rest. If the text is something else, the error says what it looks like.
pub(crate) fn split_scheme<'a>(text: &'a str, tables: Tables<'_>) -> Result<(&'a str, &'a str)> {
    let split = text.split_once(':');
    let port = split.map(|(_, rest)| rest.split(['/', ',', '?']).next().unwrap_or(rest));
    let port = port.and_then(|port| port.parse::<u16>().ok());
    let is_address = |scheme: &str| port.is_some() && (scheme.contains('.') || scheme == "localhost");
    if let Some((scheme, rest)) = split.filter(|(scheme, _)| is_scheme(scheme) && !is_address(scheme)) {
        return Ok((scheme, rest));
    }
    let before = text.split("://").next().unwrap_or(text);
    let problem = if text.is_empty() {
        format!("the store URL is empty; {FORM}")
    } else if text.starts_with(['$', '%']) || text.starts_with("{{") {
        "the store URL looks like a variable that was not expanded; give the variable's value".to_owned()
    } else if QUOTES.iter().any(|(open, _)| text.starts_with(*open)) {
        "the store URL begins with a quote that is not closed at its end; remove the quotes".to_owned()
    } else if before != text && !before.is_empty() && !before.chars().all(char::is_alphanumeric) {
        "the store URL does not begin with a scheme; remove what is before the URL, such as a command".to_owned()
    } else if let Some(port) = port.filter(|_| !before.contains('=') || before.contains(",password=")) {
        hints::missing_scheme(tables, port)
    } else {
        format!("the store URL has no scheme; {}", hints::advice(tables, text).as_deref().unwrap_or(FORM))
    };
    Err(Error::invalid_config(problem))
}

/// Finds the URL in a file. The file may have comments, and may be an environment file that sets `DLOCK_URL`.
pub(crate) fn line_of_file<'a>(text: &'a str, file: &str) -> Result<&'a str> {
    // Released clients keep an invisible character at the end, so the parser must see it.
    let lines = text.split(['\n', '\r']).map(|line| line.trim_start_matches(is_blank).trim_end());
    let lines: Vec<_> = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let sets_url = |line: &&&str| line.strip_prefix("export ").unwrap_or(line).starts_with("DLOCK_URL=");
    match (&lines[..], &lines.iter().filter(sets_url).collect::<Vec<_>>()[..]) {
        ([line], _) | (_, &[line]) => Ok(without_comment(line)),
        ([], _) => Err(Error::invalid_config(format!("{file} is empty; write the store's URL into it"))),
        _ => Err(Error::invalid_config(format!(
            "{file} has several lines; write one URL on one line, or set DLOCK_URL in it once"
        ))),
    }
}

/// Removes the comment from the line `NAME=value # comment` of an environment file. A `#` inside quotes belongs to the
/// value.
fn without_comment(line: &str) -> &str {
    let assignment = line.strip_prefix("export ").unwrap_or(line).split_once('=');
    let Some((_, value)) = assignment.filter(|(name, _)| is_name(name.trim())) else { return line };
    let value = value.trim_start();
    let after_quotes = QUOTES.iter().find_map(|(open, close)| Some(value.strip_prefix(*open)?.split_once(*close)?.1));
    let rest = after_quotes.unwrap_or(value);
    let comment = rest.match_indices('#').find(|(at, _)| rest[..*at].ends_with([' ', '\t']));
    comment.map_or(line, |(at, _)| line[..line.len() - rest.len() + at].trim_end())
}
