//! [`Row`]: the results of one lock under one load.

use super::meter::Counts;
use super::{Keys, Load};
use dlock_bench::contention::{Contention, Outcome};
use dlock_bench::{Result, Sample, rate_text, time_text};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

/// Times are in nanoseconds.
#[derive(serde::Serialize)]
pub(crate) struct Row {
    store: &'static str,
    lock: &'static str,
    load: String,
    is_standby: bool,
    deleted_entries: u32,
    #[serde(flatten)]
    contention: Contention,
    #[serde(flatten)]
    pub(super) outcome: Outcome,
    median_acquire: Option<u64>,
    /// Shows whether the timers of all languages gave the same hold.
    median_hold: Option<u64>,
    /// The time from the start of a release until another client has the lock.
    median_idle: Option<u64>,
    /// The costs on the server.
    pub(super) per_second: Counts,
    rates_of_rounds: Vec<f64>,
}

impl Row {
    pub(super) fn new(
        store: &'static str,
        lock: &'static str,
        load: &Load,
        samples: &mut [Sample],
        time: Range<u64>,
    ) -> Result<Self> {
        samples.sort_unstable_by_key(|sample| sample.acquired);
        let [first, end] = [time.start, time.end].map(|at| samples.partition_point(|sample| sample.acquired <= at));
        let measured = samples[first..end].to_vec();
        if load.is_standby() && (first, end) != (1, 1) {
            return Err(format!("the lock had {end} holders instead of one throughout").into());
        } else if !load.is_standby() && measured.is_empty() {
            return Err("no call got its lock".into());
        }
        let waits = || measured.iter().map(|sample| sample.acquired - sample.requested);
        let outcome = match load.keys {
            Keys::One if load.is_standby() => Outcome::new(load.clients, samples, time.start, time.end),
            Keys::One => {
                // Measure from grant to grant, so that a few long holds give an exact rate.
                let [from, until] = [first, end].map(|index| samples[index.saturating_sub(1)].acquired);
                Outcome::new(load.clients * load.tasks, samples, from, until)
            }
            Keys::New | Keys::Mixed | Keys::Reused | Keys::Contended => Outcome {
                rate: measured.len() as f64 / Duration::from_nanos(time.end - time.start).as_secs_f64(),
                longest_wait: waits().max().unwrap_or_default(),
                ..Outcome::default()
            },
        };
        if outcome.overlaps > 0 {
            return Err("two clients held the lock at the same time".into());
        }
        let hand_overs = measured.windows(2).filter(|pair| pair[0].task != pair[1].task);
        let idle_times = hand_overs.map(|pair| pair[1].acquired - pair[0].release_started);
        Ok(Self {
            store,
            lock,
            load: load.name.clone(),
            is_standby: load.is_standby(),
            deleted_entries: load.deleted_entries,
            contention: Contention { clients: load.clients, hold: load.hold },
            median_acquire: median(waits()),
            median_hold: median(measured.iter().map(|sample| sample.release_started - sample.acquired)),
            median_idle: if load.keys == Keys::One { median(idle_times) } else { None },
            per_second: Counts::new(),
            rates_of_rounds: vec![outcome.rate],
            outcome,
        })
    }

    /// Returns the round with the median rate, but with the worst waits and the most connections of all rounds.
    pub(crate) fn of_rounds(mut rounds: Vec<Self>) -> Option<Self> {
        let outcomes: Vec<_> = rounds.iter().map(|round| round.outcome.clone()).collect();
        rounds.sort_by(|one, other| one.outcome.rate.total_cmp(&other.outcome.rate));
        let middle = rounds.into_iter().nth(outcomes.len() / 2)?;
        let Outcome { rate, round_trip, .. } = middle.outcome;
        Some(Self {
            outcome: Outcome { rate, round_trip, ..Outcome::of_rounds(&outcomes) },
            rates_of_rounds: outcomes.iter().map(|outcome| outcome.rate).collect(),
            ..middle
        })
    }
}

fn median(times: impl Iterator<Item = u64>) -> Option<u64> {
    let mut times: Vec<_> = times.collect();
    times.sort_unstable();
    times.get(times.len() / 2).copied()
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}: {:<16}{:>6}/s", self.store, self.load, self.lock, rate_text(self.outcome.rate))?;
        let times = [
            ("hold", self.median_hold),
            ("idle", self.median_idle),
            ("longest wait", Some(self.outcome.longest_wait)),
            ("round trip", Some(self.outcome.round_trip)),
        ];
        for (name, time) in times {
            if let Some(time) = time {
                write!(f, ", {name} {}", time_text(time))?;
            }
        }
        self.per_second.iter().try_for_each(|(name, rate)| write!(f, ", {} {name}/s", rate_text(*rate)))
    }
}
