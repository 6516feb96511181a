//! [`Runner`]: runs test programs side by side, each with a time limit and a log.

use super::cpu::{Load, time_of_children};
use super::log::{Log, MAIN};
use crate::shell::{TaskResult, at, interrupted, succeeds};
use rustix::process::{Pid, Signal, kill_process_group, setpriority_pgrp};
use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// This many suites always run at the same time, and one other program. Most tests wait, for example until a lease expires, so more
/// programs start while the CPUs have time to spare.
const FEWEST_AT_ONCE: usize = 2;
const MOST_AT_ONCE: usize = 5;
const MOST_SUITES_AT_ONCE: usize = 3;
const LOWEST_PRIORITY: i32 = 19;

/// How a program shares the machine with the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    Normal,
    /// The program is idle while its server starts, and then runs many cases with time limits at once.
    Suite,
    /// The program only computes. It runs with the lowest priority, and has three times the time limit.
    Background,
    /// The program runs after all others, and is not tried again.
    Alone,
}

#[derive(Debug)]
pub(super) struct Job {
    pub(super) name: String,
    pub(super) command: Command,
    pace: Pace,
}

impl Job {
    pub(super) fn new(name: &str, command: Command, pace: Pace) -> Self {
        Self { name: name.to_owned(), command, pace }
    }

