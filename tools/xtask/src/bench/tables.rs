//! The Markdown tables of the benchmarks behind a network. A function that takes a path also draws a plot.

use super::plots;
use super::row::{Pair, dollars_a_day, in_round_trips, number, steps, text, time};
use crate::shell::{TaskResult, at};
use dlock_bench::contention::{self, Comparison};
use dlock_bench::{rate_text, time_text};
use serde_json::{Value, json};
use std::path::Path;

/// The first two columns have text, and the others figures. A first cell that repeats stays empty.
fn table<const N: usize>(heads: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut lines = vec![format!("| {} |\n|---|---|{}\n", heads.join(" | "), "---:|".repeat(N - 2))];
    let mut previous = String::new();
    for mut cells in rows {
        if cells[0] == previous {
            cells[0].clear();
        } else {
            previous.clone_from(&cells[0]);
        }
        lines.push(format!("| {} |\n", cells.join(" | ")));
    }
    lines.concat()
}

fn rate(row: &Value) -> String {
    rate_text(number(row, "rate"))
}

pub(super) fn round_trips(rows: &[Value]) -> String {
    let times = || rows.iter().filter_map(|row| row["round_trip"].as_u64());
    match (times().min().map(time_text), times().max().map(time_text)) {
        (Some(least), Some(most)) => format!("The median round trip of a run was between {least} and {most}.\n"),
        _ => String::new(),
    }
}

pub(super) fn overview(rows: &[Value], plot: &Path) -> TaskResult<String> {
    let pairs = Pair::all(rows);
    plots::ratios(&pairs, plot).map_err(at(plot))?;
    let heads = [
        "store / other lock",
        "load",
        "holds per second",
        "ratio",
        "longest wait",
        "idle round trips",
        "cost of a hold",
    ];
    let cells = pairs.iter().map(|pair| {
        let (result, wait) = if pair.is_standby() {
            (pair.both(|row| format!("${:.2}", dollars_a_day(row))) + " a day", String::new())
        } else {
            (pair.both(rate), pair.both(|row| time(row, "longest_wait")))
        };
        let idle = pair.both(|row| in_round_trips(row, "median_idle"));
        [pair.title(), text(pair.dlock, "load"), result, pair.ratio_text(), wait, idle, cost(pair)]
    });
    Ok(table(heads, cells))
}

fn cost(pair: &Pair<'_>) -> String {
    let count = |row: &Value, name: &str| {
        number(&row["per_second"], name) / if pair.is_standby() { 1.0 } else { number(row, "rate") }
    };
    let counts = &pair.dlock["per_second"];
    if counts["proposals"].is_number() {
        pair.both(|row| format!("{:.2}", count(row, "proposals"))) + " proposals"
    } else if counts["write_units"].is_number() {
        let units = pair.both(|row| format!("{:.1} W + {:.1} R", count(row, "write_units"), count(row, "read_units")));
        units + if pair.is_standby() { " per second" } else { "" }
    } else {
        String::new()
    }
}

pub(super) fn grid(rows: &[Value], plot: &Path) -> TaskResult<String> {
    let mut comparisons: Vec<Comparison> = Vec::new();
    for pair in Pair::all(rows) {
        let Pair { dlock, other: Some(usual) } = pair else { continue };
        // A row has the fields of both a contention and an outcome.
        let both = json!({
            "store": dlock["store"],
            "usual_lock": usual["lock"],
            "contention": dlock,
            "dlock": dlock,
            "usual": usual,
        });
        comparisons.push(serde_json::from_value(both).map_err(|error| error.to_string())?);
    }
    if !comparisons.is_empty() {
        contention::plot(&comparisons, plot).map_err(at(plot))?;
    }
    Ok(contention::markdown(&comparisons))
}

pub(super) fn many_keys(rows: &[Value], plot: &Path) -> TaskResult<String> {
    let pairs = Pair::all(rows);
    plots::ratios(&pairs, plot).map_err(at(plot))?;
    let heads =
        ["store / other lock", "load", "per second", "ratio", "round trips of the median acquire", "connections"];
    let cells = pairs.iter().map(|pair| {
        let acquire = pair.both(|row| in_round_trips(row, "median_acquire"));
        let connections = pair.both(|row| text(row, "connections"));
        [pair.title(), text(pair.dlock, "load"), pair.both(rate), pair.ratio_text(), acquire, connections]
    });
    Ok(table(heads, cells))
}

pub(super) fn compaction(rows: &[Value]) -> String {
    let cells = rows.iter().map(|row| {
        let ratio = format!("**{:.2}**", number(row, "rate") / number(&rows[0], "rate"));
        [text(row, "store"), text(row, "deleted_entries"), rate(row), ratio, in_round_trips(row, "median_idle")]
    });
    table(["store", "deleted entries", "holds per second", "ratio", "idle round trips"], cells)
}

pub(super) fn overload(rows: &[Value], plot: &Path) -> TaskResult<String> {
    plots::overload(rows, plot).map_err(at(plot))?;
    let heads = [
        "store",
        "calls",
        "best rate",
        "at five times the capacity",
        "ratio",
        "held locks lost",
        "failures from 5 s afterwards",
        "warnings",
        "heap in MB: before / peak",
    ];
    let cells = rows.iter().map(|row| {
        let rates: Vec<f64> = steps(row).iter().map(|(_, share)| share * number(row, "capacity")).collect();
        let best = rates.iter().copied().fold(0.0, f64::max);
        let last = rates.last().copied().unwrap_or_default();
        let heap = ["heap_before", "heap_peak"].map(|field| format!("{:.1}", number(row, field) / 1e6));
        [
            text(row, "store"),
            text(row, "load"),
            rate_text(best),
            rate_text(last),
            format!("**{:.2}**", last / best),
            format!("{} of {}", row["lost"], row["held"]),
            format!("{} of {}", row["late_failures"], row["late_calls"]),
            text(row, "warnings"),
            heap.join(" / "),
        ]
    });
    Ok(table(heads, cells))
}

pub(super) fn bursts(rows: &[Value]) -> String {
    let heads = ["store", "burst", "until the last one", "round trips", "errors", "errors at release", "warnings"];
    let cells = rows.iter().map(|row| {
        [
            text(row, "store"),
            text(row, "load"),
            time(row, "time"),
            in_round_trips(row, "time"),
            text(row, "errors"),
            text(row, "release_errors"),
            text(row, "warnings"),
        ]
    });
    table(heads, cells)
}
