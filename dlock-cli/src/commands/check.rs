//! `dlock check`: runs the conformance suite against a live store.

use crate::cli::StoreArgs;
use crate::exit::{Failure, SOFTWARE, USAGE, print_message};
use crate::signals::Signals;
use crate::{store, text};
use async_trait::async_trait;
use dlock_conformance::{Harness, Outcome, Report};
use dlocks::backend::{Cancel, LockBackend};
use dlocks::{Registry, Result as StoreResult, StoreUrl};
use serde::Serialize;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;

/// Connects the conformance suite to a live store. The suite injects no faults, because other clients may use the
/// store.
#[derive(Debug)]
struct LiveStoreHarness {
    registry: Registry,
    url: StoreUrl,
}

#[async_trait]
impl Harness for LiveStoreHarness {
    async fn client(&self) -> StoreResult<Arc<dyn LockBackend>> {
        self.registry.connect_backend(&self.url.with_prefix_handled()).await
    }

    fn key_prefix(&self) -> String {
        self.url
            .param("prefix")
            .filter(|prefix| !prefix.is_empty())
            .map_or(String::new(), |prefix| format!("{prefix}/"))
    }
}

pub(crate) async fn check(store: &StoreArgs, filter: String, json: bool) -> Result<ExitCode, Failure> {
    let harness = LiveStoreHarness { registry: store.context.registry.clone(), url: store::url(store)? };
    // A wrong URL, an outage or a missing right is reported once, and not for every test case.
    if let Some(failure) = super::doctor::examine(store, &harness.url).await.failure() {
        return Err(failure);
    }
    let name = harness.client().await?.name();
    // Do not print panics, because the report contains their messages.
    std::panic::set_hook(Box::new(|_| {}));
    let part_of_name = filter.clone();
    let is_unfiltered = filter.is_empty();
    // The handlers must be there before the first test takes a lock.
    let mut signals = Signals::new()?;
    let stop = Cancel::new();
    let stopped = stop.clone();
    let mut checked = tokio::task::spawn_blocking(move || {
        dlock_conformance::check_until(name, Arc::new(harness), &part_of_name, &stopped, |tested| {
            if !json {
                let unchecked = tested.outcome.unchecked_parts();
                let (mark, why) = match &tested.outcome {
                    _ if !unchecked.is_empty() => ("ok", format!("; not checked: {}", unchecked.join(", "))),
                    Outcome::Passed => ("ok", String::new()),
                    // Most of these tests need faults, which a live store must not get. The closing line counts them.
                    Outcome::Ignored(_) if is_unfiltered => return,
                    Outcome::Ignored(why) => ("ignored", format!(": {why}")),
                    // The causes follow at the end, because most failures have the same one.
                    Outcome::Failed(why) => ("FAILED", format!(": {}", why.lines().next().unwrap_or_default())),
                };
                // If the output can't be written, `print_report` returns the error.
                let _ = text::print(&format!("{mark:8}{}{why}\n", tested.case));
            }
        })
    });
    let signal = tokio::select! {
        report = &mut checked => return print_report(report.map_err(std::io::Error::from)?, &filter, json),
        signal = signals.terminated() => signal,
    };
    stop.fire();
    print_message("waiting for the running tests, to remove their locks; a second signal leaves the locks to expire");
    tokio::select! {
        _ = checked => {}
        _ = signals.terminated() => {}
    }
    // Returning would wait for the threads of the tests.
    std::process::exit(crate::exit::of_signal(signal).into())
}

/// The report of a live store.
#[derive(Serialize)]
struct LiveReport {
    #[serde(flatten)]
    report: Report,
    /// The checks that each passed test has left out.
    not_checked: BTreeMap<&'static str, Vec<String>>,
}

impl LiveReport {
    /// A test that has only left out some checks counts as passed, because the operator can't add what they need.
    fn new(mut report: Report) -> Self {
        let mut not_checked = BTreeMap::new();
        for tested in &mut report.cases {
            let unchecked: Vec<_> = tested.outcome.unchecked_parts().into_iter().map(str::to_owned).collect();
            if !unchecked.is_empty() {
                not_checked.insert(tested.case, unchecked);
                tested.outcome = Outcome::Passed;
            }
        }
        Self { report, not_checked }
    }
}

fn print_report(report: Report, filter: &str, json: bool) -> Result<ExitCode, Failure> {
    let live = LiveReport::new(report);
    let report = &live.report;
    let (passed, _, failed) = report.counts();
    if json {
        text::print(&(serde_json::to_string_pretty(&live).map_err(std::io::Error::from)? + "\n"))?;
    } else {
        text::print(&(report.explanation() + &report.closing_line() + "\n"))?;
    }
    match (passed, failed) {
        (0, 0) => {
            let message = format!("no test has {filter:?} in its name; run `dlock check` alone to run all tests");
            Err(Failure::new(USAGE, message))
        }
        (_, 0) => Ok(ExitCode::SUCCESS),
        _ => {
            print_message("do not trust locks on this store until you know why these tests failed");
            Ok(SOFTWARE.into())
        }
    }
}
