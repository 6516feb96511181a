//! The cases in which the store refuses writes.

use super::attempts::{Attempted, Writes};
use super::inject::SOON;
use super::variants::needs_a_rival;
use crate::case::declare;
use crate::context::{
    CaseContext, Must, OrFail, PATIENCE, STEADY, acquire_now, answered, eventually, expect_held, is_unused, now,
    release, renewal_failed, retry, sleep, wait_through_faults, within,
};
use crate::delay::lost;
use crate::harness::UNNAMED_REFUSAL;
use crate::unchecked::{blame, stop, testing};
use dlock_core::backend::Attempt;
use dlock_core::{Error, ErrorKind, JobOutcome, Locks};
use futures_util::FutureExt;
use futures_util::future::join_all;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tokio::sync::Notify;

declare! {
    refusals:
    each_write_takes_effect_or_fails Alone Lasting [];
    holder_and_job_outlast_a_brief_refusal Alone Lasting Slow [];
}

const ADVICE: &str = "what the backend does while the store refuses writes; implement Harness::refuse_writes";

/// Returns the harness's refusals. Ends the case if it has none.
async fn refusals(context: &CaseContext) -> &'static [&'static str] {
    let refusals = context.harness.refusals();
    let Some(first) = refusals.first() else { stop(ADVICE) };
    match context.harness.refuse_writes(first, false).await {
        Err(error) if error.kind() == ErrorKind::Unsupported => stop(ADVICE),
        accepts => std::future::ready(accepts).or_fail("Harness::refuse_writes").await,
    }
    refusals
}

/// Runs `work` while the store refuses writes. Later cases need a healthy store even if `work` fails.
#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
async fn during<T>(context: &CaseContext, refusal: &str, work: impl Future<Output = T>) -> T {
    let call = "Harness::refuse_writes";
    let switch = |is_on| answered(call, move || context.harness.refuse_writes(refusal, is_on)).or_fail(call);
    switch(true).await;
    let output = AssertUnwindSafe(work).catch_unwind().await;
    switch(false).await;
    output.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The kinds of errors that a refusal may cause. A backend must know the refusals that its harness names.
fn kinds_of(refusal: &str) -> &'static [ErrorKind] {
    const KNOWN: &[ErrorKind] = &[ErrorKind::Unavailable, ErrorKind::Unauthorized];
    const UNKNOWN: &[ErrorKind] =
        &[ErrorKind::Unavailable, ErrorKind::Unauthorized, ErrorKind::Unexpected, ErrorKind::InvalidConfig];
    if refusal == UNNAMED_REFUSAL { UNKNOWN } else { KNOWN }
}

fn describe(refusal: &str) -> String {
    let name = if refusal == UNNAMED_REFUSAL { String::new() } else { format!(" ({refusal})") };
    format!("while the store refused writes{name}")
}

#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
async fn each_write_takes_effect_or_fails(context: CaseContext) {
    for (number, &refusal) in refusals(&context).await.iter().enumerate() {
        let context = context.with_suffix(&format!("way{number}-"));
        let writes = Writes::prepare(&context).await;
        let attempted: Vec<Attempted> = during(&context, refusal, writes.attempt()).await;
        let mut errors = Vec::new();
        for attempt in attempted {
            errors.extend(attempt.check(&describe(refusal), kinds_of(refusal)).await);
        }
        let shows_cause = |error: &Error| error.chain().to_lowercase().contains(&refusal.to_lowercase());
        if !errors.iter().any(shows_cause) {
            blame("`Harness::refuse_writes`");
            let error =
                errors.first().expect("every write took effect, so Harness::refuse_writes made the store refuse none");
            panic!("no error contains {refusal:?} from Harness::refusals; the first one is: {}", error.chain());
        }
        if needs_a_rival(&context) {
            testing(|| Some("`renew`".to_owned()), rival_checks_a_renewal(&context, refusal)).await;
            testing(|| Some("`prolong`".to_owned()), rival_checks_a_prolongation(&context, refusal)).await;
        }
    }
}

/// If the holder trusts a refused renewal, a rival must not get the lock before the new deadline.
#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
async fn rival_checks_a_renewal(context: &CaseContext, refusal: &str) {
    let [client, rival] = context.clients().await;
    // Half of this TTL is far more than the time for which an expiry may go unnoticed.
    let ttl = context.supported_ttl(STEADY.max(4 * (context.capabilities.lateness + context.hand_over_limit())));
    let lease = acquire_now(&client, &context.request_for("renewed", ttl)).await;
    let granted = lease.deadline().at();
    sleep(ttl / 2).await;
    let renewed = during(context, refusal, async { lease.renew(now() + ttl / 4).await }).await;
    if lease.deadline().at() <= granted {
        match renewed {
            Err(error) if error.kind() == ErrorKind::LeaseLost => renewal_failed("a refused renewal", &lease, &error),
            _ => return,
        }
    }
    let waiting = wait_through_faults(&rival, &context.request("renewed"));
    let next = waiting.granted_within(context.expiry_limit(ttl) + PATIENCE, "the lease expires").await;
    let overlap = lease.deadline().at().since(next.at);
    let when = describe(refusal);
    assert!(overlap.is_zero(), "{when}, renew extended the deadline, so two clients held the lock for {overlap:.1?}");
    release(&next.lease).await;
}

