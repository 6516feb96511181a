//! `dlock jobs` and `dlock forget`: the recorded runs of jobs.

use super::ls::{as_json, collect, report_unreadable, screen_width};
use crate::cli::StoreArgs;
use crate::exit::{Failure, HELD_BY_OTHERS, print_message};
use crate::{keys, store, text};
use dlocks::__private::{JobState, JobStatus, ONLY_STARTED, open_failure, status, stored_schedule};
use dlocks::{JobHistory, JobPause, JobRun, Locks, RunState};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

/// Each replica of `dlock cron` holds this shared lock. No job has this key, because no name has an `@`.
pub(super) const REPLICAS: &str = "cron/@replicas";
pub(super) const LIST: &str = "`dlock jobs` lists the jobs";
/// How many keys a suggestion names.
const MOST_SUGGESTIONS: usize = 3;

pub(crate) async fn jobs(store: &StoreArgs, prefix: &str, json: bool) -> Result<ExitCode, Failure> {
    let locks = store::connect_to_look(store, print_message).await?;
    let (mut found, unreadable) = collect(locks.jobs(prefix)).await;
    found.sort_by(|a, b| a.key.cmp(&b.key));
    if found.is_empty() && unreadable.is_empty() {
        keys::explain_pattern(prefix);
        let under = if prefix.is_empty() { String::new() } else { format!(" under {prefix:?}") };
        text::print(&if json { String::new() } else { format!("no job has a recorded run{under}\n") })?;
        if !json && let Some(suggestion) = suggestion(&locks, prefix).await {
            print_message(&suggestion);
        }
    }
    let chosen = found.iter().find(|job| job.key.as_str() == prefix);
    let has_replica = match chosen {
        Some(job) if !json => has_living_replica(&locks, job).await,
        _ => false,
    };
    text::print(&if json { as_json(&found)? } else { as_text(&found, prefix, has_replica) })?;
    Ok(report_unreadable(unreadable))
}

/// Says why the store may not know a job that the user wants to change.
pub(super) async fn advice_for_unknown(locks: &Locks, key: &str) -> Option<String> {
    match suggestion(locks, key).await {
        None if is_line_key(key) => Some(
            "`dlock jobs` lists all entries but those with `everywhere` or `@reboot`, which are not in the store"
                .to_owned(),
        ),
        suggestion => suggestion,
    }
}

/// Names the jobs whose keys have `name` after a slash, as `cron/report` has `report`.
async fn suggestion(locks: &Locks, name: &str) -> Option<String> {
    if name.is_empty() {
        return None;
    }
    let part = format!("/{name}");
    let (jobs, _) = collect(locks.jobs("")).await;
    let mut keys: Vec<_> = jobs.iter().map(|job| job.key.as_str()).filter(|key| key.contains(&part)).collect();
    keys.sort_by_key(|key| (!key.ends_with(&part), *key));
    let quoted: Vec<_> = keys.iter().take(MOST_SUGGESTIONS).map(|key| format!("{key:?}")).collect();
    if quoted.is_empty() { None } else { Some(format!("did you mean {}?", quoted.join(" or "))) }
}

/// Whether the store shows a replica of the crontab that has this line. After an error, it shows none.
pub(super) async fn has_living_replica(locks: &Locks, job: &JobHistory) -> bool {
    let key = job.key.as_str();
    let prefix = match key.find("/cron/") {
        _ if key.starts_with("cron/") => "",
        Some(end) => &key[..=end],
        None => return false,
    };
    locks.inspect(&format!("{prefix}{REPLICAS}")).await.is_ok_and(|info| info.is_held())
}

/// Each job has one line. If one is too wide for the screen, the keys get lines of their own. The job with the key
/// `chosen` shows more.
fn as_text(jobs: &[JobHistory], chosen: &str, has_replica: bool) -> String {
    let width = screen_width().unwrap_or(usize::MAX);
    let one_line = |job: &JobHistory| format!("{}: {}", job.key, summary(job).join(", "));
    let is_stacked = jobs.iter().any(|job| one_line(job).chars().count() > width);
    let mut lines = Vec::new();
    for job in jobs {
        if is_stacked {
            lines.push(job.key.to_string());
            lines.extend(filled(summary(job).iter().map(String::as_str), ", ", width));
        } else {
            lines.push(one_line(job));
        }
        if job.key.as_str() == chosen {
            let remarks = schedules(job).into_iter().chain(remark(job, has_replica));
            lines.extend(remarks.flat_map(|remark| filled(remark.split(' '), " ", width)));
            lines.extend(runs(job, width));
        }
    }
    lines.iter().map(|line| text::printable(line) + "\n").collect()
}

