//! [`Terminal`]: runs a script under a real pseudo-terminal.

use crate::common::{SOON, TestStore};
use dlock_fixtures::wait_until;
use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use std::fs::File;
use std::io::{Read, Write};
use std::process::{Child, Command, ExitStatus};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// A terminal and its output.
pub(crate) struct Terminal {
    keyboard: File,
    pub(crate) shown: Arc<Mutex<String>>,
    reader: std::thread::JoinHandle<()>,
    pub(crate) child: Child,
}

impl Terminal {
    /// Runs a shell command in a new session with its own terminal.
    pub(crate) fn run(store: &TestStore, script: &str) -> Self {
        Self::start(Self::shell(store, script, true))
    }

    /// Unless the terminal `is_controlling`, it only carries the standard streams, and the session is like that of a
    /// cron job.
    pub(crate) fn shell(store: &TestStore, script: &str, is_controlling: bool) -> Command {
        let mut command = store.command("env");
        command
            .args(["--default-signal", "setsid"])
            .args(is_controlling.then_some("--ctty"))
            .args(["bash", "-c", script]);
        command.env("DLOCK", env!("CARGO_BIN_EXE_dlock")).env("LC_ALL", "C").current_dir(store.folder.path());
        command
    }

    /// Starts `shell` without reading its output. Dropping the file hangs up the terminal.
    pub(crate) fn open(mut shell: Command) -> (File, Child) {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
        grantpt(&master).unwrap();
        unlockpt(&master).unwrap();
        let name = ptsname(&master, Vec::new()).unwrap();
        let open = || rustix::fs::open(&*name, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty()).unwrap();
        let child = shell.stdin(open()).stdout(open()).stderr(open()).spawn().unwrap();
        (File::from(master), child)
    }

    pub(crate) fn start(shell: Command) -> Self {
        let (keyboard, child) = Self::open(shell);
        let mut screen = keyboard.try_clone().unwrap();
        let shown = Arc::new(Mutex::new(String::new()));
        let reader = std::thread::spawn({
            let shown = shown.clone();
            move || {
                let mut bytes = [0; 1024];
                while let Ok(length @ 1..) = screen.read(&mut bytes) {
                    shown.lock().unwrap().push_str(&String::from_utf8_lossy(&bytes[..length]));
                }
            }
        });
        Self { keyboard, shown, reader, child }
    }

    pub(crate) fn wait_for(&self, word: &str) {
        wait_until(word, SOON, || self.shown.lock().unwrap().contains(word));
    }

    pub(crate) fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits until no process uses the terminal any more. Returns the shell's status, or `None` if it hangs, and all
    /// output.
    pub(crate) fn finish(mut self) -> (Option<ExitStatus>, String) {
        let started = Instant::now();
        wait_until("the script ends", SOON * 3, || self.reader.is_finished() || started.elapsed() > SOON * 2);
        let has_ended = self.reader.is_finished();
        if !has_ended {
            self.child.kill().unwrap();
        }
        let status = self.child.wait().unwrap();
        (has_ended.then_some(status), self.shown.lock().unwrap().clone())
    }
}
