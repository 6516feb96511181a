//! Runs a list of checks to its end, so that one run reports all failures.

use crate::shell::{TaskResult, interrupted};

/// The name of a check, and its function.
pub(crate) type Check = (&'static str, fn() -> TaskResult);

/// Runs all checks, even if some fail. Reports each failure at once, and all of them in the error.
pub(crate) fn run_all(checks: &[Check]) -> TaskResult {
    let mut failures = Vec::new();
    for (name, check) in checks {
        if let Err(why) = check() {
            let failure = format!("{name}: {}", why.replace('\n', "\n    "));
            eprintln!("FAILED {failure}");
            failures.push(failure);
        }
        if interrupted() {
            return Err("interrupted".to_owned());
        }
    }
    if failures.is_empty() {
        return Ok(());
    }
    Err(format!("{} of {} checks failed:\n  {}", failures.len(), checks.len(), failures.join("\n  ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failed_check_is_listed() {
        let passes: Check = ("links", || Ok(()));
        assert_eq!(run_all(&[passes]), Ok(()));
        let width: Check = ("width", || Err("too wide:\na.rs:1".into()));
        let error = run_all(&[width, passes, ("lints", || Err("unused".into()))]).unwrap_err();
        assert_eq!(error, "2 of 3 checks failed:\n  width: too wide:\n    a.rs:1\n  lints: unused");
    }
}
