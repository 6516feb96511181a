//! What plain `cargo test` runs, so that `--after-cargo-test` can leave it out.

use crate::shell::{TaskResult, cargo, output};
use serde_json::Value;
use std::collections::BTreeMap;
use std::process::Command;

/// The packages and programs that plain `cargo test` runs in full.
pub(super) const WHOLE: [&str; 2] = ["dlock-core", "dlock-conformance/memory"];
/// The command's tests that check more if it has more stores. They run with both sets of features.
const DEPEND_ON_FEATURES: [&str; 4] = ["bad_input::", "manners::", "newcomer::", "urls::"];

/// Returns the tests that need no second run, for each test program of the command.
///
/// Call this before any other build, because it puts the command with the default features back into `target/debug`.
pub(super) fn tests_of_the_command() -> TaskResult<BTreeMap<String, Vec<String>>> {
    let messages = output(&mut cargo(&["test", "--quiet", "--no-run", "--message-format=json-render-diagnostics"]))?;
    let mut programs = BTreeMap::new();
    for message in messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        let Some(program) = message["executable"].as_str() else { continue };
        let name = format!("dlock-cli/{}", message["target"]["name"].as_str().unwrap_or_default());
        let is_of_command =
            message["manifest_path"].as_str().is_some_and(|path| path.ends_with("dlock-cli/Cargo.toml"));
        if !is_of_command || message["target"]["kind"][0] != "test" {
            continue;
        }
        let ignored = list(Command::new(program).arg("--ignored"))?;
        let mut tests = list(&mut Command::new(program))?;
        tests.retain(|test| !ignored.contains(test) && !DEPEND_ON_FEATURES.iter().any(|start| test.starts_with(start)));
        programs.insert(name, tests);
    }
    Ok(programs)
}

fn list(program: &mut Command) -> TaskResult<Vec<String>> {
    let listed = output(program.arg("--list"))?;
    Ok(listed.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}
