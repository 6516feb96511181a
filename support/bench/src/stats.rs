//! [`RoundStats`]: the results of one round.

use crate::sample::Sample;
use crate::workload::Workload;
use hdrhistogram::Histogram;
use std::collections::HashMap;
use std::time::Duration;

/// The results of one round.
#[derive(Clone, Debug)]
pub struct RoundStats {
    /// The number of acquire-release pairs per second. Under contention, the number of hand-overs per second.
    pub rate: f64,
    /// The duration of each acquire-release pair, in nanoseconds. Under contention, these are the waiting times
    /// instead, or the idle times: see [`Workload::measures_idle_time`].
    pub times: Histogram<u64>,
    /// The minimum and maximum number of acquisitions per task.
    pub served: (u64, u64),
    /// For each process, how many times its tasks got a lock.
    pub served_by_process: Vec<u64>,
    /// The proportion of hand-overs that passed the lock to another process.
    pub crossed: f64,
    /// How many times a task got a lock while another task still held it. Must be 0.
    pub overlaps: u64,
}

impl RoundStats {
    /// Computes the results of a round that starts at `from` and ends at `until`.
    ///
    /// # Panics
    /// This function never panics, because the histogram resizes itself to fit each value.
    #[allow(clippy::cast_precision_loss, reason = "all counts are far below 2^52")]
    pub fn new(workload: &Workload, samples: &mut [Sample], from: u64, until: u64) -> Self {
        samples.sort_unstable_by_key(|sample| sample.acquired);
        let contended = workload.is_contended();
        let process_of = |sample: &Sample| (sample.task / workload.tasks) as usize;
        let mut times = Histogram::new(3).expect("3 significant digits are valid");
        let mut served_by_task: HashMap<u32, u64> = HashMap::new();
        let mut served_by_process = vec![0; workload.processes as usize];
        let mut last_release = None;
        for sample in samples.iter() {
            let end = if contended { sample.acquired } else { sample.released };
            let after_release = last_release.replace(sample.release_started);
            if let Some(start) = if workload.measures_idle_time() { after_release } else { Some(sample.requested) } {
                times.record(end.saturating_sub(start).max(1)).expect("the histogram resizes itself");
            }
            // Don't count an acquisition if the task was still waiting when the round ended.
            let served = u64::from(sample.acquired <= until);
            *served_by_task.entry(sample.task).or_default() += served;
            served_by_process[process_of(sample)] += served;
        }
        let mut counted = 0_u64;
        let mut crossed = 0_u64;
        let mut overlaps = 0_u64;
        if contended {
            for pair in samples.windows(2) {
                let in_time = pair[1].acquired <= until;
                counted += u64::from(in_time && pair[0].task != pair[1].task);
                crossed += u64::from(in_time && process_of(&pair[0]) != process_of(&pair[1]));
                overlaps += u64::from(pair[1].acquired < pair[0].release_started);
            }
        } else {
            counted = samples.iter().filter(|sample| sample.released <= until).count() as u64;
        }
        let every_task_served = served_by_task.len() == (workload.tasks * workload.processes) as usize;
        let least = if every_task_served { served_by_task.values().copied().min() } else { None };
        let most = served_by_task.values().copied().max();
        let seconds = Duration::from_nanos(until - from).as_secs_f64();
        Self {
            rate: counted as f64 / seconds,
            times,
            served: (least.unwrap_or(0), most.unwrap_or(0)),
            served_by_process,
            crossed: crossed as f64 / counted.max(1) as f64,
            overlaps,
        }
    }
}

pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    match sorted.len() {
        0 => 0.0,
        length if length % 2 == 1 => sorted[length / 2],
        length => f64::midpoint(sorted[length / 2 - 1], sorted[length / 2]),
    }
}