/// If a refused `prolong` reports success, a rival must not get the lock after the earlier time.
#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
async fn rival_checks_a_prolongation(context: &CaseContext, refusal: &str) {
    let [client, rival] = context.clients().await;
    if !client.can_park() {
        return;
    }
    let ttl = context.steady_ttl();
    let lease = acquire_now(&client, &context.request("prolonged")).await;
    let parked = lease.park(&context.request_for("prolonged", ttl)).or_fail("park").await;
    let parked = parked.expect("park did not park a valid lease");
    let longer = context.impatient_request("prolonged");
    let Ok(true) = during(context, refusal, client.prolong(&longer, &parked)).await else { return };
    sleep(context.expiry_limit(ttl)).await;
    let request = context.request("prolonged");
    let attempt = retry("try_acquire", async || rival.try_acquire(&request).await).await;
    let when = describe(refusal);
    assert!(
        matches!(attempt, Attempt::Held(_)),
        "{when}, prolong reported success, but the lock ended at its old time"
    );
}

async fn holder_and_job_outlast_a_brief_refusal(context: CaseContext) {
    const REFUSAL: Duration = Duration::from_secs(2);
    for (number, &refusal) in refusals(&context).await.iter().enumerate() {
        let context = context.with_suffix(&format!("way{number}-"));
        let when = describe(refusal);
        let [client, other] = context.clients().await;
        let locks = context.builder(client.clone()).build().expect("a client");
        context.warm_up(&other).await;
        let hasty = context.builder(other.clone()).op_timeout(Duration::from_millis(200)).build().expect("a client");
        let job = |locks: &Locks| locks.job(context.name("job")).once_for("id").wait();
        let [has_begun, may_end] = [Notify::new(), Notify::new()];
        let has_notes = client.notes().is_some();
        let runs = async {
            let body = async |_| {
                has_begun.notify_one();
                may_end.notified().await;
                Ok::<_, Error>(())
            };
            match has_notes {
                true => drop(within(2 * PATIENCE, "a job ends", job(&locks).run(body).or_fail("Job::run")).await),
                false => has_begun.notify_one(),
            }
        };
        let holds = async {
            has_begun.notified().await;
            let ttl = context.supported_ttl(3 * STEADY);
            let guard = locks.lock(context.name("held")).ttl(ttl).acquire().await.must("a free lock");
            // A renewal is due after a third of the TTL, and so in the middle of the refusal.
            sleep((ttl / 3).saturating_sub(REFUSAL / 2)).await;
            let until = during(&context, refusal, async {
                may_end.notify_one();
                let _ = tokio::time::timeout(REFUSAL, ask_for_free_locks(&context, &hasty, refusal)).await;
                guard.valid_until()
            })
            .await;
            tokio::select! {
                biased;
                cause = guard.lost() => lost(&format!("a holder lost its lock {when} for {REFUSAL:?}"), cause),
                _ = within(ttl + PATIENCE, "a holder renews its lease after a refusal", guard.renewed(until)) => {}
            }
            guard
        };
        let ((), guard) = tokio::join!(runs, holds);
        expect_held(&other, &context.request("held")).await;
        guard.release().await.must("the release of a valid lock");
        if has_notes {
            let next = job(&context.builder(other.clone()).build().expect("a client"));
            let outcome = retry("Job::run", async || next.run(async |_| Ok::<_, Error>(())).await);
            let outcome = within(PATIENCE, "the next caller of a job gets an answer", outcome).await;
            assert!(matches!(outcome, JobOutcome::AlreadyDone(_)), "a job that ended {when} ran again: {outcome:?}");
            eventually(SOON, "the job's lock is free", async || is_unused(&other, &context.key("job")).await).await;
        }
    }
}

/// Asks for free locks with short time limits, until the future is dropped. A caller may get one, because a store may
/// let some writes pass.
async fn ask_for_free_locks(context: &CaseContext, locks: &Locks, refusal: &str) {
    let when = describe(refusal);
    let ask = async |caller: u64| {
        for call in 0_u64.. {
            let limit = Duration::from_millis((7 * caller + 3 * call) % 61);
            let lock = locks.lock(context.name(&format!("free{caller}-{call}"))).wait_at_most(limit);
            let answer = if call % 2 == 0 { lock.acquire().await.map(Some) } else { lock.try_acquire().await };
            match answer {
                Ok(guard) => assert!(guard.is_some(), "{when}, Lock::try_acquire reported a free lock as held"),
                Err(error) => {
                    let kind = error.kind();
                    assert!(kinds_of(refusal).contains(&kind), "{when}, a caller got {kind:?}: {}", error.chain());
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    join_all((0..8).map(ask)).await;
}
