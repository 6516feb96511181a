//! [`Options`]: the comments of the form `# dlock: name=report attempts=3`.

use super::{KEYS, shown};

const LONGEST_NAME: usize = 100;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Options {
    pub(crate) attempts: Option<u32>,
    pub(crate) is_everywhere: bool,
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
    let rest = rest.trim_start();
    let is_meant = ["everywhere", "name=", "attempts="].iter().any(|option| rest.starts_with(option));
    rest.strip_prefix(':').or(is_meant.then_some(rest)).filter(|_| program.eq_ignore_ascii_case("dlock"))
}

pub(super) fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || "-_./:".contains(c)
}

impl Heading {
    pub(super) fn add(&mut self, words: &str) -> Result<(), String> {
        for word in words.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty()) {
            let is_repeated = match word.split_once('=') {
                Some(("name", name)) => self.name.replace(checked_name(name)?).is_some(),
                Some(("attempts", limit)) => {
                    let limit = limit.parse().ok().filter(|limit| *limit > 0);
                    self.options
                        .attempts
                        .replace(limit.ok_or("write attempts=N with a number of at least 1")?)
                        .is_some()
                }
                None if word == "everywhere" => std::mem::replace(&mut self.options.is_everywhere, true),
                _ => return Err(format!("{} is no option; write name=NAME, attempts=N or everywhere", shown(word))),
            };
            if is_repeated {
                return Err(format!("{} repeats an option of the next job; remove one", shown(word)));
            }
        }
        Ok(())
    }
}

fn checked_name(name: &str) -> Result<String, String> {
    let name = ['"', '\''].iter().find_map(|quote| name.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(name);
    if name.is_empty() || name.len() > LONGEST_NAME || !name.chars().all(is_in_name) {
        return Err(format!("{} is no name; use 1 to {LONGEST_NAME} letters, digits and - _ . / :", shown(name)));
    }
    match name.strip_prefix(KEYS) {
        Some(rest) => Err(format!("dlock puts {KEYS} before the name; write name={rest}")),
        None => Ok(name.to_owned()),
    }
}
