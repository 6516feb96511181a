//! Formats a report as tables, for Markdown and for a terminal.

use crate::report::{Report, Row};
use crate::spec::Role;
use crate::stats::{rate_text, time_text};
use crate::workload::Workload;
use comfy_table::{CellAlignment, Table, presets};
use std::fmt::Write;
use std::time::Duration;

/// The columns for uncontended workloads.
const PAIR_COLUMNS: &[&str] =
    &["", "ratio", "lowest–highest", "pairs/s", "p50", "p99", "max", "requests per pair", "turns per task (min–max)"];
/// The columns for contended workloads.
const HAND_OVER_COLUMNS: &[&str] = &[
    "",
    "ratio",
    "lowest–highest",
    "hand-overs/s",
    "wait p50",
    "p99",
    "max",
    "requests per hand-over",
    "turns per task (min–max)",
];
/// The additional columns for workloads with several processes.
const PROCESS_COLUMNS: &[&str] = &["hand-overs to another process", "turns per process (min–max)", "longest wait"];

/// Formats a report as Markdown.
pub fn markdown(report: &Report) -> String {
    let mut text = String::new();
    for note in &report.notes {
        let _ = writeln!(text, "- {note}");
    }
    text += &summary(report);
    for store in report.stores() {
        let _ = writeln!(text, "\n## {store}");
        for workload in workloads(report, store) {
            let rows = rows(report, store, workload);
            let columns = columns(&rows);
            let _ = writeln!(text, "\n**{workload}**\n");
            let _ = writeln!(text, "| {} |\n|---|{}", columns.join(" | "), "---:|".repeat(columns.len() - 1));
            for row in &rows {
                let mut cells = cells(row);
                if row.role == Role::Dlock {
                    cells[0] = format!("**{}**", cells[0]);
                }
                let _ = writeln!(text, "| {} |", cells.join(" | "));
            }
        }
        text += &remarks(report, store);
    }
    text
}

/// Shows dlock in the most important workloads.
fn summary(report: &Report) -> String {
    let no_work = Duration::ZERO;
    let columns = [
        (Workload::lone(), "1 task, pairs/s"),
        (Workload::spread(64), "64 keys, pairs/s"),
        (Workload::crowd(1, no_work).in_processes(16), "16 processes, hand-overs/s"),
        (Workload::long_holds(), "idle between two holders of 100 ms"),
        (Workload::crowd(64, no_work), "inside one process, hand-overs/s"),
    ];
    let is_measured = |(workload, _): &(Workload, &str)| report.rows.iter().any(|row| row.workload == workload.name);
    let (measured, headings): (Vec<_>, Vec<_>) = columns.into_iter().filter(is_measured).unzip();
    if measured.is_empty() {
        return String::new();
    }
    let mut text = format!(
        "\n| **dlock** (ratio to the baseline) | {} |\n|---|{}\n",
        headings.join(" | "),
        "---:|".repeat(measured.len())
    );
    for store in report.stores() {
        let cells = measured.iter().map(|workload| summary_cell(workload, &rows(report, store, &workload.name)));
        let _ = writeln!(text, "| {store} | {} |", cells.collect::<Vec<_>>().join(" | "));
    }
    text
}

fn summary_cell(workload: &Workload, rows: &[&Row]) -> String {
    let is_idle_time = workload.measures_idle_time();
    let Some(dlock) = rows.iter().find(|row| row.role == Role::Dlock) else { return "-".to_owned() };
    let figure = if is_idle_time { time_text(dlock.time_at(0.5)) } else { rate_text(dlock.rate) };
    let ratio = dlock.ratio.filter(|_| !is_idle_time).map(|(ratio, ..)| format!(" ({})", ratio_text(ratio)));
    format!("**{figure}**{}", ratio.unwrap_or_default())
}

/// Formats a report for a terminal.
pub fn tables(report: &Report) -> String {
    let mut text = String::new();
    for store in report.stores() {
        for workload in workloads(report, store) {
            let rows = rows(report, store, workload);
            let mut table = Table::new();
            table.load_preset(presets::NOTHING);
            table.set_header(columns(&rows));
            table.add_rows(rows.iter().map(|row| cells(row)));
            for (index, column) in table.column_iter_mut().enumerate() {
                column.set_padding((0, 2));
                if index > 0 {
                    column.set_cell_alignment(CellAlignment::Right);
                }
            }
            let _ = writeln!(text, "\n{store}: {workload}");
            for line in table.lines() {
                let _ = writeln!(text, "  {}", line.trim_end());
            }
        }
        text += &remarks(report, store);
    }
    text
}

