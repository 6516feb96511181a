//! `dlock jobs` and `dlock forget`: the recorded runs of jobs.

use super::ls::{as_json, collect, report_unreadable};
use crate::cli::StoreArgs;
use crate::exit::{Failure, HELD_BY_OTHERS, print_message};
use crate::{keys, store, text};
use dlocks::{JobHistory, JobPause, JobRun, RunState};
use std::process::ExitCode;
use std::time::SystemTime;

pub(crate) async fn jobs(store: &StoreArgs, prefix: &str, json: bool) -> Result<ExitCode, Failure> {
    let locks = store::connect_to_look(store, print_message).await?;
    let (mut found, unreadable) = collect(locks.jobs(prefix)).await;
    found.sort_by(|a, b| a.key.cmp(&b.key));
    if found.is_empty() && unreadable.is_empty() {
        keys::explain_pattern(prefix);
        let under = if prefix.is_empty() { String::new() } else { format!(" under {prefix:?}") };
        text::print(&if json { String::new() } else { format!("no job has a recorded run{under}\n") })?;
    }
    let as_text = |job: &JobHistory| summary(job) + &if job.key.as_str() == prefix { runs(job) } else { String::new() };
    text::print(&if json { as_json(&found)? } else { found.iter().map(as_text).collect() })?;
    Ok(report_unreadable(unreadable))
}

/// One line, which begins with the last outcome.
fn summary(job: &JobHistory) -> String {
    let last = job.runs.first();
    let success = match &job.last_success {
        _ if last.is_none_or(|last| last.state == RunState::Succeeded) => None,
        Some(run) => Some(format!("last success {}", text::ago(Some(run.started)))),
        None => Some("no success yet".to_owned()),
    };
    let parts = [
        Some(last.map_or_else(|| "no run yet".to_owned(), outcome)),
        success,
        job.overdue_at.filter(|at| *at <= SystemTime::now()).map(|_| "OVERDUE".to_owned()),
        job.missed_at.map(|at| format!("MISSED {}", text::time(at))),
        job.pause.as_ref().map(|paused| pause(paused).replacen("paused", "PAUSED", 1)),
        job.next_at.map(|at| format!("next {}", text::time(at))),
    ];
    text::printable(&format!("{}: {}", job.key, joined(parts))) + "\n"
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

fn runs(job: &JobHistory) -> String {
    let width = job.runs.iter().map(|run| run.state.to_string().len()).fold(11, usize::max);
    job.runs.iter().map(|run| run_as_text(run, width)).collect()
}

fn run_as_text(run: &JobRun, state_width: usize) -> String {
    let took = run.duration.map_or_else(|| "-".to_owned(), text::rounded);
    let first =
        format!("  {}  {:state_width$}  {took:7}  {}", text::time(run.started), run.state.to_string(), run.label);
    let more = [run.id.as_ref().map(|id| format!("for {id}")), run.detail.clone()];
    let more = more.into_iter().flatten().map(|line| format!("      {line}"));
    std::iter::once(first).chain(more).map(|line| text::printable(&line) + "\n").collect()
}

pub(crate) async fn forget(store: &StoreArgs, key: &str) -> Result<ExitCode, Failure> {
    let locks = store::connect_existing(store, print_message).await?;
    // Its run could no longer record a success.
    if let Some(run) = locks.job(key).history().await?.runs.first().filter(|run| run.state == RunState::Running) {
        let message = format!("the job {key:?} is running as {:?}; forget it when that run has ended", run.label);
        return Err(Failure::new(HELD_BY_OTHERS, message));
    }
    if !locks.job(key).forget().await? {
        let message = format!("the job {key:?} has no recorded run; `dlock jobs` lists the jobs");
        return Err(Failure::new(HELD_BY_OTHERS, message));
    }
    text::print(&format!("forgot all runs of the job {key:?}\n"))?;
    Ok(ExitCode::SUCCESS)
}
