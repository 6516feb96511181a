//! `dlock bench`: benchmarks locks on a live store.

use crate::cli::StoreArgs;
use crate::exit::{Failure, HELD_BY_OTHERS, SOFTWARE, print_message};
use crate::{store, text};
use dlock_bench::{
    ClientPerTask, Dlock, MeasureOptions, Report, Role, Row, Subject, SubjectSpec, Workload, histogram, rate_text,
    time_text,
};
use futures_util::{FutureExt, StreamExt};
use indicatif::{ProgressBar, ProgressStyle};
use std::fmt::Write;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

/// `dlock bench` holds this lock while it runs, so that only one benchmark runs at a time. The other keys start with
/// `dlock-bench-`. Every run uses the same keys, because some stores keep a record of every key that was ever locked.
const KEY: &str = "dlock-bench";

/// The number of clients in the workload that sends every hand-over through the store.
const CLIENTS: u32 = 4;

/// The workload whose times say how long the lock is idle between two holders.
const LONG_HOLDS: &str = "2 clients × 100 ms";

pub(crate) async fn bench(store: &StoreArgs, quick: bool, json: bool) -> Result<ExitCode, Failure> {
    let locks = store::connect(store, Some("dlock bench".to_owned())).await?;
    let Some(alone) = locks.lock(KEY).try_acquire().await? else {
        let holders = text::holders(&locks.inspect(KEY).await?);
        let message = format!("another benchmark seems to run: {KEY:?} is held by {holders}; try again later");
        return Err(Failure::new(HELD_BY_OTHERS, message));
    };
    let report = measure_store(store, quick).await?;
    let text = if json { as_json(&report).map_err(std::io::Error::from)? } else { shown(&report) };
    text::print(&text)?;
    for not_run in &report.not_run {
        print_message(&format!("{}: {}", not_run.what, not_run.why));
    }
    let own = alone.key().to_string();
    let mut left = locks.list(KEY);
    while let Some(lock) = left.next().await {
        match lock {
            Ok(lock) if [own.as_str(), KEY].contains(&lock.key.as_str()) => {}
            Ok(lock) => print_message(&format!(
                "{:?} is still held by {}; the lock is free after its TTL",
                lock.key.as_str(),
                text::holders(&lock)
            )),
            Err(error) => print_message(&error.chain().to_string()),
        }
    }
    if let Err(error) = alone.release().await {
        print_message(&error.chain().to_string());
    }
    let overlaps: u64 = report.rows.iter().map(|row| row.overlaps).sum();
    if overlaps > 0 {
        print_message(&format!(
            "two clients held the same lock at the same time, {overlaps} times: do not trust locks on this store"
        ));
    }
    Ok(if report.not_run.is_empty() && overlaps == 0 { ExitCode::SUCCESS } else { SOFTWARE.into() })
}

async fn measure_store(store: &StoreArgs, quick: bool) -> Result<Report, Failure> {
    let config = store::config(store::url(store)?, store);
    let store = store.clone();
    let connect = move || {
        let config = config.clone();
        let store = store.clone();
        async move { store::open(&store, &config).await }.boxed()
    };
    let dlock = Dlock::new(connect);
    let one_client: Arc<dyn Subject> = Arc::new(dlock.clone());
    let (rounds, round) = if quick { (1, Duration::from_millis(500)) } else { (3, Duration::from_secs(1)) };
    let options = MeasureOptions { store: "store".to_owned(), rounds, round, key_prefix: format!("{KEY}-") };
    let none = Duration::ZERO;
    let between_clients = Workload { name: clients_workload(), ..Workload::crowd(CLIENTS, none) };
    let long_holds = Workload { name: LONG_HOLDS.to_owned(), tasks: 2, processes: 1, ..Workload::long_holds() };
    let workloads = [
        (Workload::lone(), one_client.clone()),
        (Workload::spread(64), one_client.clone()),
        (Workload::crowd(2, none), one_client.clone()),
        (Workload::crowd(16, none), one_client.clone()),
        (Workload::crowd(64, none), one_client),
        (between_clients, Arc::new(ClientPerTask::new(Arc::new(dlock.clone()), CLIENTS))),
        (long_holds, Arc::new(ClientPerTask::new(Arc::new(dlock), 2))),
    ];
    let bar = ProgressBar::new(workloads.len() as u64);
    bar.set_style(ProgressStyle::with_template("[{bar:30}] {msg}").unwrap_or_else(|_| ProgressStyle::default_bar()));
    let mut report = Report::default();
    for (workload, subject) in workloads {
        let name = "dlock".to_owned();
        let spec = SubjectSpec { name, role: Role::Dlock, in_process: Some(subject), command: Vec::new(), note: "" };
        bar.set_message(workload.name.clone());
        report.extend(dlock_bench::measure(&[spec], &workload, &options, None, &|_| ()).await);
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(report)
}

fn clients_workload() -> String {
    format!("{CLIENTS} clients × 1 key")
}

/// Scripts may know the field `subject` as `contender`, and the workload of one task as "lone pair". A row has only one
/// name, so that workload's row is repeated at the end, and `same_as` marks the copy.
fn as_json(report: &Report) -> serde_json::Result<String> {
    let mut json = serde_json::to_value(report)?;
    if let Some(rows) = json["rows"].as_array_mut() {
        rows.iter_mut().for_each(|row| row["contender"] = row["subject"].clone());
        if let Some(mut copy) = rows.iter().find(|row| row["workload"] == Workload::lone().name).cloned() {
            copy["same_as"] = std::mem::replace(&mut copy["workload"], "lone pair".into());
            rows.push(copy);
        }
    }
    Ok(serde_json::to_string_pretty(&json)? + "\n")
}

fn shown(report: &Report) -> String {
    let (in_memory, in_store): (Vec<_>, Vec<_>) = report
        .rows
        .iter()
        .partition(|row| row.contended && row.workload != clients_workload() && row.workload != LONG_HOLDS);
    format!(
        "Through the store (a pair is an acquisition and its release; a hand-over gives the lock to a waiting \
         client):\n{}\nBetween the tasks of one client, mostly without the store:\n{}",
        shown_rows(&in_store),
        shown_rows(&in_memory)
    )
}

fn shown_rows(rows: &[&Row]) -> String {
    let mut text = String::new();
    for row in rows {
        let (what, times) = if row.contended { ("hand-overs/s", "wait") } else { ("pairs/s", "pair") };
        let time = |quantile| time_text(row.time_at(quantile));
        let times = if row.workload == LONG_HOLDS { "idle between two holders" } else { times };
        // Writing to a `String` can't fail.
        let _ = writeln!(
            text,
            "{:<20} {:>9} {what}\n  {times} p50 {}, p99 {}, max {}",
            row.workload,
            rate_text(row.rate),
            time(0.5),
            time(0.99),
            time(1.0)
        );
        if row.workload == LONG_HOLDS {
            text += "  each client holds the lock for 100 ms, so only the idle time matters\n";
        }
        if row.tasks == 1 {
            text += "  this share of the pairs took at most:\n";
            text += &histogram(row);
        }
        if row.overlaps > 0 {
            let _ = writeln!(
                text,
                "  TWO CLIENTS HELD THE LOCK AT THE SAME TIME, {} times: do not trust locks on this store",
                row.overlaps
            );
        }
    }
    text
}
