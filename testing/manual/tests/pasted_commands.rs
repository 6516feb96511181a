//! Follows the README and a guide in a fresh clone of the last commit, as a reader would: pastes each `sh` block into a
//! terminal, and saves the programs that the text says to save.
#![cfg(unix)]

use std::env::{join_paths, split_paths, var_os};
use std::fs::{read_to_string, write};
use std::path::{Path, PathBuf};
use std::process::Command;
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
}

impl Reader {
    fn new() -> Self {
        let home = tempfile::tempdir().expect("a temporary folder");
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut clone = Command::new("git");
        clone.args(["clone", "--quiet"]).arg(repository).arg(home.path().join("dlock"));
        assert!(clone.status().expect("git runs").success(), "this test needs a git checkout");
        Self { home }
    }

    /// Returns a shell that runs `code` with the folder and the variables that the previous block left behind.
    fn shell(&self, code: &str) -> Command {
        let home = self.home.path();
        let real_home = PathBuf::from(var_os("HOME").expect("HOME is set"));
        let tool_folder = |name, default| var_os(name).map_or_else(|| real_home.join(default), PathBuf::from);
        let path = var_os("PATH").expect("PATH is set");
        let path = join_paths([home.join("bin")].into_iter().chain(split_paths(&path))).expect("a valid PATH");
        let script = format!(
            "\
state=~/terminal
[ ! -e $state ] || . $state
{code}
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

    /// Runs `code` in the terminal, and returns its output.
    fn paste(&self, code: &str) -> String {
        let output = self.shell(code).output().expect("bash runs");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "failed:\n{code}\n{printed}\n{}", String::from_utf8_lossy(&output.stderr));
        printed
    }

    fn read(&self, page: &str) -> String {
        read_to_string(self.home.path().join("dlock").join(page)).expect("the page exists")
    }

    fn save_program(&self, code: &str) {
        write(Path::new(self.paste("pwd").trim()).join("src/main.rs"), code).expect("the project exists");
    }

    /// Follows a page, and returns all that the terminal printed.
    fn follow(&self, page: &str) -> String {
        let page = self.read(page);
        let mut printed = String::new();
        for Block { introduction, language, code } in blocks(&page) {
            if introduction.contains("Put the first program into `src/main.rs`") {
                self.save_program(blocks(&page)[0].code);
            }
            if code.starts_with("cargo xtask test") {
                // The run that has started this test has the same tests.
                continue;
            }
            if introduction.contains("In the clone") {
                printed += &self.paste(&format!("(cd ~/dlock\n{code})"));
            } else if language == "sh" {
                printed += &self.paste(code);
            }
        }
        printed
    }
}

fn assert_in_order(printed: &str, lines: &[&str]) {
    let mut rest = printed;
    for line in lines {
        rest = rest.split_once(line).unwrap_or_else(|| panic!("{line:?} is missing or too early in:\n{printed}")).1;
    }
}

#[test]
#[ignore = "full: builds dlock in a fresh clone"]
fn commands_of_the_readme_and_the_guide_work_when_pasted() {
    let reader = Reader::new();
    let printed = reader.follow("README.md");
    assert_in_order(
        &printed,
        &["the sum is 6", "test result: ok", "adding a line", "deploying", "only one of us runs this"],
    );

    // The README's project must have all that the guide needs.
    reader.save_program(blocks(&reader.read("docs/guides/run-a-job.md"))[0].code);
    let printed = reader.paste("export DLOCK_URL=local:$HOME/locks.db; cargo run; cargo run; dlock jobs");
    assert_in_order(&printed, &["the job waits for its first time", "the job waits for its first time", "report: "]);
    assert!(!printed.contains("sending the report"), "{printed}");
}
