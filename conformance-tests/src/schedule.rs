//! [`Turn`]: decides which cases run at the same time, so that a case about time does not share the CPUs with a crowd.

use crate::Case;
use crate::order::rank;
use dlock_core::backend::locked;
use std::sync::{Condvar, Mutex, PoisonError};

/// The most cases that run at the same time.
pub(crate) const AT_ONCE: usize = 16;

/// The groups and cases that send one request after the other. None of them checks how long something takes.
const BUSY: &[&str] = &[
    "atomicity",
    "batches::many_locks_in_any_state_are_held_or_none",
    "cancellation::dropped_acquire_leaves_nothing",
    "exclusion::keys_are_independent_of_the_data_of_other_locks",
    "exclusion::keys_that_differ_in_any_byte_are_different_locks",
    "exclusion::one_client_holds_the_lock_at_a_time",
    "exclusion::one_task_of_a_client_holds_the_lock_at_a_time",
    "exclusion::requests_of_one_client_hold_the_lock_one_at_a_time",
    "extremes::hundreds_of_readers_keep_a_writer_out",
    "extremes::list_matches_any_prefix",
    "inspect::dropped_inspect_does_not_disturb_other_calls",
    "lease::lost_locks_are_noticed_among_many",
    "local_queue::other_clients_get_their_turn",
    "modes::large_limit_has_room_for_all_its_holders",
    "modes::limit_changes_under_load",
    "modes::permits_never_exceed_their_limit",
    "notes::concurrent_swaps_return_their_own_versions",
    "notes::list_shows_more_than_a_megabyte",
    "notes::names_that_differ_in_any_byte_are_different_notes",
    "notes::one_of_many_swaps_succeeds",
    "pieces::finished_work_on_many_busy_locks_is_no_loss",
    "processes::one_process_holds_the_lock_at_a_time",
    "purge::deletion_and_swap_do_not_both_succeed",
    "purge::deletion_removes_only_its_own_record",
    "races::delayed_call_does_not_affect_the_next_holder",
    "races::one_of_two_competing_requests_succeeds",
    "ranges",
    "record_store::batches_in_opposite_orders_do_not_deadlock",
    "record_store::bulk_calls_accept_their_largest_size",
    "record_store::each_call_agrees_with_a_model",
    "record_store::full_batch_reports_the_outcome_of_each_change",
    "record_store::one_of_many_batches_succeeds",
    "record_store::one_of_many_swaps_succeeds",
    "record_store::other_writes_are_one_step",
    "record_store::records_of_any_size_are_kept",
    "record_store::scan_returns_all_large_records",
    "record_store::swap_returns_the_version_that_it_wrote",
    "sequences",
];

/// Only cases of the same pace run at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Pace {
    /// The case is short, or sleeps for most of its time.
    Calm,
    Busy,
    Alone,
}

impl Pace {
    fn of(case: &Case) -> Self {
        if case.runs_alone() {
            Pace::Alone
        } else if BUSY.iter().any(|name| is_named(case, name)) {
            Pace::Busy
        } else {
            Pace::Calm
        }
    }

    fn at_once(self) -> usize {
        match self {
            Pace::Calm => AT_ONCE,
            Pace::Busy => 6,
            Pace::Alone => 1,
        }
    }
}

/// Whether `name` is that of the case or of its group.
pub(crate) fn is_named(case: &Case, name: &str) -> bool {
    case.group() == name || case.name == name
}

/// Puts the cases into the order in which they start.
pub(crate) fn sort(cases: &mut [Case]) {
    // The basic cases come early, so that their failures are reported first. The slow cases follow, so that the others
    // run while they sleep. Of the cases that run alone, the slow ones come last, because they leave a lot of data
    // in the store. The refusals come after all others, because a harness may then connect its clients through a
    // slower gateway.
    cases.sort_by_cached_key(|case| {
        let rank = rank(case.name);
        (
            Pace::of(case),
            case.group() == "refusals",
            !case.starts_first(),
            !rank.is_basic(),
            case.is_slow() == case.runs_alone(),
            rank,
        )
    });
}

/// The cases of this process that run or wait.
struct Queue {
    arrived: usize,
    started: usize,
    running: usize,
    pace: Pace,
}

static QUEUE: Mutex<Queue> = Mutex::new(Queue { arrived: 0, started: 0, running: 0, pace: Pace::Calm });
static CHANGED: Condvar = Condvar::new();

/// The right of a case to run. Cases get it in their order of arrival.
pub(crate) struct Turn(());

impl Turn {
    pub(crate) fn wait(case: &Case) -> Self {
        Self::with_pace(Pace::of(case))
    }

    /// Ends this turn, and waits for one in which no other case runs.
    pub(crate) fn alone(self) -> Self {
        drop(self);
        Self::with_pace(Pace::Alone)
    }

    fn with_pace(pace: Pace) -> Self {
        let mut queue = locked(&QUEUE);
        let number = queue.arrived;
        queue.arrived += 1;
        let must_wait = |queue: &mut Queue| {
            let has_room = queue.running == 0 || queue.pace == pace && queue.running < pace.at_once();
            queue.started != number || !has_room
        };
        let mut queue = CHANGED.wait_while(queue, must_wait).unwrap_or_else(PoisonError::into_inner);
        queue.started += 1;
        queue.running += 1;
        queue.pace = pace;
        CHANGED.notify_all();
        Self(())
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        locked(&QUEUE).running -= 1;
        CHANGED.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::Flag;

    /// Empty cases with the names of the real ones, whose code would take a minute to compile. Every tenth runs alone.
    fn cases() -> Vec<Case> {
        let names = include_str!("cases.md").lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        let case = |(number, name)| Case {
            name,
            requirements: &[],
            flags: if number % 10 == 0 { &[Flag::Alone] } else { &[] },
            own_steps: &[],
            run: |_| Box::pin(async {}),
        };
        names.enumerate().map(case).collect()
    }

    #[test]
    fn each_busy_case_exists() {
        let cases = cases();
        let unknown: Vec<_> = BUSY.iter().filter(|name| !cases.iter().any(|case| is_named(case, name))).collect();
        assert!(unknown.is_empty(), "{unknown:?}");
    }

    #[test]
    fn only_cases_of_one_pace_run_together() {
        let running = Mutex::new(Vec::new());
        std::thread::scope(|scope| {
            for case in cases() {
                let running = &running;
                scope.spawn(move || {
                    let _turn = Turn::wait(&case);
                    let pace = Pace::of(&case);
                    let mut others = locked(running);
                    assert!(others.len() < pace.at_once() && others.iter().all(|other| *other == pace), "{others:?}");
                    others.push(pace);
                    drop(others);
                    std::thread::sleep(std::time::Duration::from_millis(1));
                    locked(running).pop();
                });
            }
        });
    }
}
