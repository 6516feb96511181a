//! [`Log`]: what the output of a test program says.

use dlock_fixtures::MISSING;

/// A test that failed, or a panic of a program's main thread.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) test: String,
    message: String,
}

#[derive(Debug, Default)]
pub(super) struct Log {
    pub(super) passed: u64,
    pub(super) ignored: u64,
    pub(super) failures: Vec<Failure>,
    /// The tests that lack a program, each with the name of this program.
    pub(super) not_run: Vec<(String, String)>,
    /// The tests that had run for a minute and never ended.
    pub(super) unfinished: Vec<String>,
    /// Whether the program began to run tests, and never printed their result.
    pub(super) lacks_result: bool,
    /// How many cases of the conformance suite could not check a time limit.
    pub(super) too_busy: usize,
}

/// A test whose name contains one of these words checks exclusion or fencing tokens.
const SAFETY_NAMES: [&str; 8] = ["exclu", "token", "overlap", "violation", "fence", "validity_", "races::", "_alone"];
/// These messages report two holders, whatever else the test has printed.
const TWO_HOLDERS: [&str; 6] = [
    "granted a second time",
    "two holders",
    "two clients held",
    "another client held",
    "still ran after",
    "additions were lost",
];
/// These messages say that a check came too late, and not that it found a wrong result.
const DELAYS: [&str; 8] = [
    "too late:",
    "did not happen within",
    "not within",
    "did not answer",
    "gave no answer",
    "too many clients change",
    "Unavailable",
    "exited while it started",
];

impl Failure {
    /// Whether a check of exclusion or of tokens failed. A second try could only hide such a failure.
    pub(super) fn is_about_safety(&self) -> bool {
        // The conformance suite appends an explanation of the case.
        let message = self.message.split("what the backend must do:").next().unwrap_or_default();
        let has = |text: &str, words: &[&str]| words.iter().any(|word| text.contains(word));
        let checks_safety = has(&self.test, &SAFETY_NAMES) || message.contains("fencing token");
        has(message, &TWO_HOLDERS) || checks_safety && !has(message, &DELAYS)
    }
}

impl Log {
    pub(super) fn parse(text: &str) -> Self {
        let mut log = Self::default();
        let mut failures: Vec<Failure> = Vec::new();
        let mut is_in_failure = false;
        let mut is_in_report = false;
        for line in text.lines() {
            let heading = line.strip_prefix("---- ").and_then(|rest| rest.strip_suffix(" ----"));
            let is_main = !is_in_report && line.starts_with("thread 'main'") && line.contains(" panicked at ");
            if heading.is_some() || is_main {
                let test = heading.unwrap_or("main").trim_end_matches(" stdout").to_owned();
                failures.push(Failure { test, message: String::new() });
                is_in_failure = true;
                is_in_report |= heading.is_some();
            } else if let Some(counts) = line.strip_prefix("test result: ") {
                log.passed += count(counts, " passed");
                log.ignored += count(counts, " ignored");
                is_in_failure = false;
                is_in_report = false;
            } else if line == "failures:" || line.starts_with("running ") {
                is_in_failure = false;
            } else if let Some(failure) = failures.last_mut().filter(|_| is_in_failure) {
                failure.message += &format!("{line}\n");
            } else if let Some(rest) = line.strip_prefix("test ") {
                log.too_busy += usize::from(rest.contains("the machine is too busy"));
                match rest.strip_suffix(" has been running for over 60 seconds") {
                    Some(test) => log.unfinished.push(test.to_owned()),
                    None => log.unfinished.retain(|test| !rest.starts_with(&format!("{test} ..."))),
                }
            }
        }
        let starts_tests = |line: &str| line.starts_with("running ") && line.trim_end_matches('s').ends_with(" test");
        log.lacks_result = text.lines().any(starts_tests) && !text.contains("test result: ");
        for failure in failures {
            match failure.message.split_once(MISSING).and_then(|(_, rest)| rest.split_once(';')) {
                Some((program, _)) => log.not_run.push((failure.test.clone(), program.to_owned())),
                None => log.failures.push(failure),
            }
        }
        log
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

    #[test]
    fn failures_are_separated_from_tests_that_lack_a_program() {
        let log = Log::parse(&format!(
            "failures:\n\n---- on_etcd stdout ----\n{MISSING}etcd; install it\n\n---- tokens::grow ----\n3 follows 4\n\n\
             ---- tokens::late ----\ntoo late: a release\n\n---- list ----\nwrong\nwhat the backend must do: no two holders\n\
             failures:\n    on_etcd\n\ntest result: FAILED. 12 passed; 4 failed; 3 ignored; 0 measured\n\
             thread 'main' (7) panicked at a.rs:1:1:\nno port\n"
        ));
        assert_eq!((log.passed, log.ignored), (12, 3));
        assert_eq!(log.not_run, [("on_etcd".to_owned(), "etcd".to_owned())]);
        let failures: Vec<_> = log.failures.iter().map(|one| (one.test.as_str(), one.is_about_safety())).collect();
        assert_eq!(failures, [("tokens::grow", true), ("tokens::late", false), ("list", false), ("main", false)]);
    }

    #[test]
    fn two_holders_are_about_safety_although_the_test_has_also_printed_a_delay() {
        let log = Log::parse("---- failover stdout ----\nrenewal: Unavailable\ntwo holders at the same time\n");
        assert!(log.failures[0].is_about_safety());
    }

    #[test]
    fn a_slow_test_that_ended_is_not_unfinished() {
        let slow = "has been running for over 60 seconds";
        assert_eq!(Log::parse(&format!("test a {slow}\ntest b {slow}\ntest a ... ok\n")).unfinished, ["b"]);
    }
}
