//! [`Outcome`]: the results of one lock under contention.

use crate::sample::Sample;
use crate::stats::median;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The results of one lock under contention.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// Acquisitions per second, even if one client got them all.
    pub rate: f64,
    /// The longest wait, in nanoseconds. Only the time within the measured part of the run counts.
    pub longest_wait: u64,
    /// The largest number of later requests that were granted during one wait.
    pub overtaken: usize,
    /// The acquisitions of the client that had the fewest.
    pub fewest_turns: usize,
    /// How many times a client got the lock while another one still held it. Must be 0.
    pub overlaps: usize,
    /// The peak number of connections to the server. The code that provides the network fills this in.
    pub connections: usize,
    /// The median round trip of the network during the run, in nanoseconds. The code that provides the network fills
    /// this in.
    pub round_trip: u64,
}

impl Outcome {
    /// Computes the results for the time between the grants at `from` and `until`. Sorts the samples by the time of
    /// their grant.
    ///
    /// # Panics
    /// Panics if the task of a sample is not below `clients`.
    #[allow(clippy::cast_precision_loss, reason = "all counts are far below 2^52")]
    pub fn new(clients: u32, samples: &mut [Sample], from: u64, until: u64) -> Self {
        samples.sort_unstable_by_key(|sample| sample.acquired);
        let mut turns = vec![0; clients as usize];
        let mut outcome = Self::default();
        for (index, waiter) in samples.iter().enumerate() {
            turns[waiter.task as usize] += usize::from(from < waiter.acquired && waiter.acquired <= until);
            let since = waiter.requested.max(from);
            outcome.longest_wait = outcome.longest_wait.max(waiter.acquired.min(until).saturating_sub(since));
            let meanwhile = samples[..index].iter().rev().take_while(|other| other.acquired > since);
            let overtakers = meanwhile.filter(|other| other.requested > since && other.acquired <= until);
            outcome.overtaken = outcome.overtaken.max(overtakers.count());
        }
        Self {
            rate: turns.iter().sum::<usize>() as f64 / Duration::from_nanos(until - from).as_secs_f64(),
            fewest_turns: turns.into_iter().min().unwrap_or_default(),
            overlaps: samples.windows(2).filter(|pair| pair[1].acquired < pair[0].release_started).count(),
            ..outcome
        }
    }

    /// Combines several runs. The rate is their median, and each other figure is the worst one.
    pub fn of_rounds(rounds: &[Self]) -> Self {
        let rates: Vec<f64> = rounds.iter().map(|round| round.rate).collect();
        Self {
            rate: median(&rates),
            longest_wait: rounds.iter().map(|round| round.longest_wait).max().unwrap_or_default(),
            overtaken: rounds.iter().map(|round| round.overtaken).max().unwrap_or_default(),
            fewest_turns: rounds.iter().map(|round| round.fewest_turns).min().unwrap_or_default(),
            overlaps: rounds.iter().map(|round| round.overlaps).sum(),
            connections: rounds.iter().map(|round| round.connections).max().unwrap_or_default(),
            round_trip: rounds.iter().map(|round| round.round_trip).max().unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each turn is a client, the time of its request and the time of its grant. The measured part lasts from 100 to
    /// 200.
    fn outcome(turns: &[(u32, u64, u64)]) -> Outcome {
        let sample =
            |&(task, requested, acquired)| Sample::from((task, requested, acquired, acquired + 2, acquired + 3));
        Outcome::new(2, &mut turns.iter().map(sample).collect::<Vec<_>>(), 100, 200)
    }

    #[test]
    fn clients_that_are_served_in_order_are_not_overtaken() {
        let outcome = outcome(&[(0, 90, 100), (1, 95, 120), (0, 103, 160), (1, 123, 200), (0, 163, 210)]);
        assert_eq!((outcome.overtaken, outcome.longest_wait, outcome.fewest_turns), (0, 77, 1));
        assert_eq!((outcome.rate.round(), outcome.overlaps), (3e7, 0));
    }

    #[test]
    fn a_client_that_starves_until_the_end_has_the_longest_wait() {
        let outcome = outcome(&[(0, 90, 100), (0, 103, 150), (0, 153, 200), (1, 95, 900)]);
        assert_eq!((outcome.overtaken, outcome.longest_wait, outcome.fewest_turns), (2, 100, 0));
    }

    #[test]
    fn waits_of_the_warm_up_do_not_count() {
        let outcome = outcome(&[(0, 1, 5), (0, 8, 20), (0, 23, 100), (1, 0, 110), (0, 180, 200)]);
        assert_eq!((outcome.overtaken, outcome.longest_wait), (0, 20));
    }

    #[test]
    fn two_holders_are_an_overlap_even_in_the_warm_up() {
        assert_eq!(outcome(&[(0, 1, 5), (1, 1, 6), (0, 8, 100), (1, 9, 200)]).overlaps, 1);
    }
}
