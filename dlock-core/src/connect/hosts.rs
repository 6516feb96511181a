//! Chooses among the hosts of a cluster, one of which may hang or be cut off from the others.

use crate::Clock;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::pin::pin;
use std::time::Duration;

/// How long one host may be silent before the client also asks the next one.
const HEAD_START: Duration = Duration::from_millis(100);

/// Returns the first success of `attempts`. An attempt begins when the one before it has failed, or has taken 100 ms.
///
/// # Cancel safety
/// Cancel-safe if the attempts are.
///
/// # Errors
/// The errors of all attempts, if none succeeds.
pub async fn first_success<T, E, F: Future<Output = Result<T, E>>>(
    clock: &Clock,
    attempts: Vec<F>,
) -> Result<T, Vec<E>> {
    let mut attempts = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        running.extend(attempts.next());
        tokio::select! {
            biased;
            ended = running.next() => match ended {
                Some(Ok(success)) => return Ok(success),
                Some(Err(error)) => errors.push(error),
                None => return Err(errors),
            },
            () = clock.sleep(HEAD_START), if attempts.len() > 0 => {}
        }
    }
}

/// Decides whether a client leaves its `present` host for one of the `others`. Each future sends a read that only a
/// healthy member of the cluster can answer. Returns the first success of `others`, unless the present host answers
/// within twice that time.
///
/// So a client stays if the whole cluster is slow or has no leader, where a new connection would only add load.
///
/// # Cancel safety
/// Cancel-safe if the futures are.
pub async fn healthier_host<T, E, F: Future<Output = Result<T, E>>>(
    clock: &Clock,
    present: impl Future<Output = bool>,
    others: Vec<F>,
) -> Option<T> {
    let begun = clock.now();
    let mut present = pin!(present);
    let mut other = pin!(first_success(clock, others));
    tokio::select! {
        biased;
        is_healthy = &mut present => if is_healthy { None } else { other.await.ok() },
        other = &mut other => {
            let other = other.ok()?;
            let last_chance = clock.now() + clock.now().since(begun).max(HEAD_START);
            (clock.timeout_at(last_chance, present).await != Some(true)).then_some(other)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::future::{pending, ready};

    #[tokio::test]
    async fn a_silent_or_failing_server_does_not_hide_a_healthy_one() {
        let clock = Clock::system();
        let attempts = vec![pending().boxed(), ready(Err(1)).boxed(), ready(Ok("third")).boxed()];
        assert_eq!(first_success(&clock, attempts).await, Ok("third"));
        assert_eq!(first_success(&clock, vec![ready(Err::<(), _>(1)), ready(Err(2))]).await, Err(vec![1, 2]));
    }

    #[tokio::test]
    async fn a_client_leaves_its_host_only_for_a_better_one() {
        let clock = Clock::system();
        let healthy = || vec![ready(Ok::<_, ()>("other"))];
        assert_eq!(healthier_host(&clock, pending(), healthy()).await, Some("other"));
        assert_eq!(healthier_host(&clock, ready(false), healthy()).await, Some("other"));
        assert_eq!(healthier_host(&clock, tokio::task::yield_now().map(|()| true), healthy()).await, None);
        assert_eq!(healthier_host(&clock, pending(), vec![ready(Err::<(), _>(()))]).await, None);
    }
}
