//! [`keep_alive`]: the task that keeps a session alive and deletes unneeded entries.

use super::SessionStore;
use super::open_session::{OpenSession, Unconfirmed};
use crate::backend::lease::slowest_reply;
use crate::flow::outage_log::OutageLog;
use crate::flow::renewal::RenewalSchedule;
use crate::flow::retry::{Retry, Stake};
use crate::{Cancel, LostCause, Moment, Result, backoff};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::sync::Arc;

/// What becomes of a session that has no entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WhenEmpty {
    Stay,
    End,
}

/// Keeps a session alive until `stop` fires. If the session expires locally, this function also ends it in the store.
/// Other clients then don't have to wait for the session's locks.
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

/// What a request has achieved.
enum Achieved {
    Renewed,
    Answered(Unconfirmed),
    Confirmed,
}

/// Sends a keep-alive, or else confirms this one. Each of the two requests has its own time limit.
async fn send<S: SessionStore>(session: &OpenSession<S>, keep_alive: Option<Unconfirmed>) -> Result<Achieved> {
    let limit = slowest_reply(session.ttl, session.op_timeout);
    match keep_alive {
        None => Ok(session.renew(session.clock.now() + limit).await?.map_or(Achieved::Renewed, Achieved::Answered)),
        Some(keep_alive) => session.confirm(keep_alive, keep_alive.due + limit).await.map(|()| Achieved::Confirmed),
    }
}

/// When a keep-alive must begin, so that a change of servers leaves a third of the TTL, in which `dlock run` would end
/// its command. A keep-alive that begins at `too_late` counts only at the deadline.
fn before_a_change_of_servers<S: SessionStore>(session: &OpenSession<S>, too_late: Moment, now: Moment) -> Moment {
    (too_late - session.ttl / 3 - session.store.time_to_change_servers(session.ttl)).max(now + session.ttl / 12)
}

/// Sends three keep-alives per TTL, or more if they need a confirmation. Returns once the deadline has passed.
async fn renew<S: SessionStore>(session: &OpenSession<S>, log: &OutageLog) {
    let clock = &session.clock;
    let schedule = RenewalSchedule { validity: session.ttl, op_timeout: session.op_timeout };
    let next = |too_late: Moment, now: Moment, is_in_use: bool| {
        let usual = schedule.next(too_late, now);
        if is_in_use { usual.min(before_a_change_of_servers(session, too_late, now)) } else { usual }
    };
    let delay = session.store.confirmation_delay(&session.handle).unwrap_or_default();
    // The call that has opened the session is about to use it.
    let mut due = next(session.deadline.at() - delay, clock.now(), true);
    let mut attempts = FuturesUnordered::new();
    let attempt = |deadline: Moment, keep_alive| async move { (deadline, keep_alive, send(session, keep_alive).await) };
    loop {
        let ended: Option<(Moment, Option<Unconfirmed>, Result<Achieved>)> = tokio::select! {
            biased;
            Some(ended) = attempts.next() => Some(ended),
            () = clock.sleep_until(due.min(session.deadline.at())) => None,
        };
        let now = clock.now();
        let deadline = session.deadline.at();
        if now >= deadline {
            return;
        }
        // A new keep-alive would have to wait for its own confirmation (rule V6).
        if let Some((_, Some(keep_alive), Err(_))) = ended
            && keep_alive.until > deadline
        {
            attempts.push(attempt(deadline, Some(Unconfirmed { due: schedule.retry_at(deadline, now), ..keep_alive })));
        }
        due = match ended.map(|(before, _, achieved)| (before, achieved)) {
            // A slow reply still counts, but further attempts begin before the deadline (rule K1).
            None => {
                attempts.push(attempt(deadline, None));
                schedule.answer_by(deadline, now)
            }
            Some((_, Ok(Achieved::Renewed))) => {
                log.count_success();
                next(deadline, now, session.is_in_use())
            }
            // The next keep-alive begins early, so that its confirmation leaves as much time for an outage.
            Some((_, Ok(Achieved::Answered(keep_alive)))) => {
                attempts.push(attempt(deadline, Some(keep_alive)));
                next(keep_alive.until - keep_alive.due.since(now), now, session.is_in_use())
            }
            Some((_, Ok(Achieved::Confirmed))) => {
                log.count_success();
                due
            }
            // Another attempt has succeeded since this one began.
            Some((before, Err(_))) if before < deadline => due,
            Some((_, Err(error))) => {
                if session.is_in_use() && log.count_failure("renewal", &error, now) {
                    tracing::warn!(error = %error.chain(), "could not renew the locks of a session; trying again");
                }
                due.min(schedule.retry_at(deadline, now))
            }
        };
    }
}

/// Deletes the session's unneeded entries once per TTL (rule R5). Gives up if the deletion keeps failing for a full
/// TTL. The caller must then end the session, because these entries block other clients. Also returns if the session is
/// no longer needed.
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
                    tracing::warn!(
                        error = %error.chain(),
                        "ending a session, because its unneeded entries can't be deleted"
                    );
                    return;
                }
                Err(_) => clock.sleep(pause).await,
            }
        }
    }
}

#[cfg(test)]
mod tests;
