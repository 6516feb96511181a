//! [`run`]: runs the suite from a Cargo test target.

use crate::report::{AT_ONCE, Outcome, Report, test};
use crate::{Harness, cases, worker};
use dlock_core::Capabilities;
use libtest_mimic::{Arguments, Failed, Trial};
use std::io::Write;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};

/// Runs the suite as the `main` of a test target (`harness = false`), and accepts the arguments of `cargo test`.
///
/// `make` creates the harness. If the server is not installed, `make` returns installation instructions, and all cases are skipped. Set
/// `DLOCK_TEST_REQUIRE=1` to make them fail instead. `DLOCK_CONFORMANCE_QUICK=1` skips slow cases. To get a JSON report, set
/// `DLOCK_CONFORMANCE_JSON` to a file path.
pub fn run<H: Harness>(backend: &str, make: impl FnOnce() -> Result<H, String>) -> ExitCode {
    let made = make().map(|harness| Arc::new(harness) as Arc<dyn Harness>);
    if let Some(order) = std::env::var_os(worker::ORDER) {
        return worker::work(made, &order.to_string_lossy());
    }
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(AT_ONCE);
    let is_quick = is_set("DLOCK_CONFORMANCE_QUICK");
    let made = made.and_then(|harness| Ok((capabilities(&harness)?, harness)));
    let tested = Arc::new(Mutex::new(Vec::new()));
    let mut cases = cases();
    // Start the slow cases first. The cases that must run alone come last. Within that last group, the slow cases run at the end,
    // because they leave a lot of data in the store.
    cases.sort_by_key(|case| (!case.starts_first(), case.runs_alone(), case.is_slow() == case.runs_alone()));
    let trials = cases.into_iter().map(|case| match &made {
        Ok((capabilities, harness)) => {
            let skipped = (is_quick && case.is_slow()).then(|| "slow".to_owned());
            let reason = case.missing(capabilities, harness.faults()).or(skipped);
            let harness = harness.clone();
            let tested = tested.clone();
            let trial = move || {
                let ended = test(&case, &harness);
                let outcome = ended.outcome.clone();
                tested.lock().unwrap_or_else(PoisonError::into_inner).push(ended);
                match outcome {
                    Outcome::Failed(why) => Err(Failed::from(why)),
                    Outcome::Passed | Outcome::Ignored(_) => Ok(()),
                }
            };
            let is_ignored = reason.is_some();
            Trial::test(case.name, trial).with_kind(reason.unwrap_or_default()).with_ignored_flag(is_ignored)
        }
        Err(how_to_get) => {
            let kind = how_to_get.clone();
            let message = how_to_get.clone();
            let trial = Trial::test(case.name, move || Err(Failed::from(message)));
            trial.with_kind(kind).with_ignored_flag(!is_set("DLOCK_TEST_REQUIRE"))
        }
    });
    let conclusion = libtest_mimic::run(&arguments, trials.collect());
    let cases = std::mem::take(&mut *tested.lock().unwrap_or_else(PoisonError::into_inner));
    let report = Report { backend: backend.to_owned(), cases };
    if let Some(path) = std::env::var_os("DLOCK_CONFORMANCE_JSON") {
        let json = serde_json::to_vec_pretty(&report).map_err(std::io::Error::from);
        if let Err(error) = json.and_then(|json| std::fs::write(&path, json)) {
            let _ = writeln!(std::io::stderr(), "can't write the report: {error}");
            return ExitCode::FAILURE;
        }
    }
    if !arguments.list {
        let _ = writeln!(
            std::io::stdout(),
            "conformance: {backend} {} passed, {} ignored, {} failed",
            conclusion.num_passed,
            conclusion.num_ignored,
            conclusion.num_failed
        );
    }
    conclusion.exit_code()
}

fn is_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| value == "1")
}

fn capabilities(harness: &Arc<dyn Harness>) -> Result<Capabilities, String> {
    let runtime = tokio::runtime::Runtime::new().map_err(|error| error.to_string())?;
    let client = runtime.block_on(harness.client());
    let client = client.map_err(|error| format!("the harness can't connect a client: {}", error.chain()))?;
    let capabilities = client.capabilities();
    drop(client);
    runtime.shutdown_background();
    Ok(capabilities)
}
