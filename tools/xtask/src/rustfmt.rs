//! Checks the format of the Rust code with rustfmt, which also reports the lines that it can't fit into its width.

use crate::shell::{TaskResult, cargo, run};

/// `max_width` in `rustfmt.toml`.
const WIDTH: usize = 120;
/// Stable rustfmt accepts these options only on its command line.
const REPORT_WIDE_LINES: &str = "error_on_line_overflow=true,error_on_unformatted=true";

pub(crate) fn check_format() -> TaskResult {
    run(&mut cargo(&["fmt", "--all", "--check"]))
}

pub(crate) fn check_width() -> TaskResult {
    let mut rustfmt = cargo(&["fmt", "--all", "--check", "--", "--color=never", "--config", REPORT_WIDE_LINES]);
    // The exit code says nothing, because rustfmt also reports the comments that may be wide.
    let output = rustfmt.output().map_err(|error| format!("cargo fmt: {error}"))?;
    let mut problems = Vec::new();
    for (file, number) in wide_lines(&String::from_utf8_lossy(&output.stderr)) {
        let source = std::fs::read_to_string(file).map_err(|error| format!("{file}: {error}"))?;
        if !source.lines().nth(number - 1).is_some_and(may_be_wide) {
            problems.push(format!("{file}:{number}"));
        }
    }
    if problems.is_empty() {
        return Ok(());
    }
    Err(format!("these lines are wider than {WIDTH} columns; wrap them:\n{}", problems.join("\n")))
}

/// Returns the file and the number of each line that rustfmt has reported as too wide.
fn wide_lines(report: &str) -> impl Iterator<Item = (&str, usize)> {
    report.split("exceeded maximum width").skip(1).filter_map(|message| {
        let (file, position) = message.split_once("--> ")?.1.split_once(':')?;
        Some((file, position.split([':', '\n']).next()?.parse().ok()?))
    })
}

/// In a comment, these can't be wrapped: the row of a table, the hidden line of an example, and the target of a link.
fn may_be_wide(line: &str) -> bool {
    let Some(comment) = line.trim_start().strip_prefix("//") else { return false };
    let text = comment.trim_start_matches(['/', '!', ' ']);
    let in_targets: usize = line.split(' ').map(target_width).sum();
    text.starts_with('|') || text.starts_with("# ") || line.chars().count() - in_targets <= WIDTH
}

/// Returns how many columns of a word belong to the target of a link, or to an address.
fn target_width(word: &str) -> usize {
    let start = ["](", "http://", "https://"].iter().filter_map(|mark| word.find(mark)).min();
    start.map_or(0, |start| word[start..].chars().count())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Fails if a version of rustfmt ignores the options, or changes its messages.
    #[test]
    fn rustfmt_reports_wide_comments_and_strings() {
        let long = "word ".repeat(24) + "end";
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("lib.rs");
        std::fs::write(&file, format!("//! {long}\n\n// short\nconst A: &str = \"{long}\";\n// {long}\n")).unwrap();
        let options = format!("max_width={WIDTH},{REPORT_WIDE_LINES}");
        let output =
            Command::new("rustfmt").args(["--check", "--color=never", "--config", &options]).arg(file).output();
        let report = String::from_utf8(output.unwrap().stderr).unwrap();
        assert_eq!(wide_lines(&report).map(|(_, number)| number).collect::<Vec<_>>(), [1, 4, 5], "{report}");
    }

    #[test]
    fn only_what_cannot_be_wrapped_may_be_wide() {
        let long = |line: &str| line.replace("LONG", &"word ".repeat(30)).replace("PATH", &"a/".repeat(70));
        for line in ["//! | LONG |", "    /// # LONG", "// see [a page](PATH)", "// see <https://PATH>"] {
            assert!(may_be_wide(&long(line)), "{line}");
        }
        for line in ["/// LONG", "// LONG[a page](PATH)", "    | LONG => {}", "let url = \"https://PATH\";"] {
            assert!(!may_be_wide(&long(line)), "{line}");
        }
    }
}
