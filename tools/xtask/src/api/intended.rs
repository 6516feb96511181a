//! Compares the changes of an API with the list of the intended ones.

use std::collections::BTreeSet;
use std::fmt::Write;

/// The list, relative to the root of the repository.
pub(super) const LIST: &str = "tools/xtask/src/api/intended.txt";

/// Fails unless `list` has exactly the lines in `changes`. Its lines for other languages than these don't count.
pub(super) fn check(list: &str, changes: &BTreeSet<String>, languages: &[&str]) -> Result<(), String> {
    let is_compared = |line: &&str| languages.iter().any(|language| line.starts_with(&format!("{language} ")));
    let intended: BTreeSet<_> = list.lines().filter(is_compared).map(str::to_owned).collect();
    let mut report = String::new();
    for (heading, lines) in [
        ("undo these changes, or give each a step in docs/CHANGELOG.md, and add its line to", changes - &intended),
        ("these lines match no change, so remove them from", &intended - changes),
    ] {
        if !lines.is_empty() {
            let _ = write!(report, "\n{heading} {LIST}:\n{}", Vec::from_iter(lines).join("\n"));
        }
    }
    if report.is_empty() { Ok(()) } else { Err(report) }
}

#[cfg(test)]
mod tests {
    use super::check;

    const RUST: &str = "rust connect: was `fn connect(url: &str)`, and is `fn connect(url: Url)`";
    const PYTHON: &str = "python connect: Parameter was removed: ttl -> None";

    fn outcome(changes: &[&str], languages: &[&str]) -> Result<(), String> {
        let list = format!("# See `connect`.\n{RUST}\n\n{PYTHON}\n");
        check(&list, &changes.iter().map(|&line| line.to_owned()).collect(), languages)
    }

    #[test]
    fn listed_changes_pass() {
        assert_eq!(outcome(&[RUST, PYTHON], &["rust", "python"]), Ok(()));
        assert_eq!(outcome(&[PYTHON], &["python"]), Ok(()));
    }

    #[test]
    fn line_excuses_no_other_change_of_its_item() {
        let other = PYTHON.replace("ttl", "url");
        let report = outcome(&[PYTHON, &other], &["python"]).unwrap_err();
        assert!(report.ends_with(&other) && !report.contains(PYTHON), "{report}");
    }

    #[test]
    fn line_without_a_change_fails() {
        let report = outcome(&[PYTHON], &["rust", "python"]).unwrap_err();
        assert!(report.contains("match no change") && report.ends_with(RUST), "{report}");
    }
}