/// Formats nanoseconds with a suitable unit.
#[allow(clippy::cast_precision_loss, reason = "only for display")]
pub fn time_text(nanos: u64) -> String {
    let nanos = nanos as f64;
    match nanos {
        ..1e3 => format!("{nanos:.0} ns"),
        ..1e4 => format!("{:.1} µs", nanos / 1e3),
        ..1e6 => format!("{:.0} µs", nanos / 1e3),
        ..1e7 => format!("{:.1} ms", nanos / 1e6),
        ..1e9 => format!("{:.0} ms", nanos / 1e6),
        _ => format!("{:.1} s", nanos / 1e9),
    }
}

/// Formats a rate with thousands separators.
pub fn rate_text(rate: f64) -> String {
    if rate < 100.0 {
        return format!("{rate:.1}");
    }
    let digits = format!("{rate:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(task: u32, requested: u64, acquired: u64, release_started: u64) -> Sample {
        Sample { task, requested, acquired, release_started, released: release_started + 5 }
    }

    #[test]
    fn only_hand_overs_to_another_task_within_the_round_count() {
        let workload = Workload::crowd(3, Duration::ZERO);
        // Task 0 gets the lock twice, then task 1, then task 0 again. Task 1 gets the lock once more after the round
        // ends. Task 2 never gets the lock.
        let mut samples = [
            sample(0, 0, 10, 20),
            sample(0, 25, 30, 40),
            sample(1, 0, 50, 60),
            sample(0, 45, 70, 80),
            sample(1, 65, 1_001, 1_002),
        ];
        let stats = RoundStats::new(&workload, &mut samples, 0, 1_000);
        assert_eq!((stats.rate, stats.served, stats.overlaps), (2.0 * 1e6, (0, 3), 0));
        assert_eq!(stats.times.max(), 936);
    }

    #[test]
    fn hand_overs_and_acquisitions_are_counted_per_process() {
        let workload = Workload::crowd(2, Duration::ZERO).in_processes(2);
        // Tasks 0 and 1 belong to the first process, 2 and 3 to the second.
        let mut samples = [
            sample(0, 0, 10, 20),
            sample(1, 0, 30, 40),
            sample(2, 0, 50, 60),
            sample(3, 0, 70, 80),
            sample(1, 45, 90, 95),
        ];
        let stats = RoundStats::new(&workload, &mut samples, 0, 100);
        assert_eq!((stats.served_by_process, stats.crossed), (vec![3, 2], 0.5));
    }

    #[test]
    fn long_holds_measure_the_time_between_two_holders() {
        let mut samples = [sample(0, 0, 10, 110), sample(1, 0, 113, 213), sample(0, 115, 220, 320)];
        let stats = RoundStats::new(&Workload::long_holds(), &mut samples, 0, 1_000);
        assert_eq!((stats.times.len(), stats.times.min(), stats.times.max()), (2, 3, 7));
    }

    #[test]
    fn two_holders_at_the_same_time_are_an_overlap() {
        let mut samples = [sample(0, 0, 10, 30), sample(1, 0, 20, 40)];
        let stats = RoundStats::new(&Workload::crowd(2, Duration::ZERO), &mut samples, 0, 100);
        assert_eq!(stats.overlaps, 1);
    }

    #[test]
    fn only_pairs_that_end_within_the_round_count() {
        let mut samples = [sample(0, 0, 10, 20), sample(0, 30, 40, 50), sample(0, 95, 97, 98)];
        let stats = RoundStats::new(&Workload::lone(), &mut samples, 0, 100);
        assert_eq!((stats.rate, stats.times.min(), stats.times.len()), (2.0 * 1e7, 8, 3));
    }

    #[test]
    fn numbers_are_formatted_with_few_digits() {
        assert_eq!([12.34, 512.0, 1_234_567.0].map(rate_text), ["12.3", "512", "1,234,567"]);
        assert_eq!(
            [900, 4_200, 42_000, 4_200_000, 42_000_000, 4_200_000_000].map(time_text),
            ["900 ns", "4.2 µs", "42 µs", "4.2 ms", "42 ms", "4.2 s"]
        );
        assert_eq!((median(&[3.0, 1.0, 2.0]), median(&[4.0, 1.0]), median(&[])), (2.0, 2.5, 0.0));
    }
}
