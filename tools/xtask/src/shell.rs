//! Runs other programs, and stops them when the task is interrupted.

use rustix::process::{Pid, Signal, kill_process};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The result of a task, or an error message for the user.
pub(crate) type TaskResult<T = ()> = Result<T, String>;

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Handles Ctrl-C and SIGTERM by stopping only the running command. The task can then still shut down its servers.
pub(crate) fn handle_interrupts() {
    LazyLock::force(&XTASK);
    ctrlc::set_handler(|| INTERRUPTED.store(true, Ordering::SeqCst)).expect("there is no other handler");
}

pub(crate) fn interrupted() -> bool {
    INTERRUPTED.load(Ordering::SeqCst)
}

pub(crate) fn root() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2);
    root.expect("this package is in tools/xtask").to_owned()
}

pub(crate) fn cargo(arguments: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments).current_dir(root());
    // Remove the variables that cargo set for the `xtask` package. Otherwise, cargo would recompile some dependencies.
    let describes_package = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(describes_package)) {
        command.env_remove(name);
    }
    let protoc =
        dlock_fixtures::program("protoc").filter(|path| path.components().any(|part| part.as_os_str() == "conda"));
    command.envs(protoc.map(|path| ("PROTOC", path)));
    command
}

/// Like [`cargo`], with the profile and the optimizations of the tests. All such commands reuse each other's crates.
pub(crate) fn cargo_for_tests(arguments: &[&str]) -> Command {
    let mut command = cargo(arguments);
    command.args(["--profile=test", "--config"]).arg(root().join(".cargo/optimized.toml"));
    command
}

/// The path of this program. A build can replace the file, and the system then reports another path.
static XTASK: LazyLock<PathBuf> = LazyLock::new(|| std::env::current_exe().expect("the path of this program"));

/// Returns a command that runs another task.
pub(crate) fn xtask(arguments: &[&str]) -> Command {
    let mut command = Command::new(&*XTASK);
    command.args(arguments);
    command
}

/// Whether the environment variable `CI` is set. Tasks then ask nothing, and a test that can't run is a failure.
pub(crate) fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str()))
}

/// Returns the `PATH`, with those of these folders in front that it lacks.
pub(crate) fn path_with<'a>(folders: impl IntoIterator<Item = &'a Path>) -> OsString {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let present: Vec<_> = std::env::split_paths(&path).collect();
    let added: Vec<_> = folders.into_iter().map(Path::to_owned).filter(|folder| !present.contains(folder)).collect();
    std::env::join_paths(added.into_iter().chain(present)).unwrap_or(path)
}

pub(crate) fn run(command: &mut Command) -> TaskResult {
    println!("$ {}", command_line(command));
    wait(command)
}

/// If a command takes longer than this, its duration is printed. This helps to find slow steps in CI.
const SLOW: Duration = Duration::from_secs(20);

fn wait(command: &mut Command) -> TaskResult {
    let start = Instant::now();
    let mut child = command.spawn().map_err(|error| format!("{}: {error}", command_line(command)))?;
    loop {
        if let Some(status) = child.try_wait().map_err(|error| error.to_string())? {
            if start.elapsed() > SLOW {
                println!("took {:.0?}: {}", start.elapsed(), command_line(command));
            }
            return if status.success() { Ok(()) } else { Err(format!("{}: {status}", command_line(command))) };
        }
        if interrupted() {
            let _ = kill_process(Pid::from_child(&child), Signal::TERM);
            let _ = child.wait();
            return Err("interrupted".to_owned());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Whether a command can be started and succeeds. Its output is discarded.
pub(crate) fn succeeds(command: &mut Command) -> bool {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

/// Runs a command and returns its output.
pub(crate) fn output(command: &mut Command) -> TaskResult<String> {
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| format!("{}: {error}", command_line(command)))?;
    if !output.status.success() {
        return Err(format!("{}: {}", command_line(command), output.status));
    }
    String::from_utf8(output.stdout).map_err(|error| error.to_string())
}

/// Adds the path of a file to an error message.
pub(crate) fn at<E: std::fmt::Display>(path: &Path) -> impl Fn(E) -> String + '_ {
    move |error| format!("{}: {error}", path.display())
}

fn command_line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}
