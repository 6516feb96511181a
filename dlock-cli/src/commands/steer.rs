//! `dlock pause`, `dlock resume` and `dlock retry`: steer a job on all machines.

use super::jobs;
use crate::cli::{PauseArgs, StoreArgs};
use crate::exit::{Failure, HELD_BY_OTHERS, USAGE, print_message};
use crate::{store, text};
use dlocks::__private::utc_offset;
use dlocks::__private::{JobState, open_failure, status};
use dlocks::{ErrorKind, JobHistory, Locks, Period};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

pub(crate) async fn pause(store: &StoreArgs, args: &PauseArgs) -> Result<ExitCode, Failure> {
    let until = end_of(args)?;
    let key = &args.key;
    let locks = store::connect_existing(store, print_message).await?;
    let job = locks.job(key);
    with_suggestion(job.pause(args.reason.as_deref(), until).await, &locks, key).await?;
    let end = until.map_or_else(|| "`dlock resume`".to_owned(), text::time);
    text::print(&format!("paused the job {key:?} until {end}\n"))?;
    // The pause is made, so a failure of this read must not look like its failure.
    if let Ok(history) = job.history().await
        && let Some(run) = jobs::running(&history)
    {
        text::print(&format!("the run by {:?} continues; `dlock break` ends it\n", run.label))?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn resume(store: &StoreArgs, key: &str) -> Result<ExitCode, Failure> {
    let locks = store::connect_existing(store, print_message).await?;
    let job = locks.job(key);
    if job.resume().await? {
        text::print(&format!("resumed the job {key:?}; runs missed during the pause are skipped\n"))?;
    } else if is_unknown(&job.history().await?) {
        let advice = jobs::advice_for_unknown(&locks, key).await.unwrap_or_else(|| jobs::LIST.to_owned());
        return Err(Failure::new(USAGE, format!("the job {key:?} is unknown; {advice}")));
    } else {
        text::print(&format!("the job {key:?} is not paused\n"))?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn retry(store: &StoreArgs, key: &str) -> Result<ExitCode, Failure> {
    let locks = store::connect_existing(store, print_message).await?;
    let job = locks.job(key);
    let history = job.history().await?;
    let status = status(&history);
    if !with_suggestion(job.retry().await, &locks, key).await? {
        let advice = match status.state {
            JobState::Retired => {
                "is retired, so no replica would run it; if its entry has changed, retry the new key that `dlock \
                 jobs` shows, or else run the command by hand"
            }
            _ if open_failure(&history).is_some() => {
                "has overlap, so it never repeats a run; run the entry's command by hand"
            }
            _ if jobs::is_line(&history) => "has no failed run to retry; run the entry's command by hand",
            JobState::NotDue => &format!("waits for its first scheduled time; {}", how_to_force(key, &history)),
            _ => &format!("has no failed period or id to retry; {}", how_to_force(key, &history)),
        };
        return Err(Failure::new(HELD_BY_OTHERS, format!("the job {key:?} {advice}")));
    }
    let time = status.scheduled_at.map(|at| format!(" for {}", text::time(at))).unwrap_or_default();
    let what_follows = if history.pause.is_some() {
        "none starts during its pause"
    } else if jobs::running(&history).is_some() {
        "none starts until its current run ends"
    } else if status.state == JobState::OnDemand {
        "call it again, unless a running service has spawned it"
    } else if !status.is_polled {
        "no replica waits for them, so call it again, for example with `dlock run`"
    } else if jobs::has_living_replica(&locks, &history).await {
        "a replica starts it within a minute, unless it must wait for a late entry that was scheduled earlier"
    } else if jobs::is_line(&history) {
        "check that a replica runs, which then starts it after the late entries that were scheduled earlier"
    } else if history.missed_at.is_some() {
        "it has missed a scheduled run, so check that a replica runs, which then starts it within a minute"
    } else {
        "a running service uses them within a minute"
    };
    text::print(&format!("the job {key:?} has new attempts{time}; {what_follows}\n"))?;
    if let Some(pause) = &history.pause {
        print_message(&format!("warning: the job is {}; `dlock resume` ends that", jobs::pause(pause)));
    }
    Ok(ExitCode::SUCCESS)
}

/// `--force` needs the option that makes the command a job.
fn how_to_force(key: &str, history: &JobHistory) -> String {
    let option = match history.runs.first() {
        Some(run) if run.id.is_some() => "--once-for ID",
        Some(run) if run.period.is_none() => "--history",
        _ => "--once-per PERIOD",
    };
    format!(
        "to run it anyway, add --force to its usual command, as in `dlock run {option} --force {} -- COMMAND`, or use \
         `force` in Rust or Python",
        text::quoted(key)
    )
}

/// Adds the keys that the user may have meant to the error about an unknown job.
async fn with_suggestion<T>(result: dlocks::Result<T>, locks: &Locks, key: &str) -> Result<T, Failure> {
    let error = match result {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    let suggestion =
        if error.kind() == ErrorKind::InvalidKey { jobs::advice_for_unknown(locks, key).await } else { None };
    let mut failure = Failure::from(error);
    failure.message.extend(suggestion.map(|suggestion| format!("; {suggestion}")));
    Err(failure)
}

fn is_unknown(history: &JobHistory) -> bool {
    history.runs.is_empty() && history.next_at.is_none()
}

fn end_of(args: &PauseArgs) -> Result<Option<SystemTime>, Failure> {
    let now = SystemTime::now();
    let (end, advice) = match (args.time, &args.until) {
        (Some(time), _) => (now.checked_add(time), "--for must be longer than 0s, and end before the year 10000"),
        (None, Some(until)) => (
            parse_time(until),
            "--until needs a time in the future, such as '2030-01-31 08:00' on this machine's clock, or \
             2030-01-31T08:00:00+01:00",
        ),
        (None, None) => return Ok(None),
    };
    end.filter(|end| *end > now && text::time(*end) != "-").map(Some).ok_or_else(|| Failure::new(USAGE, advice))
}

/// Reads RFC 3339. The seconds or the whole time of day may be missing. A time without an offset is local.
fn parse_time(text: &str) -> Option<SystemTime> {
    let text = text.trim().to_ascii_uppercase();
    let (date, rest) = text.split_at_checked(10)?;
    let rest = if rest.is_empty() { "00:00" } else { rest.strip_prefix(['T', ' '])? };
    let (clock, zone) = rest.split_at(rest.find(['Z', '+', '-', ' ']).unwrap_or(rest.len()));
    let seconds = if clock.len() == 5 { ":00" } else { "" };
    let shown = humantime::parse_rfc3339(&format!("{date}T{clock}{seconds}Z")).ok()?;
    let before = |offset: i32| {
        let shift = Duration::from_secs(offset.unsigned_abs().into());
        if offset < 0 { shown.checked_add(shift) } else { shown.checked_sub(shift) }
    };
    match zone.trim_start() {
        "Z" | "UTC" => Some(shown),
        // The first offset is wrong if the clocks change nearby.
        "" => before(utc_offset(&Period::DAY, before(utc_offset(&Period::DAY, shown)?)?)?),
        zone => {
            let digits = zone.strip_prefix(['+', '-'])?.replace(':', "");
            let (hours, minutes) = digits.split_at_checked(2)?;
            let hours = hours.parse::<u8>().ok().filter(|hours| *hours < 24)?;
            let minutes =
                if minutes.is_empty() { 0 } else { minutes.parse::<u8>().ok().filter(|minutes| *minutes < 60)? };
            let offset = i32::from(hours) * 3_600 + i32::from(minutes) * 60;
            before(if zone.starts_with('-') { -offset } else { offset })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_of_a_time_counts() {
        for text in
            ["2030-01-31T07:00:00Z", "2030-01-31 08:00+01:00", "2030-01-31t01:30-0530", "2030-01-31 07:00:00 UTC"]
        {
            assert_eq!(parse_time(text).map(text::time).as_deref(), Some("2030-01-31T07:00:00Z"), "{text}");
        }
        for text in ["08:00", "tomorrow", "31.01.2030", "2030-02-31", "2030-01-31 08:00 CET", "2030-01-31 08:00+25"] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }
}