/// Puts as many parts on each indented line as fit. A part that is wider than the screen is broken between its words.
pub(super) fn filled<'a>(parts: impl Iterator<Item = &'a str>, separator: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for part in parts {
        let length = part.chars().count();
        match lines.last_mut() {
            Some(line) if line.chars().count() + separator.len() + length <= width => line.extend([separator, part]),
            _ if length + 2 > width && part.contains(' ') => lines.extend(filled(part.split(' '), " ", width)),
            _ => lines.push(format!("  {part}")),
        }
    }
    lines
}

pub(super) fn running(job: &JobHistory) -> Option<&JobRun> {
    job.runs.first().filter(|run| run.state == RunState::Running)
}

pub(super) fn is_line(job: &JobHistory) -> bool {
    is_line_key(job.key.as_str())
}

/// Whether the key is of the kind that `dlock cron` gives to lines, with or without the prefix.
fn is_line_key(key: &str) -> bool {
    key.starts_with("cron/") || key.contains("/cron/")
}

fn schedules(job: &JobHistory) -> Vec<String> {
    let described = |(times, zone): (&str, &str)| {
        if let Some(millis) = times.strip_suffix("ms").and_then(|number| number.parse().ok()) {
            return format!("schedule: every {}", humantime::format_duration(Duration::from_millis(millis)));
        }
        let times = match times {
            "1months" => "month",
            "12months" => "year",
            // The store has the seconds too, which a crontab's five fields leave out.
            _ => times.strip_prefix("0 ").unwrap_or(times),
        };
        let zone = match zone.parse::<i32>() {
            Ok(offset) => {
                let sign = if offset < 0 { '-' } else { '+' };
                format!("UTC{sign}{:02}:{:02}", offset.abs() / 3_600, offset.abs() / 60 % 60)
            }
            Err(_) => zone.to_owned(),
        };
        format!("schedule: '{times}' in {zone}")
    };
    stored_schedule(job).into_iter().map(described).collect()
}

/// Says why the job does not hold its lock now.
fn remark(job: &JobHistory, has_replica: bool) -> Option<String> {
    let is_only_started = job.runs.first().is_some_and(|run| run.detail.as_deref() == Some(ONLY_STARTED));
    if running(job).is_some() {
        None
    } else if is_only_started && status(job).state == JobState::Done {
        Some("its most recent run has started, and has no result yet".to_owned())
    } else {
        Some(format!("not running: {}", why_not_running(job, has_replica)))
    }
}

fn why_not_running(job: &JobHistory, has_replica: bool) -> String {
    let JobStatus { state, scheduled_at, is_polled } = status(job);
    let time = scheduled_at.map_or_else(|| "its last scheduled time".to_owned(), text::time);
    match state {
        JobState::Retired => "it is retired, because its entry was removed from the crontab".to_owned(),
        _ if job.pause.is_some() => "it is paused; `dlock resume` ends that".to_owned(),
        JobState::OnDemand => "it has no schedule, and runs only when it is called".to_owned(),
        JobState::Done if open_failure(job).is_some() => {
            format!("the run for {time} has started, and an entry with overlap never repeats a run")
        }
        JobState::Done => format!("the work for {time} is done"),
        JobState::NotDue => "it waits for its first scheduled time".to_owned(),
        JobState::Covered => format!("it was paused at the scheduled time {time}; `dlock retry` runs it"),
        JobState::Due if has_replica && job.missed_at.is_some() => format!(
            "the run for {time} is late, although a replica is up; it may be waiting for an earlier entry, or be \
             past its late= deadline, which `dlock retry` overrides; the replica's log has the reason"
        ),
        JobState::Due if has_replica => {
            format!("the run for {time} is due, and a replica is up; if the run is late, earlier late entries go first")
        }
        JobState::Unfinished if has_replica => {
            format!(
                "the run for {time} waits for an earlier late entry, or has no attempts left; `dlock retry` gives \
                 new attempts"
            )
        }
        JobState::Due if is_polled && job.missed_at.is_some() && is_line(job) => {
            format!(
                "no replica has started the run for {time}; check that one is up, or if the late= deadline has \
                 passed, use `dlock retry`"
            )
        }
        JobState::Due if is_polled && job.missed_at.is_some() => {
            format!("no replica has started the run for {time}; check that one is up, and read its log")
        }
        JobState::Due if is_polled => format!("the run for {time} is due, and waits for a replica"),
        JobState::Unfinished if is_polled => {
            format!("the run for {time} has no attempts left, or no replica is up; `dlock retry` gives new attempts")
        }
        JobState::Due | JobState::Unfinished => format!("the run for {time} has not succeeded, and waits for a call"),
        JobState::Backoff(until) => format!("the next attempt, if one is left, starts at {}", text::time(until)),
        JobState::OutOfAttempts(dlocks::__private::ALL_ATTEMPTS) => {
            format!("the run for {time} has failed, but may have done its work; only `dlock retry` lets it run again")
        }
        JobState::OutOfAttempts(used) => {
            format!("attempt {used} for {time} has not succeeded; if that was the last, `dlock retry` gives new ones")
        }
    }
}

