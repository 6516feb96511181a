//! The end of a test run: what passed, what failed, and what did not run.

use super::log::Log;
use super::run::JobResult;
use crate::install::advice;
use crate::shell::{TaskResult, is_ci};
use dlock_fixtures::Store;
use std::collections::BTreeMap;
use std::time::Duration;

/// Prints the summary. Fails if a program failed. Under `CI`, also fails if a store or a test did not run.
pub(super) fn print(results: &[JobResult], stores: &[&Store], missing: &[&str], not_run: &[String]) -> TaskResult {
    let sum = |count: fn(&Log) -> u64| results.iter().map(|result| count(&result.first.log)).sum::<u64>();
    let other_level = sum(|log| log.other_level);
    let not_checked = sum(|log| log.not_checked);
    let not_applicable = sum(|log| log.ignored).saturating_sub(other_level + not_checked);
    let cpu_time: Duration = results.iter().map(|result| result.first.cpu_time).sum();
    println!("{} programs: {} tests passed; CPU time {cpu_time:.0?}.", results.len(), sum(|log| log.passed));
    println!(
        "Ignored: {not_applicable} do not apply to their store, {other_level} are not run at this level, and \
         {not_checked} lack a fault or were not checked for another reason that their log gives."
    );
    let mut slowest: Vec<_> = results.iter().collect();
    slowest.sort_by_key(|result| std::cmp::Reverse(result.first.took));
    let slowest: Vec<_> = slowest.iter().take(3).map(|one| format!("{} ({:.0?})", one.name, one.first.took)).collect();
    println!("The slowest: {}.", slowest.join(", "));

    let (failed, others): (Vec<_>, Vec<_>) = results.iter().partition(|result| result.last().failure.is_some());
    let repeated = others.into_iter().filter(|result| result.first.failure.is_some());
    section("Late at the first try, and passed alone", repeated.map(describe).collect());
    // The suite's own unit tests starve their cases on purpose.
    let suites = results.iter().filter(|one| one.name != "dlock-conformance/unit");
    let cases = suites.flat_map(|one| one.first.log.repeated.iter().map(|case| format!("{}: {case}", one.name)));
    section("Repeated by the suite", cases.collect());
    section("FAILED", failed.iter().copied().map(describe).collect());

    let not_run = did_not_run(results, stores, missing, not_run);
    let is_complete = not_run.is_empty();
    section("Did not run", not_run);
    if !missing.is_empty() {
        println!("{}", advice(missing));
    }
    if !failed.is_empty() {
        let names: Vec<_> = failed.iter().map(|result| result.name.as_str()).collect();
        let level = if std::env::args().any(|argument| argument == "--full") { " --full" } else { "" };
        return Err(format!("tests failed; to repeat them: cargo xtask test{level} {}", names.join(" ")));
    }
    if is_ci() && !is_complete {
        return Err("some tests did not run, which is a failure because CI is set".to_owned());
    }
    Ok(())
}

/// Names a program's failed tests and its logs. Repeats the first causes, because a CI service may keep only the end of
/// the output.
fn describe(result: &JobResult) -> String {
    let tries = || std::iter::once(&result.first).chain(&result.second);
    let failures = tries().filter_map(|tried| Some(format!("{} ({})", tried.failure.as_ref()?, tried.file.display())));
    let mut lines = vec![format!("{}: {}", result.name, failures.collect::<Vec<_>>().join("; then "))];
    let first_failures = tries().flat_map(|tried| tried.log.failures.iter().take(5));
    lines.extend(first_failures.map(|failure| format!("{}: {:.400}", failure.test, failure.cause())));
    lines.join("\n    ")
}

fn did_not_run(results: &[JobResult], stores: &[&Store], missing: &[&str], others: &[String]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut named = Vec::new();
    for store in stores {
        let lacking: Vec<_> = store.programs.iter().copied().filter(|name| missing.contains(name)).collect();
        if !lacking.is_empty() {
            lines.push(format!("the store {}: it needs {}", store.name, lacking.join(", ")));
            named.extend(lacking);
        }
    }
    let mut tests: BTreeMap<&str, usize> = missing.iter().map(|name| (*name, 0)).collect();
    for (_, program) in results.iter().flat_map(|result| &result.first.log.not_run) {
        *tests.entry(program).or_default() += 1;
    }
    tests.retain(|program, _| !named.contains(program));
    lines.extend(tests.into_iter().map(|(program, count)| match count {
        0 => format!("the tests that need {program}"),
        _ => format!("the tests that need {program} ({count})"),
    }));
    lines.extend_from_slice(others);
    lines
}

fn section(heading: &str, lines: Vec<String>) {
    if !lines.is_empty() {
        println!("\n{heading}:\n  {}", lines.join("\n  "));
    }
}
