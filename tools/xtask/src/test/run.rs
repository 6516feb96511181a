//! [`Runner`]: runs test programs side by side, each with a time limit and a log.

use super::log::{Log, MAIN};
use super::weight::Weight;
use crate::shell::{TaskResult, at, interrupted};
use dlock_fixtures::program;
use rustix::process::{Pid, Signal, kill_process_group};
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

#[derive(Debug)]
pub(super) struct Job {
    pub(super) name: String,
    pub(super) command: Command,
    weight: Weight,
}

impl Job {
    pub(super) fn new(name: &str, command: Command) -> Self {
        Self { name: name.to_owned(), command, weight: Weight::of(name) }
    }

    /// Lets nothing run beside the program.
    pub(super) fn alone(self) -> Self {
        Self { weight: Weight::ALONE, ..self }
    }

    /// Makes the program compare the whole names of tests. It accepts that argument only once.
    pub(super) fn with_exact_names(&mut self) -> &mut Command {
        if !self.command.get_args().any(|argument| argument == "--exact") {
            self.command.arg("--exact");
        }
        &mut self.command
    }

    /// Makes the program run only the tests that were late, one after the other.
    fn narrow(&mut self, log: &Log) {
        let tests: Vec<_> = log.failures.iter().map(|failure| failure.test.as_str()).collect();
        if !tests.contains(&MAIN) && !Path::new(self.command.get_program()).ends_with("cargo") {
            self.with_exact_names().arg("--test-threads=1").args(tests);
        }
    }
}

/// One run of a program.
#[derive(Debug)]
pub(super) struct Try {
    /// Why the program failed. A program whose only failed tests lack a server has not failed.
    pub(super) failure: Option<String>,
    /// Whether the program ended by itself, and has failed only with delays.
    was_only_late: bool,
    pub(super) log: Log,
    pub(super) file: PathBuf,
    pub(super) took: Duration,
    pub(super) cpu_time: Duration,
}

#[derive(Debug)]
pub(super) struct JobResult {
    pub(super) name: String,
    pub(super) first: Try,
    pub(super) second: Option<Try>,
}

impl JobResult {
    pub(super) fn last(&self) -> &Try {
        self.second.as_ref().unwrap_or(&self.first)
    }
}

pub(super) struct Runner {
    pub(super) logs: PathBuf,
    pub(super) limit: Duration,
    pub(super) is_strict: bool,
    pub(super) cores: usize,
}

