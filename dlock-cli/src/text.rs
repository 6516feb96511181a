//! Human-readable text about locks.

use comfy_table::Table;
use dlocks::{HolderInfo, LockInfo};
use std::io::{self, Write};
use std::time::{Duration, SystemTime};

pub(crate) const KEPT_BY_COMMAND: &str = "its dlock has died, but a process of the command still has the file open; \
                                          end that process, or run `dlock break` if it is only a daemon";

/// Formats a duration. Longer durations are rounded more coarsely.
pub(crate) fn duration(duration: Duration) -> String {
    let rounded = match duration.as_millis() {
        0..1_000 => Duration::from_millis(u64::try_from(duration.as_millis()).unwrap_or_default()),
        1_000..60_000 => Duration::from_millis(u64::try_from(duration.as_millis() / 100 * 100).unwrap_or_default()),
        60_000..86_400_000 => Duration::from_secs(duration.as_secs()),
        _ => Duration::from_secs(duration.as_secs() / 60 * 60),
    };
    humantime::format_duration(rounded).to_string()
}

/// Formats a measured time, such as the rest of a lease, with at most two units and without fractions of a second.
pub(crate) fn rounded(time: Duration) -> String {
    let unit = match time.as_secs() {
        0 => return duration(time),
        1..3_600 => 1,
        3_600..86_400 => 60,
        _ => 3_600,
    };
    let seconds = time.saturating_add(Duration::from_millis(500)).as_secs();
    duration(Duration::from_secs(seconds / unit * unit))
}

/// Returns how long ago `since` was, for example `3s ago`, or `-` if the time is not known.
pub(crate) fn ago(since: Option<SystemTime>) -> String {
    let ago = since.map(|since| SystemTime::now().duration_since(since).unwrap_or_default());
    ago.map_or_else(|| "-".to_owned(), |ago| format!("{} ago", rounded(ago)))
}

/// Formats a time in UTC. A damaged record may have one that RFC 3339 can't express.
pub(crate) fn time(time: SystemTime) -> String {
    use std::fmt::Write;
    let mut text = String::new();
    let is_written =
        time >= SystemTime::UNIX_EPOCH && write!(text, "{}", humantime::format_rfc3339_seconds(time)).is_ok();
    if is_written { text } else { "-".to_owned() }
}

/// Names locks in a sentence.
pub(crate) fn locks<'a>(keys: impl Iterator<Item = &'a str>) -> String {
    let keys: Vec<_> = keys.map(|key| format!("{key:?}")).collect();
    format!("the lock{} {}", if keys.len() == 1 { "" } else { "s" }, keys.join(", "))
}

/// Whether a character could move a terminal's cursor, begin a line, or change the writing direction.
fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{061c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces control characters.
pub(crate) fn printable(text: &str) -> String {
    text.chars().map(|c| if is_control(c) { char::REPLACEMENT_CHARACTER } else { c }).collect()
}

/// Escapes the control characters that JSON allows in strings. The text stands for the same value afterwards.
pub(crate) fn printable_json(json: &str) -> String {
    let escape = |c: char| if c != '\n' && is_control(c) { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() };
    json.chars().map(escape).collect()
}

/// Returns the label of a holder, or its id if it has no label.
pub(crate) fn holder_name(holder: &HolderInfo) -> String {
    match holder.label.as_deref() {
        Some(label) if !label.is_empty() => format!("{label:?}"),
        _ => format!("{} ({})", printable(holder.id.as_str()), why_unlabelled(holder)),
    }
}

/// Says why a holder has no label.
pub(crate) fn why_unlabelled(holder: &HolderInfo) -> &'static str {
    if holder.has_left { "a client that has just left; the lock changes hands quickly" } else { "not a dlock client" }
}

/// Formats a holder for a message to the user.
pub(crate) fn holder(holder: &HolderInfo) -> String {
    let name = holder_name(holder);
    let since = holder.since.and_then(|since| SystemTime::now().duration_since(since).ok());
    let since = since.map_or_else(String::new, |held| format!(" for {}", rounded(held)));
    let end = end_of_hold(holder).map_or_else(String::new, |end| format!(", {end}"));
    format!("{name}{since}{end}")
}

/// Says when a holder loses its lock, unless it renews the lease.
pub(crate) fn end_of_hold(holder: &HolderInfo) -> Option<String> {
    if holder.is_kept_by_command {
        return Some(KEPT_BY_COMMAND.to_owned());
    }
    holder.remaining.map(|left| format!("lease ends in {}", rounded(left)))
}

/// Formats a list of a lock's holders, followed by the number of waiters.
pub(crate) fn holders(info: &LockInfo) -> String {
    let holders: Vec<_> = info.holders.iter().map(holder).collect();
    let holders = if holders.is_empty() { "no client at the moment".to_owned() } else { holders.join("; ") };
    let holders = permits(info).map_or_else(|| holders.clone(), |permits| format!("{holders}; {permits}"));
    match info.waiters.as_ref().map(Vec::len) {
        None | Some(0) => holders,
        Some(1) => format!("{holders}; 1 waits"),
        Some(count) => format!("{holders}; {count} wait"),
    }
}

/// Names the number of permits in force, which is the smallest among the holders, and a smaller one that a waiter
/// brings.
pub(crate) fn permits(info: &LockInfo) -> Option<String> {
    let limit = |mode| if let Some(dlocks::Mode::Permit { limit }) = mode { Some(limit) } else { None };
    let in_force = info.holders.iter().filter_map(|holder| limit(holder.mode)).min()?;
    let lower =
        info.waiters.iter().flatten().filter_map(|waiter| limit(waiter.mode)).min().filter(|lower| *lower < in_force);
    let lower = lower.map(|lower| format!(", but a waiter allows only {lower}")).unwrap_or_default();
    Some(format!("permits in force {in_force}, in use {}{lower}", info.holders.len()))
}

/// Explains a lock that never becomes free, because its key has another program's data.
pub(crate) fn foreign_data(info: &LockInfo) -> Option<String> {
    info.holders.iter().any(|holder| holder.is_foreign_data).then(|| {
        format!(
            "the key {:?} has another program's value without an expiry; if that is data and not a lock, give all \
             clients a prefix (--prefix), or delete the value with `dlock break --force KEY` under the current \
             prefix. Neither excludes that program",
            info.key.as_str()
        )
    })
}

/// Returns the lines of a table without trailing spaces.
pub(crate) fn lines(table: &mut Table) -> String {
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

/// Prints to standard output. Ignores a closed pipe, as in `dlock ls | head`.
pub(crate) fn print(text: &str) -> io::Result<()> {
    match io::stdout().write_all(text.as_bytes()).and_then(|()| io::stdout().flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        printed => printed,
    }
}

/// One word for a shell.
pub(crate) fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_replaced() {
        assert_eq!(printable("caf\u{e9} \u{1b}[2K\rjob\u{202e}x"), "caf\u{e9} \u{fffd}[2K\u{fffd}job\u{fffd}x");
    }

    #[test]
    fn measured_times_are_rounded() {
        for (millis, text) in
            [(5, "5ms"), (28_900, "29s"), (61_400, "1m 1s"), (3_725_000, "1h 2m"), (90_061_000, "1day 1h")]
        {
            assert_eq!(rounded(Duration::from_millis(millis)), text);
        }
    }

    #[test]
    fn duration_has_at_most_three_units() {
        for (millis, text) in [(5, "5ms"), (1_234, "1s 200ms"), (61_999, "1m 1s"), (90_061_000, "1day 1h 1m")] {
            assert_eq!(duration(Duration::from_millis(millis)), text);
        }
    }
}
