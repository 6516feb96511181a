//! [`Replica`]: a `dlock cron` process.

use super::{SOON, TestStore};
use dlock_fixtures::wait_until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};

/// Its commands start in the store's folder, and find the replica's name in `REPLICA`. Dropping this value kills it, as
/// a crash would.
pub struct Replica {
    pub process: Child,
    pub crontab: PathBuf,
    log: PathBuf,
}

impl Replica {
    pub fn start(store: &TestStore, name: &str, crontab: &str) -> Self {
        Self::start_as(store.detached(&[]), store, name, crontab)
    }

    /// `dlock` is the command line up to the options of `dlock`.
    pub fn start_as(mut dlock: Command, store: &TestStore, name: &str, text: &str) -> Self {
        let crontab = store.path(&format!("{name}.crontab"));
        let log = store.path(&format!("{name}.log"));
        fs::write(&crontab, text).unwrap();
        let output = File::create(&log).unwrap();
        dlock.args(["--prefix", "shop", "cron"]).arg(&crontab).env("REPLICA", name).current_dir(store.folder.path());
        let process = dlock.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap();
        let replica = Self { process, crontab, log };
        replica.wait_for("dlock: running ");
        replica
    }

    /// Its standard output and standard error.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    #[track_caller]
    pub fn wait_for(&self, text: &str) {
        self.wait_for_count(text, 1);
    }

    #[track_caller]
    pub fn wait_for_count(&self, text: &str, count: usize) {
        wait_until(text, SOON, || self.log().matches(text).count() >= count);
    }

    /// Replaces the file as an editor does, and waits until `dlock` has reloaded it.
    pub fn edit(&self, text: &str) {
        let reloads = self.log().matches("dlock: reloaded").count();
        let new = self.crontab.with_extension("new");
        fs::write(&new, text).unwrap();
        fs::rename(new, &self.crontab).unwrap();
        self.wait_for_count("dlock: reloaded", reloads + 1);
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    pub fn exit_code(&mut self) -> Option<i32> {
        wait_until("the replica ends", SOON, || self.process.try_wait().unwrap().is_some());
        self.process.wait().unwrap().code()
    }

    /// Returns the whole log.
    pub fn stop(mut self) -> String {
        self.signal(Signal::TERM);
        assert_eq!(self.exit_code(), Some(0), "{}", self.log());
        self.log()
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            eprintln!("{}:\n{}", self.log.display(), self.log());
        }
    }
}

impl TestStore {
    /// What `dlock jobs --json` shows for the line with this name, or null.
    pub fn cron_job(&self, name: &str) -> Value {
        let key = format!("cron/{name}");
        let listed = self.output(&["--prefix", "shop", "jobs", "--json", &key]).stdout;
        let jobs = serde_json::Deserializer::from_slice(&listed).into_iter::<Value>();
        jobs.map(Result::unwrap).find(|job| job["key"] == key).unwrap_or_default()
    }

    /// The rest of each line of the journal that begins with this word.
    pub fn entries(&self, word: &str) -> Vec<String> {
        self.journal().lines().filter_map(|line| Some(line.strip_prefix(word)?.strip_prefix(' ')?.to_owned())).collect()
    }

    pub fn wait_for_entries(&self, word: &str, count: usize) {
        wait_until(&format!("{count} entries {word:?}"), SOON, || self.entries(word).len() >= count);
    }
}

/// The children of a process, including zombies.
pub fn children(parent: Pid) -> Vec<Pid> {
    let threads = fs::read_dir(format!("/proc/{parent}/task")).unwrap().flatten();
    let lists: String = threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    lists.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().unwrap())).collect()
}
