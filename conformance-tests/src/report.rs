//! [`check`]: runs the suite and returns the results as data.

use crate::context::Depth;
use crate::execution::Execution;
use crate::failure::DELAY;
use crate::schedule::{self, Turn};
use crate::unchecked::{Gap, OTHERS_PASSED};
use crate::{Case, Harness, cases};
use dlock_core::backend::Cancel;
use serde::Serialize;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// How many cases [`check`] runs at the same time. A live store needs most of its connections for its users.
const AT_ONCE: usize = 8;

/// How a case ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The backend meets the requirement.
    Passed,
    /// The backend does not meet the requirement. The text explains the failure.
    Failed(String),
    /// The case was skipped, or could not check all of its requirement. The text has a line for each reason.
    Ignored(String),
}

impl Outcome {
    /// Whether the case has failed only because a time limit has run out. It may pass on a machine that is less busy.
    pub fn is_delay(&self) -> bool {
        matches!(self, Outcome::Failed(why) if why.starts_with(DELAY))
    }

    /// If the case is ignored only because it had to leave out some of its checks, names these checks. All its other
    /// checks have then passed. The list is empty for any other outcome.
    pub fn unchecked_parts(&self) -> Vec<&str> {
        match self {
            Outcome::Ignored(text) if text.ends_with(OTHERS_PASSED) => {
                let reasons = text.lines().filter_map(|line| line.strip_prefix(Gap::NotChecked.prefix()));
                reasons.map(|why| why.split_once("; ").map_or(why, |(check, _)| check)).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// A case and its result.
#[derive(Clone, Debug, Serialize)]
pub struct CaseResult {
    /// The name of the case.
    pub case: &'static str,
    /// How the case ended.
    pub outcome: Outcome,
    /// How long the case took.
    pub took: Duration,
}

/// The results of the cases.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The backend's name.
    pub backend: String,
    /// The result of each case. [`run`](crate::run) omits skipped cases.
    pub cases: Vec<CaseResult>,
}

impl Report {
    /// Returns three numbers: how many cases passed, how many were skipped, and how many failed.
    pub fn counts(&self) -> (usize, usize, usize) {
        let count = |is: fn(&Outcome) -> bool| self.cases.iter().filter(|tested| is(&tested.outcome)).count();
        (
            count(|outcome| *outcome == Outcome::Passed),
            count(|outcome| matches!(outcome, Outcome::Ignored(_))),
            count(|outcome| matches!(outcome, Outcome::Failed(_))),
        )
    }

    /// Returns a summary such as `conformance: redis 61 passed, 3 ignored, 0 failed`.
    pub fn closing_line(&self) -> String {
        let (passed, ignored, failed) = self.counts();
        format!("conformance: {} {passed} passed, {ignored} ignored, {failed} failed", self.backend)
    }

    /// Explains the most basic failure, from which the others often follow. Cases that have failed in the same step are
    /// reported once. The text is empty if no case has failed.
    pub fn explanation(&self) -> String {
        crate::explanation::of_run(&self.cases)
    }

    /// Like [`explanation`](Self::explanation), but empty unless several cases have failed.
    pub fn first_failures(&self) -> String {
        if self.counts().2 > 1 { self.explanation() } else { String::new() }
    }
}

/// Runs all cases whose name contains `filter`, and calls `on_end` after each case. Finally, removes the holders and
/// waiters that the cases have left. This function blocks, so call it outside a runtime.
///
/// The store may be in use, and notes can't be removed. So a case that writes lasting data runs only if `filter` begins
/// with its group, as `notes::` does.
pub fn check(backend: &str, harness: Arc<dyn Harness>, filter: &str, on_end: impl Fn(&CaseResult) + Sync) -> Report {
    check_until(backend, harness, filter, &Cancel::new(), on_end)
}

/// Like [`check`], but starts no further case after `stop` has fired.
pub fn check_until(
    backend: &str,
    harness: Arc<dyn Harness>,
    filter: &str,
    stop: &Cancel,
    on_end: impl Fn(&CaseResult) + Sync,
) -> Report {
    let cases: Vec<_> = cases().into_iter().filter(|case| case.name.contains(filter)).collect();
    let at_once = harness.cases_at_once().clamp(1, AT_ONCE);
    let execution = Execution::new(harness, stop.clone()).at_depth(Depth::Brief);
    let mut order = cases.clone();
    schedule::sort(&mut order);
    let next = Mutex::new(order.iter());
    let tested = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..at_once {
            scope.spawn(|| {
                loop {
                    let case = next.lock().unwrap_or_else(PoisonError::into_inner).next();
                    let Some(case) = case.filter(|_| !stop.is_fired()) else { return };
                    let turn = Turn::wait(case);
                    if stop.is_fired() {
                        return;
                    }
                    let ended = unrequested(case, filter).unwrap_or_else(|| execution.test(case, Some(turn)).0);
                    on_end(&ended);
                    tested.lock().unwrap_or_else(PoisonError::into_inner).push(ended);
                }
            });
        }
    });
    let mut ended = tested.into_inner().unwrap_or_else(PoisonError::into_inner);
    execution.clean_up();
    ended.sort_by_key(|tested| cases.iter().position(|case| case.name == tested.case));
    Report { backend: backend.to_owned(), cases: ended }
}

/// Returns the result of a case that needs a new store, or that would leave data behind unless `filter` asks for it.
fn unrequested(case: &Case, filter: &str) -> Option<CaseResult> {
    let group = format!("{}::", case.group());
    let why = if case.opens_the_run() {
        "it needs a store that no client has used".to_owned()
    } else if case.leaves_data() && !filter.starts_with(&group) {
        format!("it may leave data in the store for ever; the filter {group} runs it")
    } else {
        return None;
    };
    Some(CaseResult { case: case.name, outcome: Outcome::Ignored(why), took: Duration::ZERO })
}

/// Runs one case. This function blocks, so call it outside a runtime. Don't run another case on the same store at the
/// same time, because some cases restart or overload the store.
pub fn run_case(case: &Case, harness: &Arc<dyn Harness>) -> Outcome {
    Execution::new(harness.clone(), Cancel::new()).test(case, None).0.outcome
}
