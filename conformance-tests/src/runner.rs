//! [`run`]: runs the suite from a Cargo test target.

use crate::coverage::{self, Ignored};
use crate::execution::{Execution, NEEDLESS};
use crate::explanation::observation;
use crate::report::{Outcome, Report};
use crate::schedule::{self, Turn, is_named};
use crate::unchecked::{Gap, Reasons};
use crate::{Case, Harness, cases, worker};
use dlock_core::backend::{Cancel, Capabilities, locked};
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use std::io::Write;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};

/// A successful run prints this line.
const CHECKLIST: &str =
    "the suite can't detect every mistake, so also go through the checklist in the rustdoc of dlock_core::backend\n";

/// Runs the suite as the `main` of a test target (`harness = false`), and accepts the arguments of `cargo test`, with
/// at most one filter. With `--fail-fast`, the first failure ends the run, except for the cases that are more basic.
///
/// `make` creates the harness. If the server is not installed, `make` returns installation instructions, and all cases
/// are skipped. Set `DLOCK_TEST_REQUIRE=1` to make them fail instead. If the harness can't connect a client, the run
/// fails. The [crate's documentation](crate) lists the other environment variables.
pub fn run<H: Harness>(backend: &str, make: impl FnOnce() -> Result<H, String>) -> ExitCode {
    let make = || make().map(|harness| Arc::new(harness) as Arc<dyn Harness>);
    if let Some(order) = std::env::var_os(worker::ORDER) {
        return worker::work(make(), &order.to_string_lossy());
    }
    // A wrong argument exits without dropping anything, so the harness must not have started its server yet.
    let (mut arguments, fails_fast) = read_arguments();
    let made = make();
    if let Ok(harness) = &made {
        arguments.test_threads.get_or_insert(harness.cases_at_once().max(1));
    }
    let tested = Arc::new(Mutex::new(Report { backend: backend.to_owned(), cases: Vec::new() }));
    let skipped = Arc::default();
    let trials = match made {
        Ok(harness) => trials(harness, &arguments, fails_fast, &tested, &skipped).unwrap_or_else(|why| {
            // No filter may hide this failure.
            arguments = Arguments::default();
            vec![Trial::test("harness::connects", move || Err(Failed::from(why)))]
        }),
        Err(how_to_get) => without_server(&how_to_get, &arguments, &skipped),
    };
    let conclusion = libtest_mimic::run(&arguments, trials);
    let report = tested.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(path) = std::env::var_os("DLOCK_CONFORMANCE_JSON") {
        let json = serde_json::to_vec_pretty(&*report).map_err(std::io::Error::from);
        if let Err(error) = json.and_then(|json| std::fs::write(&path, json)) {
            let _ = writeln!(std::io::stderr(), "can't write the report: {error}");
            return ExitCode::FAILURE;
        }
    }
    if !arguments.list {
        let has_stopped = fails_fast && conclusion.has_failed();
        let gaps = match has_stopped {
            true => format!("--fail-fast has ignored a case if {NEEDLESS}\n"),
            false => coverage::describe(&report.cases, &locked(&skipped)),
        };
        let has_passed = conclusion.num_passed > 0 && !conclusion.has_failed();
        let checklist = if has_passed { CHECKLIST } else { "" };
        let _ = writeln!(
            std::io::stdout(),
            "{gaps}{checklist}{}conformance: {backend} {} passed, {} ignored, {} failed",
            report.explanation(),
            conclusion.num_passed,
            conclusion.num_ignored,
            conclusion.num_failed
        );
    }
    conclusion.exit_code()
}

/// Returns the arguments for libtest, and whether `--fail-fast` was among them. Exits if an argument is wrong.
fn read_arguments() -> (Arguments, bool) {
    let (fail_fast, others): (Vec<_>, Vec<_>) = std::env::args_os().partition(|argument| argument == "--fail-fast");
    (Arguments::from_iter(others), !fail_fast.is_empty())
}

/// The cases that the environment variables select.
struct Level {
    is_quick: bool,
    /// Empty for all cases.
    wanted: Vec<String>,
    wanted_if_slow: Vec<String>,
}

impl Level {
    fn read() -> Result<Self, String> {
        let names = |variable: &str| {
            let names = std::env::var(variable).unwrap_or_default();
            let names: Vec<_> =
                names.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect();
            match names.iter().find(|name| !cases().iter().any(|case| is_named(case, name))) {
                Some(unknown) => {
                    Err(format!("{variable} names {unknown:?}, which is no group and no case; `--list` shows them"))
                }
                None => Ok(names),
            }
        };
        Ok(Self {
            is_quick: is_set("DLOCK_CONFORMANCE_QUICK"),
            wanted: names("DLOCK_CONFORMANCE_GROUPS")?,
            wanted_if_slow: names("DLOCK_CONFORMANCE_SLOW")?,
        })
    }

