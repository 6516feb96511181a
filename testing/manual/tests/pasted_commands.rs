//! Follows the README and the guide in a fresh clone of the last commit, as a reader would: pastes each `sh` block into the terminal
//! that the text names, and saves the programs that the text says to save.
#![cfg(unix)]

use std::env::{join_paths, split_paths, var_os};
use std::fs::{create_dir, read_to_string, write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use tempfile::TempDir;

/// A block of code, and the text between it and the previous block.
struct Block<'a> {
    introduction: String,
    language: &'a str,
    code: &'a str,
}

fn blocks(page: &str) -> Vec<Block<'_>> {
    let parts: Vec<&str> = page.split("```").collect();
    let pairs = parts.chunks_exact(2);
    pairs
        .map(|pair| {
            let (language, code) = pair[1].split_once('\n').expect("a block has lines");
            Block { introduction: pair[0].replace('\n', " "), language, code }
        })
        .collect()
}

/// A reader with an empty home folder and a fresh clone.
struct Reader {
    home: TempDir,
    /// The command that is still running in the second terminal.
    background: Option<Child>,
}

impl Reader {
    fn new() -> Self {
        let home = tempfile::tempdir().expect("a temporary folder");
        create_dir(home.path().join("terminals")).expect("a new folder");
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut clone = Command::new("git");
        clone.args(["clone", "--quiet"]).arg(repository).arg(home.path().join("dlock"));
        assert!(clone.status().expect("git runs").success(), "this test needs a git checkout");
        Self { home, background: None }
    }

    /// Returns a shell that runs `code` with the folder and the variables that the terminal's previous block left behind.
    fn shell(&self, terminal: &str, code: &str) -> Command {
        let home = self.home.path();
        let real_home = PathBuf::from(var_os("HOME").expect("HOME is set"));
        let tool_folder = |name, default| var_os(name).map_or_else(|| real_home.join(default), PathBuf::from);
        let path = var_os("PATH").expect("PATH is set");
        let path = join_paths([home.join("bin")].into_iter().chain(split_paths(&path))).expect("a valid PATH");
        let script = format!(
            "state=~/terminals/{terminal}\n[ ! -e $state ] || . $state\n{code}\n\
             {{ export -p; printf 'cd %q\\n' \"$PWD\"; }} > $state"
        );
        let mut shell = Command::new("bash");
        shell.args(["-e", "-c", &script]).current_dir(home.join("dlock"));
        shell.env("HOME", home).env("PATH", path).env_remove("XDG_STATE_HOME");
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("DLOCK_")) {
            shell.env_remove(name);
        }
        shell.env("CARGO_HOME", tool_folder("CARGO_HOME", ".cargo"));
        shell.env("RUSTUP_HOME", tool_folder("RUSTUP_HOME", ".rustup"));
        shell.env("CARGO_INSTALL_ROOT", home);
        // Keep the compiled dependencies between runs, and skip the optimization of `cargo install`.
        shell.env("CARGO_TARGET_DIR", Path::new(env!("CARGO_TARGET_TMPDIR")).join("manual"));
        shell.env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "0").env("CARGO_PROFILE_RELEASE_LTO", "off");
        shell
    }

    /// Runs `code` in the first terminal, and returns its output.
    fn paste(&self, code: &str) -> String {
        let output = self.shell("first", code).output().expect("bash runs");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "failed:\n{code}\n{printed}\n{}", String::from_utf8_lossy(&output.stderr));
        printed
    }

    /// Follows a page, and returns all that the first terminal printed.
    fn follow(&mut self, page: &str) -> String {
        let page = read_to_string(self.home.path().join("dlock").join(page)).expect("the page exists");
        let mut printed = String::new();
        for Block { introduction, language, code } in blocks(&page) {
            if introduction.contains("Put this into `src/main.rs`") {
                write(Path::new(self.paste("pwd").trim()).join("src/main.rs"), code).expect("the project exists");
            } else if language == "sh" && introduction.contains("In a second terminal") {
                self.background = Some(self.shell("second", code).spawn().expect("bash runs"));
                self.paste("for _ in $(seq 300); do dlock show --quiet orders && exit; sleep 0.1; done; exit 1");
            } else if language == "sh" {
                printed += &self.paste(code);
            }
        }
        printed
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        // The command ends by itself, and needs the home folder until then.
        if let Some(mut background) = self.background.take() {
            let _ = background.wait();
        }
    }
}

fn assert_in_order(printed: &str, lines: &[&str]) {
    let mut rest = printed;
    for line in lines {
        rest = rest.split_once(line).unwrap_or_else(|| panic!("{line:?} is missing or too early in:\n{printed}")).1;
    }
}

// One test, because both pages build in the same target folder.
#[test]
#[ignore = "full: builds dlock in two fresh clones"]
fn commands_of_the_readme_and_the_guide_work_when_pasted() {
    let printed = Reader::new().follow("README.md");
    assert_in_order(&printed, &["only one of us runs this", "test result: ok", "charging the card"]);

    let printed = Reader::new().follow("docs/guides/take-a-lock.md");
    let sent = "sending the report, with the fencing token";
    let lines = [sent, "1 passed", sent, "the job is already done", "daily-report: succeeded", "booking an order"];
    assert_in_order(&printed, &lines);
}
