//! `dlock cron --check`: shows what a crontab would run.

use super::file::File;
use crate::crontab::{CronJob, Options};
use crate::exit::Failure;
use crate::text;
use comfy_table::Table;
use dlocks::__private::{next_time, utc_offset, zone_name};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

pub(crate) async fn check(path: &Path) -> Result<ExitCode, Failure> {
    let (_, crontab) = File::open(path).await?;
    let now = SystemTime::now();
    let mut table = Table::new();
    let has_options = crontab.jobs.iter().any(|job| !options(job.options).is_empty());
    let last = if has_options { "OPTIONS" } else { "" };
    table.load_preset(comfy_table::presets::NOTHING).set_header(["KEY", "LINE", "RUNS", "ZONE", "NEXT", last]);
    for job in &crontab.jobs {
        let runs = if job.is_local() { "everywhere" } else { "once" };
        table.add_row([
            job.key.clone(),
            job.line.to_string(),
            runs.to_owned(),
            zones(job),
            next(job, now)?,
            options(job.options),
        ]);
    }
    let folder = text::printable(&std::env::current_dir()?.display().to_string());
    text::print(&format!("{}commands start in {folder}\n", text::lines(&mut table)))?;
    Ok(ExitCode::SUCCESS)
}

/// The options that no other column shows.
fn options(options: Options) -> String {
    let duration = |time| humantime::format_duration(time).to_string().replace(' ', "");
    let words = [
        options.attempts.map(|limit| format!("attempts={limit}")),
        options.may_overlap.then(|| "overlap".to_owned()),
        options.late.map(|time| format!("late={}", duration(time))),
        options.timeout.map(|time| format!("timeout={}", duration(time))),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

fn zones(job: &CronJob) -> String {
    let mut zones: Vec<_> =
        job.schedules.iter().map(|schedule| zone_name(schedule).unwrap_or("local".into())).collect();
    zones.sort();
    zones.dedup();
    if zones.is_empty() { "-".to_owned() } else { text::printable(&zones.join(",")) }
}

fn next(job: &CronJob, now: SystemTime) -> Result<String, Failure> {
    let each = job.schedules.iter().map(|schedule| next_time(schedule, now).map(|at| (at, utc_offset(schedule, at))));
    let first = each.collect::<Result<Vec<_>, _>>()?.into_iter().min();
    Ok(first.map_or_else(|| "at the start".to_owned(), |(at, offset)| with_offset(at, offset.unwrap_or_default())))
}

/// Formats a time as the clocks show it that are `offset` seconds ahead of UTC.
fn with_offset(time: SystemTime, offset: i32) -> String {
    let seconds = offset.unsigned_abs();
    let shift = Duration::from_secs(seconds.into());
    let (shown, sign) = if offset < 0 { (time - shift, '-') } else { (time + shift, '+') };
    text::time(shown).replace('Z', &format!("{sign}{:02}:{:02}", seconds / 3_600, seconds / 60 % 60))
}