    fn leaves_out(&self, case: &Case, capabilities: &Capabilities) -> Option<&'static str> {
        let is_wanted_if_slow = self.wanted_if_slow.iter().any(|name| is_named(case, name));
        if self.is_quick && (case.is_slow() && !is_wanted_if_slow || case.waits_long(capabilities)) {
            return Some("the case is slow, and DLOCK_CONFORMANCE_QUICK is set");
        }
        (!self.is_wanted(case)).then_some("DLOCK_CONFORMANCE_GROUPS lacks the case")
    }

    fn is_wanted(&self, case: &Case) -> bool {
        self.wanted.is_empty() || self.wanted.iter().any(|name| is_named(case, name))
    }
}

/// Returns one test for each case. Each test adds its result to `tested`. `skipped` gets the reasons of the tests that
/// will not run, or that leave out a check.
fn trials(
    harness: Arc<dyn Harness>,
    arguments: &Arguments,
    fails_fast: bool,
    tested: &Arc<Mutex<Report>>,
    skipped: &Arc<Mutex<Ignored>>,
) -> Result<Vec<Trial>, String> {
    let execution = Arc::new(Execution::new(harness.clone(), Cancel::new()).failing_fast(fails_fast));
    let level = Level::read()?;
    let mut cases = cases();
    // Any other client would set the store up, so this case runs now, and its test only reports the result.
    let opening = cases.iter().find(|case| case.opens_the_run() && level.is_wanted(case) && will_run(case, arguments));
    let mut opened = opening.map(|case| execution.test(case, None));
    let capabilities = execution.capabilities()?;
    schedule::sort(&mut cases);
    let trials = cases.into_iter().map(|case| {
        let left_out = level.leaves_out(&case, &capabilities).map(|why| (Gap::OtherLevel, why.to_owned()));
        let reason = case.missing(&capabilities, &*harness).or(left_out);
        let execution = execution.clone();
        let tested = tested.clone();
        let incomplete = skipped.clone();
        let opened = if case.opens_the_run() { opened.take() } else { None };
        let trial = Trial::ignorable_test(case.name, move || {
            if execution.is_needless(&case) {
                return Ok(Completion::ignored());
            }
            let (ended, reasons) = opened.unwrap_or_else(|| execution.test(&case, Some(Turn::wait(&case))));
            locked(&incomplete).extend(reasons.map(|reasons| (case.name, reasons)));
            let outcome = ended.outcome.clone();
            tested.lock().unwrap_or_else(PoisonError::into_inner).cases.push(ended);
            match outcome {
                Outcome::Passed => Ok(Completion::Completed),
                // The summary gives each reason once.
                Outcome::Ignored(_) => Ok(Completion::ignored()),
                // libtest lists failures in the order of their ends, so the causes follow in the suite's own report.
                Outcome::Failed(why) => Err(Failed::from(observation(&why))),
            }
        });
        match reason {
            Some(reason) => ignored(trial, &case, reason, arguments, skipped),
            None => trial,
        }
    });
    Ok(trials.collect())
}

fn will_run(case: &Case, arguments: &Arguments) -> bool {
    let trial = Trial::test(case.name, || Ok(()));
    !arguments.list && !arguments.is_filtered_out(&trial) && !arguments.is_ignored(&trial)
}

/// Marks a test as ignored. `skipped` gets the reason, unless the arguments run the test anyway or filter it out.
fn ignored(trial: Trial, case: &Case, reason: (Gap, String), arguments: &Arguments, skipped: &Mutex<Ignored>) -> Trial {
    let trial = trial.with_ignored_flag(true);
    if arguments.is_ignored(&trial) && !arguments.is_filtered_out(&trial) {
        locked(skipped).insert(case.name, Reasons::one(reason.0, reason.1));
    }
    trial
}

fn without_server(how_to_get: &str, arguments: &Arguments, skipped: &Mutex<Ignored>) -> Vec<Trial> {
    let trial = |case: &Case| {
        let message = how_to_get.to_owned();
        let trial = Trial::test(case.name, move || Err(Failed::from(message)));
        if is_set("DLOCK_TEST_REQUIRE") {
            return trial;
        }
        ignored(trial, case, (Gap::NotChecked, how_to_get.to_owned()), arguments, skipped)
    };
    cases().iter().map(trial).collect()
}

pub(crate) fn is_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| value == "1")
}
