//! The phases of a run. The programs first work during the faults. When the stores have recovered, the same clients
//! work again, and nothing excuses a failure.

use super::call::Call;
use super::model::Rule;
use super::world::{PROCESSES, Process, World};
use super::{faults, observer, overload, pressure, purging, rollout, shared_writes, work};
use crate::{LockInfo, LockKey, Result, locked};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

const TASKS_PER_PROCESS: usize = 2;
/// For this long, tasks begin calls in the healthy phase.
const HEALTHY: Duration = Duration::from_secs(3);
/// All calls must end within this time after the last one has begun. The audit has the limits for each wait.
const PATIENCE: Duration = Duration::from_secs(400);
/// In this time, all healthy clients together must have taken and released each lock.
const ROLL_CALL: Duration = Duration::from_secs(4);

impl World {
    pub(super) async fn run(self: Arc<Self>) {
        *locked(&self.processes) = (0..PROCESSES).map(|_| self.start_process()).collect();
        let observer = self.operator_client();
        tokio::spawn(faults::expire_sessions(self.clone()));
        let looking = tokio::spawn(observer::look_after(self.clone(), observer.clone()));
        let events = vec![
            tokio::spawn(faults::cause(self.clone())),
            tokio::spawn(rollout::move_locks(self.clone())),
            tokio::spawn(pressure::serve(self.clone())),
            tokio::spawn(overload::serve(self.clone())),
            tokio::spawn(shared_writes::serve(self.clone())),
            tokio::spawn(purging::purge(self.clone())),
        ];
        if self.work(events, &observer).await && self.has_had_faults() {
            self.clock.sleep_until(self.calm_from() + Duration::from_millis(1)).await;
            self.model().note("the healthy phase begins");
            self.call_the_roll().await;
            *locked(&self.calls_until) = self.clock.now() + HEALTHY;
            self.work(Vec::new(), &observer).await;
        }
        let url = *locked(&self.url);
        self.check_that_jobs_stay_done(url).await;
        assert!(!looking.is_finished(), "the observer has panicked");
    }

    /// Lets the programs make their calls. Returns whether all calls have ended, and have left nothing behind.
    async fn work(self: &Arc<Self>, mut tasks: Vec<JoinHandle<()>>, observer: &Process) -> bool {
        tasks.extend(
            (0..PROCESSES * TASKS_PER_PROCESS).map(|task| tokio::spawn(work::task(self.clone(), task % PROCESSES))),
        );
        let all_calls = async {
            let mut ended = join_all(tasks).await;
            let rivals = std::mem::take(&mut *locked(&self.rivals));
            ended.extend(join_all(rivals).await);
            ended
        };
        let limit = *locked(&self.calls_until) + PATIENCE;
        let Some(ended) = self.clock.timeout_at(limit, all_calls).await else {
            let locks = observer::describe(&used_locks(observer).await);
            self.model().violation(Rule::WaitersAreServed, format_args!("a call does not end: {locks}"));
            return false;
        };
        ended.into_iter().filter_map(Result::err).for_each(|panic| self.model().violation(Rule::NoPanic, panic));
        self.model().note("all calls have ended");
        self.is_cleaned_up(observer).await
    }

    async fn is_cleaned_up(&self, observer: &Process) -> bool {
        let clock = &self.clock;
        // Each kept future may still get its lock for a second.
        let kept = u32::try_from(locked(&self.kept).len()).unwrap();
        let mut limit = clock.now() + work::LONGEST_JOB + Duration::from_secs(4) + Duration::from_millis(1_500) * kept;
        limit = limit.max(self.calm_from() - self.settings.ttl);
        loop {
            let locks = used_locks(observer).await;
            let last_request = self.healthy_from() + self.settings.latest_request();
            if locks.is_empty() && clock.now() > last_request {
                return true;
            }
            if clock.now() > limit {
                self.model().violation(Rule::NothingIsLeftBehind, observer::describe(&locks));
                return false;
            }
            self.model().meet_if(Rule::NothingIsLeftBehind, !locks.is_empty());
            clock.sleep_until(last_request.max(clock.now()) + Duration::from_secs(1)).await;
        }
    }

    /// Each client takes each lock, which shows whether the faults have left the client or the lock unusable.
    async fn call_the_roll(self: &Arc<Self>) {
        let take_all = |call: Call| async move {
            for key in work::KEYS {
                let lock = call.process.locks.lock(*key).label(call.label());
                let guard = call.waiting([&lock], Duration::ZERO, lock.acquire()).await?;
                call.acquired(&lock, &guard);
                guard.release().await?;
            }
            Ok(())
        };
        let processes = locked(&self.processes).clone();
        let calls = processes.into_iter().map(|one| Call::new(self.clone(), one).start("a roll call".into(), take_all));
        let now = self.clock.now();
        let mut limit = now + ROLL_CALL;
        for key in work::KEYS {
            // A client that has just noticed a step of the store's clock waits for an expired entry once more (rule
            // C2).
            if locked(&self.table).has_distrusted_entries(&LockKey::new(*key).unwrap(), now) {
                limit = limit + self.settings.ttl * 2;
            }
        }
        let ended = self.clock.timeout_at(limit, join_all(calls)).await;
        self.model().meet(Rule::WaitersAreServed);
        if ended.is_none_or(|calls| calls.iter().any(Result::is_err)) {
            self.model().violation(Rule::WaitersAreServed, "the roll call does not end in time");
        }
    }
}

async fn used_locks(observer: &Process) -> Vec<LockInfo> {
    let mut locks: Vec<_> = observer.locks.list("").try_collect().await.unwrap();
    locks.retain(|lock| !lock.key.as_str().starts_with("dlock-move/"));
    locks
}
