//! [`Variables`]: the lines of the form `NAME = value`.

use super::{BLANKS, shown};
use dlocks::Period;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::sync::Arc;

const ZONE: &str = "CRON_TZ";
const MAIL: &str = "MAILTO";

/// The variables that the lines above a job have set. Jobs share them until the next assignment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Variables(Arc<BTreeMap<Arc<str>, Arc<OsStr>>>);

impl Variables {
    pub(super) fn set(&mut self, name: &str, value: OsString) {
        Arc::make_mut(&mut self.0).insert(name.into(), value.into());
    }

    pub(super) fn get(&self, name: &str) -> Option<&OsStr> {
        self.0.get(name).map(|value| &**value)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &OsStr)> {
        self.0.iter().map(|(name, value)| (&**name, &**value))
    }

    /// As in cron, the inherited `SHELL` does not count.
    pub(crate) fn shell(&self) -> &OsStr {
        self.get("SHELL").filter(|shell| !shell.is_empty()).unwrap_or(OsStr::new("/bin/sh"))
    }

    pub(super) fn zone(&self) -> Option<&str> {
        self.get(ZONE)?.to_str().filter(|zone| !zone.is_empty())
    }

    /// Leaves out the variables that are meant for cron, and not for the command.
    pub(super) fn are_like(&self, other: &Self) -> bool {
        let is_for_command = |(name, _): &(&str, &OsStr)| ![ZONE, MAIL].contains(name);
        Arc::ptr_eq(&self.0, &other.0) || self.iter().filter(is_for_command).eq(other.iter().filter(is_for_command))
    }
}

/// Returns the name and the value, unless the line sets no variable.
pub(super) fn assignment(line: &str) -> Result<Option<(&str, &str)>, String> {
    let Some((name, value)) = line.split_once('=') else { return Ok(None) };
    let name = name.trim_matches(BLANKS);
    if name.strip_prefix("export").is_some_and(|rest| rest.starts_with(BLANKS)) {
        return Err("a crontab has no `export`; write NAME=value".to_owned());
    }
    let name = unquoted(name).unwrap_or(name);
    if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c)) {
        return Ok(None);
    }
    let value = unquoted(value.trim_matches(BLANKS)).ok_or_else(|| {
        format!("the value of {name} begins with a quote, but does not end with it; put a comment on a line of its own")
    })?;
    Ok(Some((name, value)))
}

/// `None` if a quote at the beginning has no partner at the end.
fn unquoted(text: &str) -> Option<&str> {
    match text.chars().next() {
        Some(quote @ ('"' | '\'')) => text[1..].strip_suffix(quote),
        _ => Some(text),
    }
}

pub(super) fn check(name: &str, value: &str, is_after_job: bool, warnings: &mut Vec<String>) -> Result<(), String> {
    match name {
        _ if value.is_empty() => {}
        ZONE if Period::DAY.in_time_zone(value).is_err() => {
            return Err(format!(
                "the time zone {} is unknown; write a name such as Europe/Berlin or UTC",
                shown(value)
            ));
        }
        MAIL => warnings.push("dlock sends no mail; `dlock jobs` and `dlock exporter` report failures".to_owned()),
        "RANDOM_DELAY" => warnings.push("RANDOM_DELAY has no effect; each job starts at its scheduled time".to_owned()),
        _ if value.contains(&format!("${name}")) || value.contains(&format!("${{{name}}}")) => {
            warnings.push(format!("as in cron, ${name} is not expanded here; write the whole value"));
        }
        _ => {}
    }
    if is_after_job && name != MAIL {
        warnings
            .push(format!("as in cron, {name} applies only to the jobs below it; for all jobs, move it to the top"));
    }
    Ok(())
}
