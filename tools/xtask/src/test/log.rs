//! [`Log`]: what the output of a test program says.

use dlock_fixtures::MISSING;

/// A test begins its panic message with this mark if the only thing wrong is that something took too long.
const DELAY: &str = "[delay] ";
/// The name of a failure outside any test.
pub(super) const MAIN: &str = "main";

/// A test that failed, or a panic of a program's main thread.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) test: String,
    message: String,
}

impl Failure {
    /// The place and the first line of the failure's panic, or else the first line of its message.
    pub(super) fn cause(&self) -> String {
        let mut panic = self.message.lines().skip_while(|line| !is_panic(line));
        match panic.next().and_then(|line| line.split_once(" panicked at ")) {
            Some((_, place)) => format!("{place} {}", panic.next().unwrap_or_default()),
            None => self.message.trim_start().lines().next().unwrap_or_default().to_owned(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Log {
    pub(super) passed: u64,
    pub(super) ignored: u64,
    /// How many of the ignored tests run only at a higher level.
    pub(super) other_level: u64,
    /// How many of the ignored cases of the conformance suite could not check their requirement.
    pub(super) not_checked: u64,
    pub(super) failures: Vec<Failure>,
    /// The tests that lack a program, each with the name of this program.
    pub(super) not_run: Vec<(String, String)>,
    /// The tests that had run for a minute and never ended.
    pub(super) unfinished: Vec<String>,
    /// What the conformance suite has said about each case that it has repeated.
    pub(super) repeated: Vec<String>,
    /// Whether the program began to run tests, and never printed their result.
    pub(super) lacks_result: bool,
    /// Whether the program runs the conformance suite.
    pub(super) is_suite: bool,
    /// Whether any thread has panicked without the mark of a delay. A test may time out because one of its tasks has
    /// found a wrong result.
    has_other_panic: bool,
}

fn is_panic(line: &str) -> bool {
    line.contains("thread '") && line.contains(" panicked at ")
}

impl Log {
    pub(super) fn parse(text: &str) -> Self {
        let mut log = Self::default();
        let mut failures: Vec<Failure> = Vec::new();
        let mut is_in_failure = false;
        let mut is_in_report = false;
        let mut started = 0;
        let mut ended = 0;
        let mut previous = "";
        for line in text.lines() {
            log.has_other_panic |= is_panic(previous) && !line.starts_with(DELAY) && !line.contains(MISSING);
            previous = line;
            let heading = line.strip_prefix("---- ").and_then(|rest| rest.strip_suffix(" ----"));
            if let Some(test) = heading {
                failures.push(Failure { test: test.trim_end_matches(" stdout").to_owned(), message: String::new() });
                is_in_failure = true;
                is_in_report = true;
            } else if !is_in_report && line.starts_with("thread 'main'") && is_panic(line) {
                failures.push(Failure { test: MAIN.to_owned(), message: format!("{line}\n") });
                is_in_failure = true;
            } else if let Some(counts) = line.strip_prefix("test result: ") {
                log.passed += count(counts, " passed");
                log.ignored += count(counts, " ignored");
                ended += 1;
                is_in_failure = false;
                is_in_report = false;
            } else if line.starts_with("running ") && line.trim_end_matches('s').ends_with(" test") {
                started += 1;
                is_in_failure = false;
            } else if line == "failures:" {
                is_in_failure = false;
            } else if let Some(failure) = failures.last_mut().filter(|_| is_in_failure) {
                failure.message += &format!("{line}\n");
            } else {
                log.read_progress(line);
            }
        }
        log.lacks_result = started > ended;
        for failure in failures {
            match failure.message.split_once(MISSING).and_then(|(_, rest)| rest.split_once(';')) {
                Some((program, _)) => log.not_run.push((failure.test.clone(), program.to_owned())),
                None => log.failures.push(failure),
            }
        }
        log
    }

    fn read_progress(&mut self, line: &str) {
        if let Some(counts) = line.strip_prefix("ignored cases: ") {
            self.is_suite = true;
            self.other_level += count(counts, " not run at this level");
            self.not_checked += count(counts, " not checked");
        } else if let Some(case) = line.strip_prefix("repeating ") {
            self.repeated.push(case.to_owned());
        } else if line.contains(" passed") && line.contains(" deselected in ") {
            // The closing line of pytest.
            self.passed += count(line, " passed");
        } else if let Some(rest) = line.strip_prefix("test ") {
            self.other_level += u64::from(rest.contains(" ... ignored, full"));
            match rest.strip_suffix(" has been running for over 60 seconds") {
                Some(test) => self.unfinished.push(test.to_owned()),
                None => self.unfinished.retain(|test| !rest.starts_with(&format!("{test} ..."))),
            }
        }
    }

    /// Whether tests have failed, and each of them has marked its failure as a delay.
    pub(super) fn has_only_delays(&self) -> bool {
        let is_marked = |Failure { message, .. }: &Failure| message.starts_with(DELAY) || message.lines().any(is_panic);
        !self.failures.is_empty() && !self.has_other_panic && !self.lacks_result && self.failures.iter().all(is_marked)
    }
}

/// Returns the number in front of `word`.
fn count(counts: &str, word: &str) -> u64 {
    let before = counts.split_once(word).map(|(before, _)| before);
    before.and_then(|before| before.rsplit(' ').next()?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn panic(thread: &str, message: &str) -> String {
        format!("\nthread '{thread}' (7) panicked at a.rs:1:1:\n{message}\n")
    }

    #[test]
    fn failures_are_separated_from_tests_that_lack_a_program() {
        let log = Log::parse(&format!(
            "\
failures:

---- on_etcd stdout ----
{MISSING}etcd; install it

---- tokens::grow ----
3 follows 4

failures:
    on_etcd

test result: FAILED. 12 passed; 2 failed; 3 ignored; 0 measured
{}",
            panic("main", "no port")
        ));
        assert_eq!((log.passed, log.ignored), (12, 3));
        assert_eq!(log.not_run, [("on_etcd".to_owned(), "etcd".to_owned())]);
        let failures: Vec<_> = log.failures.iter().map(|one| one.test.as_str()).collect();
        assert_eq!(failures, ["tokens::grow", "main"]);
        let causes: Vec<_> = log.failures.iter().map(Failure::cause).collect();
        assert_eq!(causes, ["3 follows 4", "a.rs:1:1: no port"]);
    }

    #[test]
    fn failure_is_a_delay_only_if_every_panic_begins_with_the_mark() {
        let test = |output: &str| format!("---- a stdout ----\n{output}");
        let delay = panic("a", "[delay] a release took 3s");
        let wrong = panic("worker", "4 tasks held one of 3 permits");
        let case = "---- b ----\n[delay] a hand-over took 2s\n";
        for log in [test(&delay), format!("{delay}{case}"), panic("main", "[delay] no server")] {
            assert!(Log::parse(&log).has_only_delays(), "{log}");
        }
        for log in [
            String::new(),
            test(&wrong),
            test(&panic("a", "too late: did not happen within 1s: Unavailable")),
            test(&panic("a", "two holders after [delay] 3s")),
            test(&format!("[delay] this is only printed\n{wrong}")),
            test(&format!("{wrong}{delay}")),
            test("Error: the test has returned an error"),
            format!("{wrong}{case}"),
            format!("{case}---- c ----\nthe token is not larger\n"),
            format!("running 2 tests\n{}", test(&delay)),
        ] {
            assert!(!Log::parse(&log).has_only_delays(), "{log}");
        }
    }

    #[test]
    fn ignored_tests_are_counted_by_their_cause() {
        let log = Log::parse(
            "\
test a ... ignored, full: takes a minute
test result: ok. 1 passed; 0 failed; 10 ignored
ignored cases: 4 not applicable, 3 not run at this level, 2 not checked
",
        );
        assert_eq!((log.ignored, log.other_level, log.not_checked), (10, 4, 2));
    }

    #[test]
    fn a_slow_test_that_ended_is_not_unfinished() {
        let slow = "has been running for over 60 seconds";
        assert_eq!(Log::parse(&format!("test a {slow}\ntest b {slow}\ntest a ... ok\n")).unfinished, ["b"]);
    }
}
