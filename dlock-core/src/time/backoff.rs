//! The pauses between retries of a failed request.

use std::cell::Cell;
use std::time::Duration;

const FIRST_PAUSE: Duration = Duration::from_millis(10);
pub(crate) const LONGEST_PAUSE: Duration = Duration::from_secs(1);

thread_local! {
    /// Returns a number from 0 to 1.
    static RANDOM_SHARE: Cell<fn() -> f64> = const { Cell::new(rand::random) };
}

/// Makes this thread draw its pauses from `share`, which returns numbers from 0 to 1. A test can then repeat them.
pub fn draw_pauses_from(share: fn() -> f64) {
    RANDOM_SHARE.set(share);
}

/// The pauses between retries, which double from 10 ms up to 1 s. Each pause is shortened by a random amount, so that
/// clients do not all retry at the same time.
pub fn backoff() -> impl Iterator<Item = Duration> + Send {
    std::iter::successors(Some(0u32), |failures| Some(failures.saturating_add(1)))
        .map(|failures| pause_after(failures, LONGEST_PAUSE))
}

/// The pause after a failure that has this many failures in a row before it.
pub(crate) fn pause_after(earlier_failures: u32, longest: Duration) -> Duration {
    jitter(doubled(earlier_failures).min(longest))
}

/// The first pause, doubled this many times.
pub(crate) fn doubled(times: u32) -> Duration {
    FIRST_PAUSE.saturating_mul(2u32.saturating_pow(times))
}

/// Shortens a pause by up to a half, at random.
pub(crate) fn jitter(pause: Duration) -> Duration {
    let share = RANDOM_SHARE.get()();
    pause.mul_f64(0.5 + share / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_a_second_and_never_end() {
        let pauses: Vec<_> = backoff().take(100).collect();
        assert!(pauses[0] <= Duration::from_millis(10));
        assert!(pauses[20..].iter().all(|pause| (500..=1000).contains(&pause.as_millis())));
    }
}
