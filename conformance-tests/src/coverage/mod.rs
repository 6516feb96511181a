//! What a run has not checked.

use crate::unchecked::{Gap, Reasons};
use crate::{CaseResult, cases};
use std::collections::BTreeMap;

/// A backend does not declare whether it has these methods. So they are unchecked even if their cases don't apply.
const UNDECLARED: [&str; 2] = ["grant_pause", "may_pause_grants"];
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
    text += &wrapped(&format!("methods without a case: {}", without_case().join(", ")));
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
        for method in names_in(case.calls()).filter(|name| !name.starts_with("Harness::")) {
            methods.entry(method).or_default().push(gap_of(case.name));
        }
    }
    // The first case of a method has the fewest requirements.
    methods.retain(|method, gaps| {
        let is_lacking = gaps.first() == Some(&Some(Gap::NotApplicable)) && !UNDECLARED.contains(method);
        !gaps.contains(&None) && !is_lacking
    });
    methods.into_keys().collect()
}

/// Returns the names between backticks.
fn names_in(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the methods for which the suite has no case, from the list at the end of `cases.md`.
fn without_case() -> Vec<&'static str> {
    let list = include_str!("../cases.md").split("## Methods without a case").skip(1).flat_map(str::lines);
    list.filter_map(|line| line.strip_prefix("- ")?.split_once(": ")).flat_map(|(names, _)| names_in(names)).collect()
}

#[cfg(test)]
mod tests;
