//! What a run has not checked.

use crate::unchecked::{Gap, Reasons};
use crate::{CaseResult, cases};
use std::collections::BTreeMap;

/// The methods of the backend traits for which the suite has no case. None of them grants a lock.
const WITHOUT_CASE: [&str; 2] = ["diagnose", "liveness_fd"];
/// The most columns of a line.
const WIDTH: usize = 120;

/// The cases that have no full result, by their names.
pub(crate) type Ignored = BTreeMap<&'static str, Reasons>;

/// Gives each reason for an ignored case once, with the number of its cases. Says what the harness lacks.
pub(crate) fn describe(results: &[CaseResult], ignored: &Ignored) -> String {
    let gaps: BTreeMap<_, _> = ignored.iter().map(|(case, reasons)| (*case, reasons.gap)).collect();
    let mut reasons: BTreeMap<(Gap, &str), usize> = BTreeMap::new();
    for Reasons { gap, texts, .. } in ignored.values() {
        for why in texts {
            *reasons.entry((*gap, why)).or_default() += 1;
        }
    }
    let mut text = String::new();
    for ((gap, why), count) in reasons {
        text += &wrapped(&format!("{} ({count}): {why}", gap.name()));
    }
    let gap_of = |case: &str| match gaps.get(case) {
        Some(gap) => Some(*gap),
        None if results.iter().any(|result| result.case == case) => None,
        // A filter has left the case out.
        None => Some(Gap::OtherLevel),
    };
    text += &wrapped(&format!("methods not checked: {}", unchecked_methods(gap_of).join(", ")));
    let count = |wanted: Gap| format!("{} {}", gaps.values().filter(|gap| **gap == wanted).count(), wanted.name());
    let counts = [Gap::NotApplicable, Gap::OtherLevel, Gap::NotChecked].map(count);
    format!("{text}ignored cases: {}\n", counts.join(", "))
}

/// Breaks a text into lines of at most [`WIDTH`] columns, and indents all but the first.
fn wrapped(text: &str) -> String {
    let options = textwrap::Options::new(WIDTH).subsequent_indent("    ").break_words(false);
    textwrap::fill(text, options.word_splitter(textwrap::WordSplitter::NoHyphenation)) + "\n"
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
