//! Runs each script of [`CASES`] under `flock` and under `dlock run`, and compares the output and the exit status.

use crate::cases::{CASES, Case, HELPERS};
use crate::common::TestStore;
use crate::pty::Terminal;
use std::os::unix::process::ExitStatusExt;
use std::sync::Mutex;

/// Scripts that use the keyboard also run with these options.
const OPTIONS: [&str; 2] = [
    "--signal-all --shared --wait 1m --ttl 1m --max-hold 5m --grace 1s --linger 1m --label a --skip-code 3",
    "--verbose --exclusive --at-least 1ms",
];

#[derive(Clone, Copy, Debug)]
struct Run {
    /// The options of `dlock run`, or `None` for `flock`.
    options: Option<&'static str>,
    has_terminal: bool,
}

/// Returns the lines of the script's output followed by its status, and separately the messages of `dlock`.
fn observe(case: &Case, run: Run) -> (String, String) {
    let store = TestStore::local();
    for (name, script) in HELPERS {
        std::fs::write(store.path(name), script).unwrap();
    }
    let dlock = env!("CARGO_BIN_EXE_dlock");
    let (tool, key, dashes) = match run.options {
        Some(options) => (format!("{dlock} run {options}"), "k", "--"),
        None => ("flock".to_owned(), "lock-file", ""),
    };
    let free = if run.options.is_some() { format!("{dlock} run k -- true") } else { "flock lock-file true".to_owned() };
    let mut shell = Terminal::shell(&store, case.script, run.has_terminal);
    shell.env("LOCK", format!("{tool} {key} {dashes}")).env("TOOL", tool).env("KEY", key).env("DASHES", dashes);
    shell.env("FREE", free).env("SHELL", "/bin/bash");
    let mut terminal = Terminal::start(shell);
    for (prompt, keys) in case.keys {
        terminal.wait_for(prompt);
        terminal.press(keys);
    }
    let (status, shown) = terminal.finish();
    let shown = ["\r", "^C", "^Z", "^\\"].iter().fold(shown, |shown, echo| shown.replace(echo, ""));
    // The shell's notes about its jobs, such as `[1]+ Stopped`, contain the tool's name.
    let lines = shown.lines().filter(|line| !line.is_empty() && !line.starts_with("[1]"));
    let (messages, lines): (Vec<_>, Vec<_>) =
        lines.partition(|line| line.starts_with("dlock: ") || line.starts_with("flock: "));
    let end = match status.map(|status| (status.code(), status.signal())) {
        Some((Some(code), _)) => format!("exit {code}"),
        Some((_, signal)) => format!("signal {}", signal.unwrap()),
        None => "hangs".to_owned(),
    };
    ([lines.as_slice(), &[&end]].concat().join("|"), messages.join("\n"))
}

fn check(case: &Case, run: Run) -> Result<(), String> {
    let (output, messages) = observe(case, run);
    let expected = case.difference.filter(|_| run.options.is_some()).map_or(case.output, |(output, _)| output);
    let has_right_messages = match (run.options, case.message) {
        (Some(""), "") => messages.is_empty(),
        (Some(_), part) => messages.contains(part),
        (None, _) => true,
    };
    if output == expected && has_right_messages {
        return Ok(());
    }
    Err(format!("{}, {run:?}:\n  expected {expected}\n  got      {output}\n  {messages}", case.name))
}

fn runs(case: &Case) -> Vec<Run> {
    let mut runs = Vec::new();
    let needs_terminal = case.needs_terminal || !case.keys.is_empty();
    for has_terminal in [true, false].into_iter().filter(|has_terminal| *has_terminal || !needs_terminal) {
        runs.extend([None, Some("")].map(|options| Run { options, has_terminal }));
    }
    if case.races && dlock_fixtures::is_full() {
        runs = runs.repeat(20);
    }
    if needs_terminal {
        runs.extend(OPTIONS.map(|options| Run { options: Some(options), has_terminal: true }));
    }
    runs
}

#[test]
fn scripts_behave_as_under_flock() {
    let work = Mutex::new(
        CASES.iter().flat_map(|case| runs(case).into_iter().map(move |run| (case, run))).collect::<Vec<_>>(),
    );
    println!("{} cases, {} runs", CASES.len(), work.lock().unwrap().len());
    let failures = Mutex::new(Vec::new());
    let next = || work.lock().unwrap().pop();
    std::thread::scope(|scope| {
        for _ in 0..2 * std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((case, run)) = next() {
                    let failure = check(case, run).err();
                    failures.lock().unwrap().extend(failure);
                }
            });
        }
    });
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn manual_states_every_difference() {
    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/command.md")).unwrap();
    let manual = manual.split_whitespace().collect::<Vec<_>>().join(" ");
    for (_, statement) in CASES.iter().filter_map(|case| case.difference) {
        assert!(manual.contains(statement), "docs/reference/command.md does not say {statement:?}");
    }
}