/// A program in its own process group. Dropping this value kills the group, including the servers that the program has
/// started.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        // A program that has only just started has no group yet.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a command that runs in a new session, or at least in a new process group.
///
/// Linux usually divides the CPU time among sessions first. In a shared one, a program's crowd would starve the servers
/// of the others.
fn isolated(original: &Command) -> Command {
    let mut command;
    if let Some(setsid) = program("setsid") {
        command = Command::new(setsid);
        command.arg(original.get_program());
    } else {
        command = Command::new(original.get_program());
        command.process_group(0);
    }
    command.args(original.get_args());
    if let Some(folder) = original.get_current_dir() {
        command.current_dir(folder);
    }
    for (name, value) in original.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

struct Running {
    job: Job,
    process: Process,
    file: PathBuf,
    start: Instant,
}

impl Runner {
    /// Runs all jobs, even if some fail.
    ///
    /// A test that ran beside another program runs a second time, alone, if it has marked its failure as a delay. No
    /// other failure has a second try. The conformance suite repeats its own cases.
    pub(super) fn run(&self, jobs: Vec<Job>) -> TaskResult<Vec<JobResult>> {
        std::fs::create_dir_all(&self.logs).map_err(at(&self.logs))?;
        let mut results = Vec::new();
        for (mut job, first) in self.run_once(jobs, "log")? {
            let name = job.name.clone();
            let mut second = None;
            if first.was_only_late && !self.is_strict && !first.log.is_suite && job.weight != Weight::ALONE {
                println!("{name}: the tests that were late run again alone");
                job.narrow(&first.log);
                second = self.run_once(vec![job], "second.log")?.pop().map(|(_, second)| second);
            }
            results.push(JobResult { name, first, second });
        }
        Ok(results)
    }

    fn run_once(&self, mut waiting: Vec<Job>, extension: &str) -> TaskResult<Vec<(Job, Try)>> {
        waiting.sort_by_key(|job| std::cmp::Reverse(job.weight.seconds));
        let mut running: Vec<Running> = Vec::new();
        let mut ended = Vec::new();
        while !(running.is_empty() && waiting.is_empty()) {
            if interrupted() {
                return Err("interrupted".to_owned());
            }
            let weights: Vec<_> = running.iter().map(|one| one.job.weight).collect();
            if let Some(index) = waiting.iter().position(|job| job.weight.fits_beside(&weights, self.cores)) {
                running.push(self.start(waiting.remove(index), extension)?);
            }
            for index in (0..running.len()).rev() {
                if let Some(tried) = self.result(&mut running[index])? {
                    ended.push((running.remove(index).job, tried));
                }
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(ended)
    }

    fn start(&self, job: Job, extension: &str) -> TaskResult<Running> {
        let file = self.logs.join(format!("{}.{extension}", job.name.replace('/', ".")));
        let output = File::create(&file).map_err(at(&file))?;
        let errors = output.try_clone().map_err(at(&file))?;
        let child = isolated(&job.command).stdin(Stdio::null()).stdout(output).stderr(errors).spawn();
        let child = child.map_err(|error| format!("{}: {error}", job.name))?;
        Ok(Running { job, process: Process(child), file, start: Instant::now() })
    }

    /// Returns and prints the result of a program that has ended, or has used up its time.
    fn result(&self, running: &mut Running) -> TaskResult<Option<Try>> {
        let Running { job, process, file, start } = running;
        let cpu_time_before = time_of_children();
        let status = process.0.try_wait().map_err(|error| format!("{}: {error}", job.name))?;
        let limit = self.limit;
        if status.is_none() && start.elapsed() < limit {
            return Ok(None);
        }
        let cpu_time = time_of_children() - cpu_time_before;
        let text = String::from_utf8_lossy(&std::fs::read(&file).map_err(at(file))?).into_owned();
        let log = Log::parse(&text);
        let failed_tests: Vec<_> = log.failures.iter().map(|failure| failure.test.as_str()).collect();
        let failure = match status {
            None => Some(format!("stopped after {limit:?}; unfinished: {:?}", log.unfinished)),
            Some(status) if status.success() && log.lacks_result => Some("exited before its tests ended".to_owned()),
            Some(status) if status.success() => None,
            Some(_) if !failed_tests.is_empty() => Some(failed_tests.join(", ")),
            Some(status) if status.code().is_some() && !log.not_run.is_empty() => None,
            Some(status) => Some([vec![status.to_string()], failed_in_python(&text)].concat().join(", ")),
        };
        let was_only_late =
            failure.is_some() && status.is_some_and(|status| status.code().is_some()) && log.has_only_delays();
        let took = start.elapsed();
        let mark = match (&failure, log.not_run.len()) {
            (Some(_), _) => "FAILED",
            (None, 0) => "ok",
            (None, _) => "partly",
        };
        if failure.is_some() {
            let report = text.find("\nfailures:\n").map_or(text.as_str(), |start| &text[start..]);
            println!("\nOutput of {}:\n{report}", job.name);
        }
        let counts = format!("{:4} passed {:4} ignored", log.passed, log.ignored);
        let load = 100.0 * cpu_time.div_duration_f64(took);
        println!("{mark:7}{:48}{counts} {:5.0} s, load {load:3.0}", job.name, took.as_secs_f64());
        Ok(Some(Try { failure, was_only_late, log, file: file.clone(), took, cpu_time }))
    }
}

/// Returns the tests that pytest lists as failed, and the failed checks of `bindings/python/check`.
fn failed_in_python(output: &str) -> Vec<String> {
    let lines = output.lines().filter_map(|line| line.strip_prefix("FAILED ").or(line.strip_prefix("ERROR ")));
    let names = lines.filter_map(|line| line.split(" - ").next());
    names.filter(|name| name.starts_with("tests/") || name.starts_with("check: ")).map(str::to_owned).collect()
}

/// The CPU time of all child processes that have ended and were waited for, from Linux's `/proc`.
fn time_of_children() -> Duration {
    const TICK: Duration = Duration::from_millis(10);
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // `cutime` and `cstime` are the 14th and 15th fields after the process name.
    let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ').skip(13).take(2);
    TICK * fields.filter_map(|field| field.parse::<u32>().ok()).sum::<u32>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    /// Runs a shell script as a test program, in an empty folder.
    fn run(script: &str, is_strict: bool, limit: Duration) -> (JobResult, TempDir) {
        let folder = TempDir::new().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(folder.path());
        let runner = Runner { logs: folder.path().to_owned(), limit, is_strict, cores: 2 };
        (runner.run(vec![Job::new("a/b", command)]).unwrap().remove(0), folder)
    }

    const LIMIT: Duration = Duration::from_secs(300);

    /// A program that runs `first` at its first try. At its second try, it prints what it was asked to run, and runs
    /// `second`.
    fn two_tries(first: &str, second: &str) -> String {
        format!("if test -e tried; then echo \"second $0 $*\"; {second}; else touch tried; {first}; fi")
    }

    fn fails(test: &str, message: &str) -> String {
        format!(
            "printf '%s\\n' '---- {test} stdout ----' \"thread '{test}' panicked at a.rs:1:1:\" '{message}'; exit 101"
        )
    }

    fn second_log(result: &JobResult) -> String {
        std::fs::read_to_string(&result.second.as_ref().expect("a second try").file).unwrap()
    }

    #[test]
    fn test_that_was_late_runs_again_alone_and_both_logs_are_kept() {
        let (result, _folder) = run(&two_tries(&fails("slow", "[delay] 3s"), "true"), false, LIMIT);
        assert_eq!((result.first.failure.as_deref(), &result.last().failure), (Some("slow"), &None));
        assert!(std::fs::read_to_string(&result.first.file).unwrap().contains("slow"));
        assert!(second_log(&result).starts_with("second --exact --test-threads=1 slow"));
    }

    #[test]
    fn test_that_is_late_twice_has_failed() {
        assert!(run("echo passed", false, LIMIT).0.last().failure.is_none());
        assert!(run(&fails("slow", "[delay] 3s"), false, LIMIT).0.second.unwrap().failure.is_some());
    }

    #[test]
    fn any_other_failure_has_no_second_try() {
        let late = fails("slow", "[delay] 3s");
        for (first, is_strict) in [
            (fails("modes::limit", "4 tasks held one of 3 permits"), false),
            (fails("slow", "did not happen within 1s: Unavailable"), false),
            (late.replace("exit 101", "kill -9 $$"), false),
            ("exit 1".to_owned(), false),
            (format!("echo 'ignored cases: 0 not checked'; {late}"), false),
            (late, true),
        ] {
            let (result, _folder) = run(&two_tries(&first, "true"), is_strict, LIMIT);
            assert!(result.second.is_none() && result.last().failure.is_some(), "{first}");
        }
    }

    #[test]
    fn long_program_starts_first_and_has_only_light_ones_beside_it() {
        let folder = TempDir::new().unwrap();
        let job = |name, seconds, load, script| {
            let mut command = Command::new("sh");
            command.args(["-ec", script]).current_dir(folder.path());
            Job { weight: Weight { seconds, load }, ..Job::new(name, command) }
        };
        let suite = "mkdir suite; until test -e ordinary; do sleep 0.02; done; rmdir suite";
        let jobs = vec![
            job("crowd", 0, 200, "test -e ordinary; test ! -e suite"),
            job("ordinary", 1, 50, "until test -e suite; do sleep 0.02; done; touch ordinary"),
            job("one", 9, 100, suite),
            job("other", 9, 100, suite),
        ];
        let runner = Runner { logs: folder.path().to_owned(), limit: LIMIT, is_strict: true, cores: 2 };
        let results = runner.run(jobs).unwrap();
        assert!(results.len() == 4 && results.iter().all(|result| result.first.failure.is_none()), "{results:?}");
    }

    #[test]
    fn program_that_exits_with_success_in_the_middle_of_its_tests_has_failed() {
        let failure = |script| run(script, true, LIMIT).0.first.failure;
        assert_eq!(failure("echo running 2 tests").as_deref(), Some("exited before its tests ended"));
        assert_eq!(failure("echo running 1 test; echo 'test result: ok. 1 passed'"), None);
    }

    #[test]
    fn failed_python_tests_are_named() {
        let script = "echo 'FAILED tests/a.py::b - assert 1'; echo 'ERROR no test'; echo 'FAILED check: c'; exit 1";
        assert_eq!(run(script, false, LIMIT).0.first.failure.unwrap(), "exit status: 1, tests/a.py::b, check: c");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn program_leads_its_own_session() {
        let (result, _folder) = run("test $(cut -d ' ' -f 6 /proc/$$/stat) = $$", true, LIMIT);
        assert_eq!(result.first.failure.is_none(), program("setsid").is_some());
    }

    #[test]
    fn program_that_hangs_is_stopped() {
        let (result, _folder) = run("sleep 1000", false, Duration::from_millis(100));
        assert!(result.second.is_none() && result.first.failure.unwrap().starts_with("stopped after"));
    }
}
