//! [`retry_connect`]: repeats a first connection that fails for a passing reason.

use crate::flow::retry::{Retry, Stake};
use crate::{Clock, Error, Moment, Result};

/// Repeats `attempt` after an [`Unavailable`](crate::ErrorKind::Unavailable) error. If `is_temporary` holds for the
/// error, for example because the cluster is electing a leader, the attempts continue until shortly before `answer_by`.
/// Otherwise, there are three attempts.
///
/// `attempt` must be safe to repeat, and needs its own timeout.
///
/// # Cancel safety
/// Cancel-safe if `attempt` is.
///
/// # Errors
/// The error of the last attempt.
pub async fn retry_connect<T, F: Future<Output = Result<T>>>(
    clock: &Clock,
    answer_by: Moment,
    is_temporary: impl Fn(&Error) -> bool,
    mut attempt: impl FnMut() -> F,
) -> Result<T> {
    // Leave time for the last attempt, so that the caller gets the store's error instead of a timeout.
    let last_try = clock.now() + answer_by.since(clock.now()) / 10 * 9;
    let mut retry = Retry::without_client(clock, Stake::Nothing, last_try);
    loop {
        let error = match attempt().await {
            Err(error) => error,
            connected => return connected,
        };
        tracing::debug!(error = %error.chain(), "could not connect");
        retry.set_stake(Stake::Connection { is_temporary: error.is_retryable() && is_temporary(&error) });
        retry.after(error).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;
    use crate::flow::retry::QUICK_TRIES;
    use std::time::Duration;

    #[tokio::test]
    async fn only_temporary_errors_are_retried_until_the_time_is_up() {
        let clock = Clock::system();
        for (kind, is_temporary, seconds, expected) in [
            (ErrorKind::Unavailable, true, 600, 5),
            (ErrorKind::Unavailable, true, 0, 1),
            (ErrorKind::Unavailable, false, 600, QUICK_TRIES),
            (ErrorKind::Unauthorized, true, 600, 1),
        ] {
            let mut tries = 0;
            let attempt = || {
                tries += 1;
                std::future::ready(if tries == 5 { Ok(()) } else { Err(Error::new(kind, "no leader")) })
            };
            let answer_by = clock.now() + Duration::from_secs(seconds);
            let result = retry_connect(&clock, answer_by, |_| is_temporary, attempt).await;
            assert_eq!((tries, result.is_ok()), (expected, expected == 5), "{kind:?}");
        }
    }
}