/// What the list says of a job, beginning with the last outcome.
fn summary(job: &JobHistory) -> Vec<String> {
    let last = open_failure(job).or(job.runs.first());
    let success = match &job.last_success {
        _ if last.is_none_or(|last| last.state == RunState::Succeeded) => None,
        Some(run) => Some(format!("last success {}", text::ago(Some(run.started)))),
        None => Some("no success yet".to_owned()),
    };
    let parts = [
        Some(last.map_or_else(|| "no run yet".to_owned(), outcome)),
        success,
        (status(job).state == JobState::Retired).then(|| "RETIRED".to_owned()),
        job.overdue_at.is_some_and(|at| at <= SystemTime::now()).then(|| "OVERDUE".to_owned()),
        job.missed_at.map(|at| format!("MISSED {}", text::time(at))),
        job.pause.as_ref().map(|paused| pause(paused).replacen("paused", "PAUSED", 1)),
        job.next_at.map(|at| format!("next {}", text::time(at))),
    ];
    parts.into_iter().flatten().collect()
}

fn outcome(run: &JobRun) -> String {
    let details =
        [Some(text::ago(Some(run.started))), run.id.as_ref().map(|id| format!("for {id}")), run.detail.clone()];
    format!("{} ({})", run.state, joined(details))
}

pub(super) fn pause(pause: &JobPause) -> String {
    let until = pause.until.map(|until| format!(" until {}", text::time(until))).unwrap_or_default();
    let details = [Some(text::ago(Some(pause.since))), Some(format!("by {:?}", pause.by)), pause.reason.clone()];
    format!("paused{until} ({})", joined(details))
}

fn joined(parts: impl IntoIterator<Item = Option<String>>) -> String {
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn runs(job: &JobHistory, width: usize) -> Vec<String> {
    let state_width = job.runs.iter().map(|run| run.state.to_string().len()).fold(11, usize::max);
    let mut lines = Vec::new();
    for run in &job.runs {
        let took = run.duration.map_or_else(|| "-".to_owned(), text::rounded);
        let columns = format!("  {}  {:state_width$}  {took:7}  ", text::time(run.started), run.state);
        if columns.len() + run.label.chars().count() <= width {
            lines.push(columns + &run.label);
        } else {
            lines.extend([columns.trim_end().to_owned(), format!("      {}", run.label)]);
        }
        lines.extend(run.id.iter().map(|id| format!("      for {id}")));
        lines.extend(run.detail.iter().map(|detail| format!("      {detail}")));
    }
    lines
}

pub(crate) async fn forget(store: &StoreArgs, key: &str) -> Result<ExitCode, Failure> {
    let locks = store::connect_existing(store, print_message).await?;
    // Its run could no longer record a success.
    if let Some(run) = running(&locks.job(key).history().await?) {
        let message = format!("the job {key:?} is running as {:?}; forget it when that run has ended", run.label);
        return Err(Failure::new(HELD_BY_OTHERS, message));
    }
    if !locks.job(key).forget().await? {
        let advice = advice_for_unknown(&locks, key).await.unwrap_or_else(|| LIST.to_owned());
        let message = format!("the job {key:?} has no recorded run; {advice}");
        return Err(Failure::new(HELD_BY_OTHERS, message));
    }
    text::print(&format!("forgot all runs of the job {key:?}\n"))?;
    Ok(ExitCode::SUCCESS)
}
