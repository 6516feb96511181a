//! Jobs, crontabs, pipelines, nested commands, moving to another store, the exporter, and stuck holders.
#![cfg(all(unix, feature = "local", feature = "redis"))]
#![allow(clippy::unwrap_used)]

mod background;
#[cfg(feature = "sql")]
mod busy_keys;
#[path = "../common/mod.rs"]
mod common;
mod cron;
mod cron_changes;
mod cron_late;
mod cron_leftovers;
mod cron_options;
mod cron_overlap;
mod cron_retiring;
mod cron_shell;
mod crontab;
#[cfg(feature = "exporter")]
mod exporter;
mod guides;
mod helpers;
mod jobs;
mod manners;
mod many_ids;
mod mixes;
mod move_command;
mod move_permissions;
mod nesting;
mod old_url;
#[cfg(feature = "sql")]
mod own_authority;
mod own_connect;
mod pipelines;
#[cfg(feature = "exporter")]
mod prometheus;
mod real_helpers;
mod recipes;
mod rollout;
mod schedules;
mod shards;
mod shell;
mod steering;
mod stuck;
#[cfg(feature = "full")]
mod width;

use std::process::{Command, Output, Stdio};

fn dlock(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_dlock"));
    command.args(arguments).env_remove("DLOCK_URL").env_remove("DLOCK_URL_FILE").stdin(Stdio::null());
    command
}

/// Returns the standard output of a command that must succeed.
fn succeeds(arguments: &[&str]) -> String {
    let Output { status, stdout, stderr } = dlock(arguments).output().unwrap();
    assert!(status.success(), "{arguments:?}: {status}: {}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).unwrap()
}

/// Returns the standard error of a command that must exit with `code`.
fn fails(code: i32, arguments: &[&str]) -> String {
    let output = dlock(arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
    common::stderr(&output)
}

/// The URLs of a move, as `dlock move` prints them.
struct Steps {
    old: String,
    both: String,
    new: String,
}

impl Steps {
    fn of(old: &str, new: &str) -> Self {
        let printed: serde_json::Value = serde_json::from_str(&succeeds(&["move", "--json", old, new])).unwrap();
        let [old, both, new] = ["old", "both", "new"].map(|step| printed[step].as_str().unwrap().to_owned());
        Self { old, both, new }
    }

    fn switch(&self) -> [&str; 4] {
        ["move", "--switch", &self.old, &self.new]
    }
}
