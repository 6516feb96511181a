//! Cases for jobs, which dlock-core builds on a lock and a note.

use super::inject::{SOON, for_first_requests, retry};
use super::notes::notes_of;
use crate::case::declare;
use crate::context::{CaseContext, OrFail, PATIENCE, eventually, is_unused, sleep, within};
use crate::proxy::Action;
use dlock_core::{Error, Job, JobGuard, JobOutcome, Locks, RunState};
use futures_util::TryStreamExt;
use futures_util::future::{join, join_all};
use std::time::{Duration, SystemTime};

declare! {
    jobs:
    one_of_many_callers_runs_the_job Lasting [];
    each_period_runs_once Lasting [];
    waiter_takes_over_after_a_failure Lasting [];
    stale_holder_does_not_overwrite_a_newer_outcome Lasting [];
    jobs_are_listed_and_forgotten Lasting [];
    lost_reply_does_not_repeat_a_job Lasting [Can(Proxy)];
    unknown_error_does_not_repeat_a_job Lasting [Can(Proxy)];
}

/// Returns two clients. If the backend keeps no notes, the case ends and counts as ignored.
async fn clients(context: &CaseContext) -> [Locks; 2] {
    let one = context.users_locks().await;
    notes_of(one.backend());
    [one, context.users_locks().await]
}

/// Calls a job whose body does nothing, and returns whether the body ran.
async fn run(job: Job) -> bool {
    let job = job.wait();
    match within(PATIENCE, "a job ends", job.run(async |_| Ok::<_, Error>(())).or_fail("Job::run")).await {
        JobOutcome::Ran(()) => true,
        JobOutcome::AlreadyDone(_) => false,
        other => panic!("a caller that waits got {other:?}"),
    }
}

async fn begin(job: &Job) -> JobGuard {
    match job.begin().or_fail("Job::begin").await {
        JobOutcome::Ran(guard) => guard,
        other => panic!("a job that is due did not begin: {other:?}"),
    }
}

/// The states of the job's runs, oldest first.
async fn states(job: &Job) -> Vec<RunState> {
    job.history().or_fail("Job::history").await.runs.into_iter().rev().map(|run| run.state).collect()
}

async fn one_of_many_callers_runs_the_job(context: CaseContext) {
    let clients = clients(&context).await;
    for (id, expected) in [("first", 1), ("second", 1), ("first", 0)] {
        let calls = clients.iter().cycle().take(4).map(|locks| run(locks.job(context.name("a")).once_for(id)));
        let runs = join_all(calls).await.into_iter().filter(|ran| *ran).count();
        assert_eq!(runs, expected, "the number of callers (left) that ran the job for {id:?}");
    }
}

async fn each_period_runs_once(context: CaseContext) {
    const PERIOD: Duration = Duration::from_secs(60);
    let clients = clients(&context).await;
    let start = SystemTime::now() - 3 * PERIOD;
    for ((period, is_due), locks) in
        [(0, true), (0, false), (1, true), (0, false)].into_iter().zip(clients.iter().cycle())
    {
        let job = locks.job(context.name("a")).once_per(PERIOD).due_at(start + period * PERIOD);
        assert_eq!(run(job).await, is_due, "whether a call for the period {period} ran (left)");
    }
    assert!(is_unused(clients[0].backend(), &context.key("a")).await, "a job has left its lock behind");
}

async fn waiter_takes_over_after_a_failure(context: CaseContext) {
    let clients = clients(&context).await;
    let [one, two] = clients.each_ref().map(|locks| locks.job(context.name("a")).once_for("id"));
    let first = begin(&one).await;
    let tried = two.begin().or_fail("Job::begin").await;
    assert!(matches!(tried, JobOutcome::RunningElsewhere(_)), "the job is running, but another caller got {tried:?}");
    assert_eq!(states(&two).await, [RunState::Running]);
    let fails = async {
        context.queued(clients[0].backend(), "a", 1).await;
        first.fail("no paper").or_fail("JobGuard::fail").await;
    };
    assert!(join(run(two), fails).await.0, "a run that has failed counts as done");
    assert_eq!(states(&one).await, [RunState::Failed, RunState::Succeeded]);
}

