//! [`keep_alive`]: the task that keeps a session alive and deletes unneeded entries.

use super::SessionStore;
use super::open_session::OpenSession;
use crate::backend::lease::slowest_reply;
use crate::flow::outage_log::OutageLog;
use crate::flow::retry::{Retry, Stake};
use crate::{Cancel, LostCause, Moment, backoff};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;

/// The shortest timeout for a keep-alive, and the shortest pause after a failure.
const SHORTEST: Duration = Duration::from_millis(10);

/// What becomes of a session that has no entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WhenEmpty {
    Stay,
    End,
}

/// Keeps a session alive until `stop` fires. If the session expires locally, this function also ends it in the store. Other clients
/// then don't have to wait for the session's locks.
pub(super) async fn keep_alive<S: SessionStore>(
    session: Arc<OpenSession<S>>,
    when_empty: WhenEmpty,
    log: Arc<OutageLog>,
    stop: Cancel,
) {
    let clock = &session.clock;
    let cause = tokio::select! {
        biased;
        () = stop.fired() => return,
        cause = session.deadline.ended() => cause,
        () = session.store.ended(&session.handle) => LostCause::SessionEnded,
        () = renew(&session, &log) => LostCause::Expired,
        () = clean_up(&session, when_empty) => {
            session.deadline.give_up();
            LostCause::SessionEnded
        }
    };
    session.deadline.end(cause);
    tracing::debug!(session = ?session.handle, cause = cause.as_str(), "a session ended");
    // Retry without a time limit, because the session may still exist in the store after a long outage.
    let retry = Retry::without_client(clock, Stake::Duty, Moment::MAX).slowing_to(session.ttl);
    let end = || session.call(clock.now() + session.op_timeout, session.store.end(&session.handle));
    tokio::select! {
        biased;
        _ = retry.run(end) => {}
        () = stop.fired() => {}
    }
}

/// Sends three keep-alives per TTL. Returns once the deadline has passed.
async fn renew<S: SessionStore>(session: &OpenSession<S>, log: &OutageLog) {
    let clock = &session.clock;
    let next = || session.deadline.at() - session.ttl * 2 / 3;
    let mut due = next();
    let mut pauses = backoff();
    let mut attempts = FuturesUnordered::new();
    loop {
        let ended = tokio::select! {
            biased;
            Some(ended) = attempts.next() => Some(ended),
            () = clock.sleep_until(due.min(session.deadline.at())) => None,
        };
        let now = clock.now();
        let left = session.deadline.at().since(now);
        if left.is_zero() {
            return;
        }
        due = match ended {
            // A slow reply still counts, but two more attempts begin before the deadline (rule K1).
            None => {
                attempts.push(session.renew(now + slowest_reply(session.ttl, session.op_timeout).max(SHORTEST)));
                now + (left / 3).max(SHORTEST)
            }
            Some(Ok(())) => {
                log.count_success();
                pauses = backoff();
                // Otherwise, each slow reply would start an attempt besides those in flight, and their number would grow.
                if attempts.is_empty() { next() } else { next().max(due) }
            }
            // A later attempt has succeeded.
            Some(Err(_)) if now < next() => next(),
            Some(Err(error)) => {
                if session.is_in_use() && log.count_failure("renewal", &error, now) {
                    tracing::warn!(error = %error.chain(), "could not renew the locks of a session; trying again");
                }
                due.min(now + pauses.next().unwrap_or_default().min(left / 8).max(SHORTEST))
            }
        };
    }
}

/// Deletes the session's unneeded entries once per TTL (rule R5). Gives up if the deletion keeps failing for a full TTL. The
/// caller must then end the session, because these entries block other clients. Also returns if the session is no longer needed.
async fn clean_up<S: SessionStore>(session: &OpenSession<S>, when_empty: WhenEmpty) {
    let clock = &session.clock;
    loop {
        clock.sleep(session.ttl).await;
        let last = clock.now() + session.ttl;
        for pause in backoff() {
            match session.delete_unneeded_entries().await {
                Ok(()) if when_empty == WhenEmpty::End && session.close_if_empty() => return,
                Ok(()) => break,
                Err(error) if clock.now() >= last => {
                    tracing::warn!(error = %error.chain(), "ending a session, because its unneeded entries can't be deleted");
                    return;
                }
                Err(_) => clock.sleep(pause).await,
            }
        }
    }
}

#[cfg(test)]
mod tests;