/// Returns the remarks for a store: implementation notes, mutual exclusion violations and failed measurements.
fn remarks(report: &Report, store: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for row in report.rows.iter().filter(|row| row.store == store) {
        let Row { subject, note, overlaps, workload, .. } = row;
        if !note.is_empty() {
            lines.push(format!("- {subject}: {note}"));
        }
        if *overlaps > 0 {
            lines.push(format!(
                "- {subject}: two tasks held the lock at the same time, {overlaps} times in {workload:?}"
            ));
        }
    }
    for not_run in report.not_run.iter().filter(|not_run| not_run.store == store) {
        lines.push(format!("- not measured: {} ({})", not_run.what, not_run.why));
    }
    let mut text = String::from("\n");
    for (index, line) in lines.iter().enumerate() {
        if !lines[..index].contains(line) {
            let _ = writeln!(text, "{line}");
        }
    }
    text
}

fn workloads<'a>(report: &'a Report, store: &str) -> Vec<&'a str> {
    let mut workloads: Vec<&str> = Vec::new();
    for row in report.rows.iter().filter(|row| row.store == store) {
        if !workloads.contains(&&*row.workload) {
            workloads.push(&row.workload);
        }
    }
    workloads
}

/// Returns the rows of a workload: first the baseline, and then the others, sorted by rate.
fn rows<'a>(report: &'a Report, store: &str, workload: &str) -> Vec<&'a Row> {
    let mut rows: Vec<_> = report.rows.iter().filter(|row| row.store == store && row.workload == workload).collect();
    let is_baseline = |row: &Row| !matches!(row.role, Role::Dlock | Role::Peer);
    rows.sort_by(|a, b| is_baseline(b).cmp(&is_baseline(a)).then(b.rate.total_cmp(&a.rate)));
    rows
}

fn columns(rows: &[&Row]) -> Vec<&'static str> {
    let columns = if rows.first().is_some_and(|row| row.contended) { HAND_OVER_COLUMNS } else { PAIR_COLUMNS };
    let more = if rows.iter().any(|row| row.processes.is_some()) { PROCESS_COLUMNS } else { &[] };
    let is_idle_time = rows.first().is_some_and(|row| row.workload == Workload::long_holds().name);
    let heading = |column: &&'static str| if is_idle_time && *column == "wait p50" { "idle p50" } else { *column };
    columns.iter().chain(more).map(heading).collect()
}

fn cells(row: &Row) -> Vec<String> {
    let (ratio, range) = match row.ratio {
        None => ("-".to_owned(), "-".to_owned()),
        Some((ratio, low, high)) => (ratio_text(ratio), format!("{}–{}", ratio_text(low), ratio_text(high))),
    };
    let time = |quantile| time_text(row.time_at(quantile));
    let requests = row.requests.map_or_else(|| "-".to_owned(), |requests| format!("{requests:.2}"));
    let served = format!("{:.0}–{:.0}", row.served.0, row.served.1);
    let warning = if row.overlaps > 0 { " (NO EXCLUSION)" } else { "" };
    let subject = format!("{}{warning}", row.subject);
    let mut cells =
        vec![subject, ratio, range, rate_text(row.rate), time(0.5), time(0.99), time(1.0), requests, served];
    if let Some(processes) = &row.processes {
        let (least, most) = processes.served;
        #[allow(clippy::cast_precision_loss, reason = "far below 2^52")]
        let ratio = least as f64 / most.max(1) as f64;
        let limit = time_text(processes.wait_limit);
        let is_over = row.time_at(1.0) > processes.wait_limit;
        cells.push(format!("{:.2} %", processes.crossed * 100.0));
        cells.push(format!("{least}–{most} ({ratio:.2})"));
        cells.push(if is_over { format!("OVER the limit of {limit}") } else { format!("within {limit}") });
    }
    cells
}

pub(crate) fn ratio_text(ratio: f64) -> String {
    if ratio < 0.1 { format!("{ratio:.3}") } else { format!("{ratio:.2}") }
}

/// Draws the quantiles of a row as bars on a logarithmic scale.
pub fn histogram(row: &Row) -> String {
    const WIDTH: f64 = 40.0;
    #[allow(clippy::cast_precision_loss, reason = "only for display")]
    let log = |nanos: u64| (nanos.max(1) as f64).ln();
    let shortest = log(row.time_at(0.01));
    let longest = log(row.time_at(1.0));
    let mut text = String::new();
    for (quantile, nanos) in &row.times {
        let length = (log(*nanos) - shortest) / (longest - shortest).max(f64::MIN_POSITIVE);
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "from 1 to 40")]
        let bar = "█".repeat((length * WIDTH).round().clamp(1.0, WIDTH) as usize);
        let _ = writeln!(text, "  {:>6} %  {bar:<40}  {}", quantile * 100.0, time_text(*nanos));
    }
    text
}