    /// Makes the program run only the tests that were late or unchecked, one after the other.
    fn narrow(&mut self, log: &Log) {
        let failed = log.failures.iter().map(|failure| failure.test.as_str());
        let tests: Vec<_> = failed.chain(log.too_busy.iter().map(String::as_str)).collect();
        let failed_to_start = tests.iter().any(|test| [MAIN, "harness::connects"].contains(test));
        if failed_to_start || Path::new(self.command.get_program()).ends_with("cargo") {
            return;
        }
        self.command.arg("--test-threads=1");
        if log.is_suite {
            self.command.env("DLOCK_CONFORMANCE_GROUPS", tests.join(","));
        } else {
            self.command.arg("--exact").args(tests);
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
}

/// A program in its own process group. Dropping this value kills the group, including the servers that the program has started.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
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
    /// Other programs can keep the CPUs busy. So a test runs a second time, alone, if it has marked its failure as a delay, or if the
    /// machine was too busy for its check. No other failure has a second try.
    pub(super) fn run(&self, jobs: Vec<Job>) -> TaskResult<Vec<JobResult>> {
        std::fs::create_dir_all(&self.logs).map_err(at(&self.logs))?;
        let (alone, together): (Vec<_>, Vec<_>) = jobs.into_iter().partition(|job| job.pace == Pace::Alone);
        let mut tries = self.run_together(together, "log")?;
        for job in alone {
            tries.extend(self.run_together(vec![job], "log")?);
        }
        let mut results = Vec::new();
        for (mut job, first) in tries {
            let name = job.name.clone();
            let mut second = None;
            let is_late = first.was_only_late && !self.is_strict;
            let is_unchecked = first.failure.is_none() && !first.log.too_busy.is_empty();
            if (is_late || is_unchecked) && job.pace != Pace::Alone {
                println!("{name}: the tests that were late or unchecked run again alone");
                job.narrow(&first.log);
                second = self.run_together(vec![job], "second.log")?.pop().map(|(_, second)| second);
            }
            results.push(JobResult { name, first, second });
        }
        Ok(results)
    }

    fn run_together(&self, jobs: Vec<Job>, extension: &str) -> TaskResult<Vec<(Job, Try)>> {
        let (mut background, mut normal): (VecDeque<_>, VecDeque<_>) =
            jobs.into_iter().partition(|job| job.pace == Pace::Background);
        let mut running: Vec<Running> = Vec::new();
        let mut ended = Vec::new();
        let mut load = Load::measure();
        while !(running.is_empty() && normal.is_empty() && background.is_empty()) {
            if interrupted() {
                return Err("interrupted".to_owned());
            }
            let in_background = running.iter().filter(|one| one.job.pace == Pace::Background).count();
            let count = running.len() - in_background;
            let has_room = load.found_room() && count < MOST_AT_ONCE;
            let suites = running.iter().filter(|one| one.job.pace == Pace::Suite).count();
            let may_start = |job: &Job| match job.pace {
                Pace::Suite => {
                    suites < FEWEST_AT_ONCE && count < MOST_AT_ONCE || has_room && suites < MOST_SUITES_AT_ONCE
                }
                _ => count == suites || count < FEWEST_AT_ONCE || has_room,
            };
            if let Some(job) = normal.iter().position(may_start).and_then(|index| normal.remove(index)) {
                running.push(self.start(job, extension)?);
                load = Load::measure();
            }
            if let Some(job) = (in_background == 0).then(|| background.pop_front()).flatten() {
                running.push(self.start(job, extension)?);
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

    fn start(&self, mut job: Job, extension: &str) -> TaskResult<Running> {
        let file = self.logs.join(format!("{}.{extension}", job.name.replace('/', ".")));
        let output = File::create(&file).map_err(at(&file))?;
        let errors = output.try_clone().map_err(at(&file))?;
        let child = job.command.stdin(Stdio::null()).stdout(output).stderr(errors).process_group(0).spawn();
        let child = child.map_err(|error| format!("{}: {error}", job.name))?;
        if job.pace == Pace::Background {
            // This fails only if the program has already ended.
            let _ = setpriority_pgrp(Some(Pid::from_child(&child)), LOWEST_PRIORITY);
            // With the idle policy, the program also gives up its CPU at once when a test wakes. The priority suffices without `chrt`.
            succeeds(Command::new("chrt").args(["--idle", "--all-tasks", "--pid", "0", &child.id().to_string()]));
        }
        Ok(Running { job, process: Process(child), file, start: Instant::now() })
    }

    /// Returns and prints the result of a program that has ended, or has used up its time.
    fn result(&self, running: &mut Running) -> TaskResult<Option<Try>> {
        let Running { job, process, file, start } = running;
        let cpu_time_before = time_of_children();
        let status = process.0.try_wait().map_err(|error| format!("{}: {error}", job.name))?;
        let limit = if job.pace == Pace::Background { 3 * self.limit } else { self.limit };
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
            Some(status) => Some(status.to_string()),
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
        println!("{mark:7}{:48}{counts} {:5.0} s, CPU {:4.0} s", job.name, took.as_secs_f64(), cpu_time.as_secs_f64());
        Ok(Some(Try { failure, was_only_late, log, file: file.clone(), took, cpu_time }))
    }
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
        let runner = Runner { logs: folder.path().to_owned(), limit, is_strict };
        (runner.run(vec![Job::new("a/b", command, Pace::Normal)]).unwrap().remove(0), folder)
    }

    const LIMIT: Duration = Duration::from_secs(300);

    /// A program that runs `first` at its first try. At its second try, it prints what it was asked to run, and runs `second`.
    fn two_tries(first: &str, second: &str) -> String {
        format!(
            "if test -e tried; then echo \"second $0 $* $DLOCK_CONFORMANCE_GROUPS\"; {second}; else touch tried; {first}; fi"
        )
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
        assert!(second_log(&result).starts_with("second --test-threads=1 --exact slow"));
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
            (late, true),
        ] {
            let (result, _folder) = run(&two_tries(&first, "true"), is_strict, LIMIT);
            assert!(result.second.is_none() && result.last().failure.is_some(), "{first}");
        }
    }

    #[test]
    fn case_that_the_machine_was_too_busy_for_runs_again_alone() {
        let busy = "echo 'too busy: lease::a: it took 2s'; echo 'ignored cases: 1 not checked'";
        let (result, _folder) = run(&two_tries(busy, "true"), true, LIMIT);
        assert!(second_log(&result).contains("--test-threads=1  lease::a") && result.last().log.too_busy.is_empty());
        assert_eq!(run(&two_tries(busy, busy), true, LIMIT).0.last().log.too_busy, ["lease::a"]);
    }

    #[test]
    fn program_that_exits_with_success_in_the_middle_of_its_tests_has_failed() {
        let failure = |script| run(script, true, LIMIT).0.first.failure;
        assert_eq!(failure("echo running 2 tests").as_deref(), Some("exited before its tests ended"));
        assert_eq!(failure("echo running 1 test; echo 'test result: ok. 1 passed'"), None);
    }

    #[test]
    fn program_that_hangs_is_stopped() {
        let (result, _folder) = run("sleep 1000", false, Duration::from_millis(100));
        assert!(result.second.is_none() && result.first.failure.unwrap().starts_with("stopped after"));
    }
}
