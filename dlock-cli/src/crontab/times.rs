//! The time fields with which a job's line begins.

use super::{first_word, shown};
use dlocks::Period;

pub(super) enum Times {
    /// `@reboot`
    Start,
    Schedule(Period),
    /// For example on 31 February.
    Never,
}

/// Each field's name, its number of values, and their description.
const FIELDS: [(&str, u16, &str); 6] = [
    ("second", 60, "0 to 59"),
    ("minute", 60, "0 to 59"),
    ("hour", 24, "0 to 23"),
    ("day", 31, "1 to 31"),
    ("month", 12, "1 to 12, or JAN to DEC"),
    ("weekday", 7, "0 to 7, or SUN to SAT"),
];
const DAY: usize = 3;
const WEEKDAY: usize = 5;

const NAMES: &str = "january february march april may june july august september october november december sunday \
                     monday tuesday wednesday thursday friday saturday";

const FORM: &str = "write minute, hour, day, month, weekday and the command, as in `0 3 * * * ./report`";

/// Returns the times, and the rest of the line.
pub(super) fn read<'a>(
    line: &'a str,
    zone: Option<&str>,
    warnings: &mut Vec<String>,
) -> Result<(Times, &'a str), String> {
    // With this mark, cronie logs less.
    let line = line.strip_prefix('-').unwrap_or(line).trim_start();
    let (fields, rest) = if line.starts_with('@') {
        let (word, rest) = first_word(line);
        let Some(fields) = nickname(word)? else { return Ok((Times::Start, rest)) };
        (fields.map(str::to_owned), rest)
    } else {
        split(line)?
    };
    let Some(schedule) = parse(&fields)? else { return Ok((Times::Never, rest)) };
    warn_about(&fields, warnings);
    let schedule = match zone {
        Some(zone) => schedule.in_time_zone(zone).map_err(|error| error.to_string())?,
        None => schedule,
    };
    Ok((Times::Schedule(schedule), rest))
}

/// `None` stands for `@reboot`.
fn nickname(word: &str) -> Result<Option<[&'static str; 6]>, String> {
    Ok(Some(match word.to_ascii_lowercase().as_str() {
        "@reboot" => return Ok(None),
        "@hourly" => ["0", "0", "*", "*", "*", "*"],
        "@daily" | "@midnight" => ["0", "0", "0", "*", "*", "*"],
        "@weekly" => ["0", "0", "0", "*", "*", "0"],
        "@monthly" => ["0", "0", "0", "1", "*", "*"],
        "@yearly" | "@annually" => ["0", "0", "0", "1", "1", "*"],
        _ => {
            return Err(format!(
                "{} is not a schedule; write @hourly, @daily, @weekly, @monthly, @yearly, @reboot, or five fields \
                 such as `*/5 * * * *`",
                shown(word)
            ));
        }
    }))
}

/// Returns six fields, with the seconds first.
fn split(line: &str) -> Result<([String; 6], &str), String> {
    let mut fields = Vec::new();
    let mut rest = line;
    while fields.len() < 8 {
        let (word, after) = first_word(rest);
        // `~/bin/report` is a command.
        if word.contains('~') && is_field(&word.replace('~', "0")) {
            return Err("`~` picks a random time, on which the replicas would disagree; write a number".to_owned());
        }
        if !is_field(word) {
            break;
        }
        fields.push(with_short_names(word));
        rest = after;
    }
    match fields.len() {
        5 => fields.insert(0, "0".to_owned()),
        6 => {
            return Err("six time fields are ambiguous, because programs read the first as seconds or the last as \
                        the year; write five, or seven with the seconds first and * as the year"
                .to_owned());
        }
        7 if fields[6] == "*" => fields.truncate(6),
        7 => return Err("the seventh time field is the year, which dlock can't limit; write *".to_owned()),
        _ => {}
    }
    let count = fields.len();
    let fields = fields.try_into().map_err(|_| match first_word(rest).0.chars().find(|c| !c.is_ascii_graphic()) {
        Some(c) if count < 5 => {
            format!("the time fields contain the character U+{:04X}; use plain ASCII", u32::from(c))
        }
        None if count == 0 => format!("this is not an entry, a variable or a comment; {FORM}"),
        None if count < 5 => {
            format!("the {} is missing, or is not a number, range or list; {FORM}", FIELDS[count + 1].0)
        }
        _ => format!("the line has more than seven time fields; {FORM}"),
    })?;
    Ok((fields, rest))
}

/// Whether a word consists of numbers, names and the signs of a time field. `7z` and `./5` are commands.
fn is_field(word: &str) -> bool {
    let is_value = |value: &str| {
        let value = value.to_ascii_lowercase();
        // Supercronic has `L` for the last day, and `W` for the nearest working day.
        let number = value.trim_end_matches(['l', 'w']);
        number.bytes().all(|byte| byte.is_ascii_digit() || b"*?".contains(&byte))
            || NAMES.split(' ').any(|name| name == value || name[..3] == value || name[..3] == *number)
    };
    word.starts_with(|c: char| c.is_ascii_alphanumeric() || "*?".contains(c))
        && word.split([',', '-', '/', '#']).all(is_value)
        && !["w", "l", "ll", "wl"].contains(&word)
}

fn with_short_names(field: &str) -> String {
    NAMES.split(' ').fold(field.to_ascii_lowercase(), |field, name| field.replace(name, &name[..3])).replace('?', "*")
}

/// `None` if each field is valid, but no day matches them all.
fn parse(fields: &[String; 6]) -> Result<Option<Period>, String> {
    if let Ok(schedule) = fields.join(" ").parse() {
        return Ok(Some(schedule));
    }
    for (index, (name, _, values)) in FIELDS.iter().enumerate() {
        let mut alone = ["*"; 6];
        alone[index] = &fields[index];
        if alone.join(" ").parse::<Period>().is_err() {
            let field = shown(&fields[index]);
            return Err(format!("the {name} {field} is not valid; write {values}, and a range from low to high"));
        }
    }
    Ok(None)
}

fn warn_about(fields: &[String; 6], warnings: &mut Vec<String>) {
    let days = [&fields[DAY], &fields[WEEKDAY]];
    if days.iter().all(|field| *field != "*") && days.iter().any(|field| field.starts_with('*')) {
        warnings.push("as in cron, both the day and the weekday must match, because one begins with *".to_owned());
    }
    for (field, (name, count, _)) in fields.iter().zip(FIELDS) {
        if field.strip_prefix("*/").and_then(|step| step.parse::<u16>().ok()).is_some_and(|step| step > count) {
            warnings.push(format!("as in cron, the step of {} matches only the first {name}", shown(field)));
        }
    }
}