async fn stale_holder_does_not_overwrite_a_newer_outcome(context: CaseContext) {
    let clients = clients(&context).await;
    let [one, two] = clients.each_ref().map(|locks| locks.job(context.name("a")).once_for("id"));
    let stale = begin(&one).await;
    clients[1].backend().break_lock(&context.key("a"), &stale.holder()).or_fail("break_lock").await;
    let next = begin(&two).await;
    let token = next.token();
    next.succeed().or_fail("JobGuard::succeed").await;
    // The call may report the loss of its lock.
    let _ = stale.fail("too late").await;
    assert_eq!(one.done().or_fail("Job::done").await.map(|run| run.token), Some(token), "the run that counts (left)");
}

async fn jobs_are_listed_and_forgotten(context: CaseContext) {
    let [one, two] = clients(&context).await;
    let job = |key| one.job(context.name(key)).once_for("id");
    let listed = async || {
        let keys = two.jobs(&context.name("a")).map_ok(|history| history.key).try_collect::<Vec<_>>();
        let mut keys = keys.or_fail("Locks::jobs").await;
        keys.sort();
        keys
    };
    for key in ["a", "a/ü 1", "b"] {
        assert!(run(job(key)).await, "the new job {key:?} did not run");
    }
    assert_eq!(listed().await, [context.key("a"), context.key("a/ü 1")]);
    assert!(job("a").forget().or_fail("Job::forget").await, "a job that has run was not found");
    assert_eq!(listed().await, [context.key("a/ü 1")]);
    assert!(run(job("a")).await, "a forgotten job did not run again");
}

async fn lost_reply_does_not_repeat_a_job(context: CaseContext) {
    let [direct, _] = clients(&context).await;
    let proxy = context.proxy().await;
    let locks = context.locks_through(&proxy).await;
    for_first_requests(&context, &proxy, "", Action::LoseReply, 12, async |round| {
        let [job, seen] = [&locks, &direct].map(|locks| locks.job(round.name()).once_for("id").wait());
        let mut runs = 0;
        let rule = round.arm();
        let call = async || {
            let body = async |_| {
                runs += 1;
                Ok(())
            };
            within(PATIENCE, "a job ends", job.run(body)).await.map(drop)
        };
        retry("Job::run", call).await;
        rule.end();
        assert_eq!(runs, 1, "how often the body ran (left) after {}", round.fault());
        assert!(seen.done().or_fail("Job::done").await.is_some(), "no success is recorded after {}", round.fault());
        round.expect_free(direct.backend()).await;
    })
    .await;
}

async fn unknown_error_does_not_repeat_a_job(context: CaseContext) {
    const OUTAGE: Duration = Duration::from_millis(1_500);
    let [direct, _] = clients(&context).await;
    let proxy = context.proxy().await;
    let locks = context.steady_locks_through(&proxy).await;
    let job = |locks: &Locks| locks.job(locks.lock(context.name("a")).ttl(context.ttl(30_000))).once_for("id");
    let mut runs = 0;
    let has_worked = tokio::sync::Notify::new();
    // The gateway fails once as the call begins, and once as the work ends.
    proxy.fail_as_a_gateway().await;
    let body = async |_| {
        runs += 1;
        proxy.fail_as_a_gateway().await;
        has_worked.notify_one();
        Ok::<_, Error>(())
    };
    let recovers = async {
        loop {
            sleep(OUTAGE).await;
            proxy.heal().await;
            has_worked.notified().await;
        }
    };
    let waiting = job(&locks).wait_at_most(PATIENCE);
    tokio::select! {
        outcome = within(PATIENCE, "a job ends", waiting.run(body).or_fail("Job::run")) => drop(outcome),
        () = recovers => {}
    }
    proxy.heal().await;
    assert_eq!(runs, 1, "how often the body ran (left)");
    assert!(job(&direct).done().or_fail("Job::done").await.is_some(), "no success is recorded");
    eventually(SOON, "the job's lock is free", async || is_unused(direct.backend(), &context.key("a")).await).await;
}
