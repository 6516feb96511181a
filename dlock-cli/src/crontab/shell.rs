//! Warns about a `SHELL` that can't run a job's command. It is no refusal, because another machine may run the jobs.

use super::command::{Machine, is_executable};
use super::{Variables, shown};
use std::path::Path;

/// These programs stand in for the shell of an account that must not log in.
const NO_SHELLS: [&str; 3] = ["nologin", "false", "true"];

pub(super) fn warning(machine: &Machine, variables: &Variables) -> Option<String> {
    let shell = Path::new(variables.shell());
    let text = shell.to_string_lossy();
    let exists = match text.contains('/') {
        true => is_executable(shell),
        false => machine.has_program(shell, variables),
    };
    let (problem, remedy) = if exists && NO_SHELLS.iter().any(|name| shell.ends_with(name)) {
        ("runs no commands", "set SHELL=/bin/sh")
    } else if exists {
        return None;
    } else if text.contains(char::is_whitespace) {
        ("includes all text after the name", "write only the shell's path, without options or a comment")
    } else if text.contains(['$', '~']) {
        ("is not expanded", "write the shell's full path")
    } else if shell.is_dir() {
        ("is a folder", "write the path of the shell's file")
    } else if text.contains('/') && shell.exists() {
        ("is not executable", "make it executable with chmod +x, or set SHELL to another shell")
    } else {
        ("is not on this machine", "install it where the jobs run, or set SHELL to a shell that is there")
    };
    // The rest may be secret.
    let first = text.split_whitespace().next().unwrap_or_default();
    let name = if first.len() < text.len() { format!("{first}…") } else { first.to_owned() };
    Some(format!("the shell {} {problem}, so no job can use it; {remedy}", shown(&name)))
}
