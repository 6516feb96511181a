//! [`run`]: runs the suite from a Cargo test target.

use crate::execution::{AT_ONCE, Execution};
use crate::report::{Outcome, Report};
use crate::{Harness, cases, worker};
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use std::io::Write;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};

/// Runs the suite as the `main` of a test target (`harness = false`), and accepts the arguments of `cargo test`, with at most one filter.
///
/// `make` creates the harness. If the server is not installed, `make` returns installation instructions, and all cases are skipped. Set
/// `DLOCK_TEST_REQUIRE=1` to make them fail instead. If the harness can't connect a client, the run fails. The
/// [crate's documentation](crate) lists the other environment variables.
pub fn run<H: Harness>(backend: &str, make: impl FnOnce() -> Result<H, String>) -> ExitCode {
    let made = make().map(|harness| Arc::new(harness) as Arc<dyn Harness>);
    if let Some(order) = std::env::var_os(worker::ORDER) {
        return worker::work(made, &order.to_string_lossy());
    }
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(AT_ONCE);
    let tested = Arc::new(Mutex::new(Report { backend: backend.to_owned(), cases: Vec::new() }));
    let trials = match made {
        Ok(harness) => trials(harness, &tested).unwrap_or_else(|why| {
            // No filter may hide this failure.
            arguments = Arguments::default();
            vec![Trial::test("harness::connects", move || Err(Failed::from(why)))]
        }),
        Err(how_to_get) => without_server(&how_to_get),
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
        let _ = writeln!(
            std::io::stdout(),
            "{}conformance: {backend} {} passed, {} ignored, {} failed",
            report.first_failures(),
            conclusion.num_passed,
            conclusion.num_ignored,
            conclusion.num_failed
        );
    }
    conclusion.exit_code()
}

/// Returns one test for each case. Each test adds its result to `tested`.
fn trials(harness: Arc<dyn Harness>, tested: &Arc<Mutex<Report>>) -> Result<Vec<Trial>, String> {
    let faults = harness.faults();
    let execution = Arc::new(Execution::new(harness));
    let capabilities = execution.capabilities()?;
    let is_quick = is_set("DLOCK_CONFORMANCE_QUICK");
    let groups = std::env::var("DLOCK_CONFORMANCE_GROUPS").unwrap_or_default();
    let is_in_groups =
        |name: &str| groups.is_empty() || groups.split(',').any(|group| name.split("::").next() == Some(group.trim()));
    let mut cases = cases();
    let is_known = |group: &str| cases.iter().any(|case| case.name.split("::").next() == Some(group));
    if let Some(unknown) = groups.split(',').map(str::trim).find(|group| !group.is_empty() && !is_known(group)) {
        return Err(format!(
            "DLOCK_CONFORMANCE_GROUPS names {unknown:?}, which is no group; `--list` shows the groups"
        ));
    }
    // The basic cases run first, so that their failures are reported first. The slow cases follow. The cases that must run alone come
    // last. Within that last group, the slow cases run at the end, because they leave a lot of data in the store.
    cases.sort_by_key(|case| {
        (!case.starts_first(), case.runs_alone(), !case.is_basic(), case.is_slow() == case.runs_alone())
    });
    let trials = cases.into_iter().map(|case| {
        let reason = case.missing(&capabilities, faults).or((is_quick && case.is_slow()).then(|| "slow".to_owned()));
        let reason = reason.or((!is_in_groups(case.name)).then(|| "other group".to_owned()));
        let execution = execution.clone();
        let tested = tested.clone();
        let trial = Trial::ignorable_test(case.name, move || {
            let ended = execution.test(&case);
            let outcome = ended.outcome.clone();
            tested.lock().unwrap_or_else(PoisonError::into_inner).cases.push(ended);
            match outcome {
                Outcome::Passed => Ok(Completion::Completed),
                Outcome::Ignored(why) => Ok(Completion::ignored_with(why)),
                Outcome::Failed(why) => Err(Failed::from(why)),
            }
        });
        trial.with_ignored_flag(reason.is_some()).with_kind(reason.unwrap_or_default())
    });
    Ok(trials.collect())
}

fn without_server(how_to_get: &str) -> Vec<Trial> {
    let trial = |name: &str| {
        let message = how_to_get.to_owned();
        let trial = Trial::test(name, move || Err(Failed::from(message)));
        trial.with_kind(how_to_get).with_ignored_flag(!is_set("DLOCK_TEST_REQUIRE"))
    };
    cases().iter().map(|case| trial(case.name)).collect()
}

fn is_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| value == "1")
}
