//! Tests URLs, secret files and certificates as users have them, and `dlock doctor`, against real servers.
#![cfg(unix)]

mod certificates;
mod doctor;
mod forms;
#[cfg(feature = "sql")]
mod sql;

use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

/// The password or token of every server. No output may contain it.
const SECRET: &str = "S3cret";

/// A user with a home folder of its own, and without any other setting in the environment.
struct User {
    home: TempDir,
}

/// The exit status of a command, and everything that it printed.
type Ran = (i32, String);

impl User {
    fn new() -> Self {
        Self { home: TempDir::new().unwrap() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Writes a file, and returns its path.
    fn save(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        std::fs::write(self.path(name), content).unwrap();
        self.path(name).display().to_string()
    }

    fn program(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", self.home.path());
        command.current_dir(self.home.path());
        command
    }

    fn dlock(&self, url: &str, arguments: &[&str]) -> Ran {
        ran(self.program(DLOCK).env("DLOCK_URL", url).args(arguments))
    }

    fn try_lock(&self, url: &str) -> Ran {
        self.dlock(url, TRY)
    }
}

const DLOCK: &str = env!("CARGO_BIN_EXE_dlock");
const TRY: &[&str] = &["run", "--try", "k", "--", "true"];

fn ran(command: &mut Command) -> Ran {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(!text.contains(SECRET), "{command:?} shows a secret: {text}");
    (output.status.code().unwrap(), text)
}

#[track_caller]
fn expect((code, text): Ran, expected: i32, words: &[&str]) {
    assert!(
        code == expected && words.iter().all(|word| text.contains(word)),
        "not {expected} {words:?}: {code} {text}"
    );
}

#[test]
fn url_comes_from_the_first_setting_and_conflicts_are_named() {
    let user = User::new();
    let url = |name| format!("local:{}", user.path(name).display());
    let file = user.save("url", url("from-file.db") + "\r\n");
    let with_file = || {
        let mut dlock = user.program(DLOCK);
        dlock.env("DLOCK_URL_FILE", &file).arg("init");
        dlock
    };
    expect(ran(&mut with_file()), 0, &["from-file.db"]);
    expect(ran(with_file().env("DLOCK_URL", url("variable.db"))), 0, &["variable.db", "DLOCK_URL takes precedence"]);
    expect(ran(with_file().args(["--url", &url("option.db")])), 0, &["option.db"]);
    let both = ["--url", &url("option.db"), "--url-file", &file];
    expect(ran(with_file().args(both)), 0, &["from-file.db", "--url-file takes precedence"]);
    expect(user.dlock(&url("a.db?prefix=a"), &["--prefix", "b", "ls"]), 0, &["--prefix takes precedence"]);
    expect(user.dlock(&url("a.db"), &["--prefix", "b ", "ls"]), 0, &["white space"]);
}

#[test]
fn looking_at_locks_names_the_private_file_and_creates_no_other() {
    let user = User::new();
    for command in [&["ls"][..], &["show", "k"]] {
        expect(user.dlock("local:", command), 0, &["dlock/locks.db"]);
        expect(user.dlock(&format!("local:{}", user.path("typo.db").display()), command), 0, &["does not exist"]);
        assert!(!user.path("typo.db").exists());
    }
}
