//! How the suite explains the failure of a case, and the failures of a run.
//!
//! [`Outcome`] is a closed enum with one text, so the parts of an explanation are lines that begin with a label.

use crate::failure::Failure;
use crate::order::rank;
use crate::starvation::Starvation;
use crate::{Case, CaseResult, Outcome};

const STEP: &str = "\nfailed step: ";
const CALL: &str = "\ncall under test: ";
const CAUSE: &str = "\nusual cause: ";

/// How many cases a list names.
const MOST_NAMES: usize = 5;

/// Explains why a case has failed. `call` is the call that was under test, if the case has named it.
pub(crate) fn of_case(case: &Case, failure: &Failure, call: Option<&str>, starvation: Starvation) -> String {
    let mut text = failure.to_string();
    let (owed, own_cause) = case.explanation();
    if let Some(step) = failure.step() {
        text += &format!("{STEP}{}", step.explanation().0);
    }
    match failure.step() {
        Some(step) if !case.own_steps.contains(&step) => {
            if let Some(call) = call {
                text += &format!("{CALL}{call}");
            }
            text += &format!("\nthe case was to check: {owed}{CAUSE}{}", step.explanation().1);
        }
        _ => {
            let call = call.unwrap_or(case.calls());
            text += &format!("{CALL}{call}\nwhat the backend must do: {owed}{CAUSE}{own_cause}");
        }
    }
    if failure.is_about_time() && starvation.is_high() {
        text += &format!("\nanother possible cause: {starvation} of this case; run it again on an idle machine");
    }
    text
}

/// Returns what a case has seen, without the lines that explain it.
pub(crate) fn observation(text: &str) -> &str {
    let end = [STEP, CALL].iter().filter_map(|label| text.find(label)).min();
    &text[..end.unwrap_or(text.len())]
}

fn line<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    text.split_once(label)?.1.lines().next()
}

/// A failure, and the less basic cases that have failed in the same step.
struct Finding<'a> {
    case: &'a str,
    text: &'a str,
    step: Option<&'a str>,
    cases: usize,
}

/// Returns the findings of a run, the most basic one first.
fn findings(results: &[CaseResult]) -> Vec<Finding<'_>> {
    let mut results: Vec<_> = results.iter().collect();
    results.sort_by_cached_key(|result| rank(result.case));
    let mut findings: Vec<Finding<'_>> = Vec::new();
    for result in results {
        let Outcome::Failed(text) = &result.outcome else { continue };
        let step = line(text, STEP);
        match findings.iter_mut().find(|known| step.is_some() && known.step == step) {
            Some(known) => known.cases += 1,
            None => findings.push(Finding { case: result.case, text, step, cases: 1 }),
        }
    }
    findings
}

/// Explains the most basic failure in full, and sums up the others. Empty if no case has failed.
pub(crate) fn of_run(results: &[CaseResult]) -> String {
    let findings = findings(results);
    let Some((first, others)) = findings.split_first() else { return String::new() };
    let mut text = format!("\nFix this first: {}\n  {}\n", first.case, first.text.replace('\n', "\n  "));
    if first.cases > 1 {
        text += &format!("  {} cases have failed in this step.\n", first.cases);
    }
    if !others.is_empty() {
        text += "\nThe other failures may follow from it. To see the cause of one, run that case alone.\n";
    }
    let (shared, single): (Vec<_>, Vec<_>) = others.iter().partition(|finding| finding.cases > 1);
    for Finding { case, text: why, step, cases } in shared {
        text += &format!("  {cases} cases have failed in one step: {}\n", step.unwrap_or_default());
        text += &format!("    the first: {case}\n    usual cause: {}\n", line(why, CAUSE).unwrap_or_default());
    }
    for finding in single.iter().take(MOST_NAMES) {
        text += &format!("  {}\n", finding.case);
    }
    if single.len() > MOST_NAMES {
        text += &format!("  and {} more\n", single.len() - MOST_NAMES);
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::step::Step;
    use std::time::Duration;

    fn failed(name: &'static str, own_steps: &'static [Step], failure: Failure) -> CaseResult {
        let case = Case { name, requirements: &[], flags: &[], own_steps, run: |_| Box::pin(async {}) };
        let outcome = Outcome::Failed(of_case(&case, &failure, None, Starvation(1.0)));
        CaseResult { case: name, outcome, took: Duration::ZERO }
    }

    fn wrong() -> Failure {
        Failure::Wrong("two\nholders".to_owned())
    }

    #[test]
    fn case_names_its_cause_only_for_its_own_assertion() {
        let report = |own_steps, failure| of_run(&[failed("tokens::grow_after_a_break", own_steps, failure)]);
        let own_cause = "`break_lock` deletes the token counter";
        assert!(report(&[], wrong()).contains(own_cause));
        assert!(report(&[Step::Grant], wrong().in_step(Step::Grant)).contains(own_cause));
        let shared = report(&[Step::Call], wrong().in_step(Step::Grant));
        assert!(!shared.contains(own_cause) && shared.contains(Step::Grant.explanation().1), "{shared}");
    }

    #[test]
    fn most_basic_failure_comes_first_and_a_step_is_reported_once() {
        let in_step = |name| failed(name, &[], wrong().in_step(Step::Grant));
        let report = of_run(&[
            in_step("tokens::grow_after_an_expiry"),
            failed("jobs::each_period_runs_once", &[], wrong()),
            in_step("lease::unrenewed_lease_ends_at_its_ttl"),
            failed("basics::failed_try_leaves_the_lease_alone", &[], wrong()),
        ]);
        assert!(report.starts_with("\nFix this first: basics::failed_try_leaves_the_lease_alone\n"), "{report}");
        assert!(report.contains("2 cases have failed in one step") && report.contains("jobs::each"), "{report}");
        assert_eq!(report.matches("usual cause").count(), 2, "{report}");
    }

    #[test]
    fn only_a_time_limit_gets_the_hint_about_the_cpu() {
        let has_hint = |failure| of_run(&[failed("tokens::grow_after_a_break", &[], failure)]).contains("CPU");
        assert!(has_hint(Failure::Late("a release".to_owned()).in_step(Step::Call)));
        assert!(!has_hint(wrong()) && !has_hint(wrong().in_step(Step::Call)));
    }

    #[test]
    fn observation_has_no_cause() {
        for failure in [wrong(), wrong().in_step(Step::Grant)] {
            let Outcome::Failed(text) = failed("tokens::grow_after_a_break", &[], failure).outcome else { panic!() };
            assert_eq!(observation(&text), "two\nholders");
        }
    }
}
