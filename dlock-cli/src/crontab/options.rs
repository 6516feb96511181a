//! [`Options`]: the comments of the form `# dlock: name=report attempts=3`.

use super::{KEYS, shown};
use std::time::Duration;

const LONGEST_NAME: usize = 100;
/// A punctual replica starts a line up to half a second after its time.
const SHORTEST_LATE: Duration = Duration::from_secs(1);
const SHORTEST_TIMEOUT: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Options {
    pub(crate) attempts: Option<u32>,
    pub(crate) is_everywhere: bool,
    pub(crate) may_overlap: bool,
    /// How long after a scheduled time its first run may still start.
    pub(crate) late: Option<Duration>,
    pub(crate) timeout: Option<Duration>,
}

/// All that the comments above a job say.
#[derive(Default)]
pub(super) struct Heading {
    pub(super) name: Option<String>,
    pub(super) options: Options,
}

/// Returns the options of a comment that is meant for dlock, even if its colon is missing.
pub(super) fn in_comment(comment: &str) -> Option<&str> {
    let (program, rest) = comment.trim_start_matches(|c: char| c == '#' || c.is_whitespace()).split_at_checked(5)?;
    if !program.eq_ignore_ascii_case("dlock") {
        return None;
    }
    let rest = rest.trim_start();
    if let Some(options) = rest.strip_prefix(':') {
        return Some(options);
    }
    let begins_with = |options: [&str; 3]| options.iter().any(|option| rest.starts_with(option));
    // Crontabs from before these options may have a comment such as "dlock overlaps nothing".
    let is_sentence = words(rest).any(|word| !word.contains('=') && !["overlap", "everywhere"].contains(&word));
    let is_meant = begins_with(["everywhere", "name=", "attempts="])
        || begins_with(["overlap", "late=", "timeout="]) && !is_sentence;
    is_meant.then_some(rest)
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty())
}

pub(super) fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || "-_./:".contains(c)
}

impl Heading {
    pub(super) fn add(&mut self, text: &str) -> Result<(), String> {
        let Self { name, options } = self;
        for word in words(text) {
            let is_repeated = match word.split_once('=').map(|(option, value)| (option, unquoted(value))) {
                Some(("name", value)) => name.replace(checked_name(value)?).is_some(),
                Some(("attempts", value)) => options.attempts.replace(attempts(value)?).is_some(),
                Some(("late", value)) => options.late.replace(duration("late", value, SHORTEST_LATE)?).is_some(),
                Some(("timeout", value)) => {
                    options.timeout.replace(duration("timeout", value, SHORTEST_TIMEOUT)?).is_some()
                }
                Some((flag @ ("everywhere" | "overlap"), _)) => {
                    return Err(format!("{flag} takes no value; write only {flag}, or leave it out"));
                }
                None if ["name", "attempts", "late", "timeout"].contains(&word) => {
                    return Err(format!(
                        "{word} needs a value; write it without spaces, as in name=report, attempts=3, late=10m or \
                         timeout=1h"
                    ));
                }
                None if word == "everywhere" => std::mem::replace(&mut options.is_everywhere, true),
                None if word == "overlap" => std::mem::replace(&mut options.may_overlap, true),
                _ => {
                    return Err(format!(
                        "{} is not an option; write name=NAME, attempts=N, late=10m, timeout=1h30m, overlap or \
                         everywhere",
                        shown(word)
                    ));
                }
            };
            if is_repeated {
                return Err(format!("{} repeats an option of the next job; remove one", shown(word)));
            }
        }
        if options.may_overlap && options.attempts.is_some() {
            return Err("overlap conflicts with attempts, because it starts each scheduled run only once; remove one"
                .to_owned());
        }
        Ok(())
    }
}

fn unquoted(value: &str) -> &str {
    ['"', '\''].iter().find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(value)
}

fn attempts(value: &str) -> Result<u32, String> {
    match value.parse() {
        Ok(limit @ 1..) => Ok(limit),
        _ => Err("write attempts=N with a number of at least 1".to_owned()),
    }
}

fn duration(option: &str, value: &str, shortest: Duration) -> Result<Duration, String> {
    match dlocks::backend::input::parse_duration(value) {
        Ok(time) if time >= shortest => Ok(time),
        Ok(_) => Err(format!(
            "with {option}={}, the job could not run; write at least 1s, or leave it out for no limit",
            shown(value)
        )),
        Err(error) => Err(format!("{option}={} is not valid: {error}", shown(value))),
    }
}

fn checked_name(name: &str) -> Result<String, String> {
    if name.is_empty() || name.len() > LONGEST_NAME || !name.chars().all(is_in_name) {
        return Err(format!(
            "{} is not a valid name; use 1 to {LONGEST_NAME} letters, digits and - _ . / :",
            shown(name)
        ));
    }
    match name.strip_prefix(KEYS) {
        Some(rest) => Err(format!("dlock puts {KEYS} before the name; write name={rest}")),
        None => Ok(name.to_owned()),
    }
}
