//! What a run has not checked.

use crate::unchecked::Gap;
use crate::{CaseResult, Outcome, cases};
use std::collections::BTreeMap;

/// The methods of the backend traits for which the suite has no case. None of them grants a lock.
const WITHOUT_CASE: [&str; 2] = ["diagnose", "liveness_fd"];

/// The cases that have not run, by their names.
pub(crate) type Skipped = BTreeMap<&'static str, (Gap, String)>;

/// Says what the run has not checked, and what the harness lacks for it.
pub(crate) fn describe(results: &[CaseResult], skipped: &Skipped) -> String {
    let mut gaps: BTreeMap<_, _> = skipped.iter().map(|(case, (gap, why))| (*case, (*gap, why.as_str()))).collect();
    for result in results {
        let Outcome::Ignored(why) = &result.outcome else { continue };
        gaps.insert(result.case, Gap::of(why));
    }
    let mut advice: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, why) in gaps.values().filter(|(gap, _)| *gap == Gap::NotChecked) {
        *advice.entry(why).or_default() += 1;
    }
    let mut text: String = advice.iter().map(|(why, count)| format!("not checked ({count}): {why}\n")).collect();
    let gap_of = |case: &str| match gaps.get(case) {
        Some((gap, _)) => Some(*gap),
        None if results.iter().any(|result| result.case == case) => None,
        // A filter has left the case out.
        None => Some(Gap::OtherLevel),
    };
    text += &format!("methods not checked: {}\n", unchecked_methods(gap_of).join(", "));
    let count = |wanted| gaps.values().filter(|(gap, _)| *gap == wanted).count();
    format!(
        "{text}ignored cases: {} not applicable, {} not run at this level, {} not checked\n",
        count(Gap::NotApplicable),
        count(Gap::OtherLevel),
        count(Gap::NotChecked)
    )
}

/// Returns the methods none of whose cases has a result, except those that the backend lacks.
fn unchecked_methods(gap_of: impl Fn(&str) -> Option<Gap>) -> Vec<&'static str> {
    let mut methods: BTreeMap<&str, Vec<Option<Gap>>> = BTreeMap::new();
    for case in cases() {
        // The cell has each method between backticks.
        let names = case.calls().split('`').skip(1).step_by(2);
        for method in names.filter(|name| !name.starts_with("Harness::")) {
            methods.entry(method).or_default().push(gap_of(case.name));
        }
    }
    // The first case of a method has the fewest requirements.
    methods.retain(|_, gaps| !gaps.contains(&None) && gaps.first() != Some(&Some(Gap::NotApplicable)));
    methods.into_keys().chain(WITHOUT_CASE).collect()
}
