//! Counts the flaws whose true cause the suite's report names first.

use super::{CAUGHT, Flaw};
use dlock_conformance::cases;
use std::process::Command;
use std::sync::Mutex;

/// How many runs there are at the same time. Each has up to 16 cases at once.
const AT_ONCE: usize = 3;

fn is_listed(case: &str, flaw: Flaw) -> bool {
    CAUGHT.iter().any(|(name, flaws)| *name == case && flaws.contains(&flaw))
}

/// Returns the case that a run on `flaw` tells the author to fix first, and the lines about it. The run is quick unless
/// only slow cases test for the flaw.
fn first_failure(run: &str, flaw: Flaw) -> Option<(String, String)> {
    let mut suite = Command::new(std::env::current_exe().unwrap());
    let is_quick = cases().iter().any(|case| !case.is_slow() && is_listed(case.name, flaw));
    suite.arg("--fail-fast").env(run, format!("{flaw:?}"));
    suite.env("DLOCK_CONFORMANCE_QUICK", if is_quick { "1" } else { "0" });
    let output = String::from_utf8_lossy(&suite.output().unwrap().stdout).into_owned();
    let (case, rest) = output.split_once("Fix this first: ")?.1.split_once('\n')?;
    Some((case.to_owned(), rest.split("\n\n").next()?.to_owned()))
}

/// Runs the suite on each flaw whose name contains one of `filters`, or on all. `run` is the variable that selects
/// a flaw. A cause counts as true if it is that of a case which [`CAUGHT`] lists for the flaw.
pub(crate) fn survey(run: &str, filters: &[String]) {
    let is_named = |flaw: &&Flaw| filters.is_empty() || filters.iter().any(|part| format!("{flaw:?}").contains(part));
    let flaws = Mutex::new(Flaw::ALL.iter().filter(is_named));
    let next = || flaws.lock().unwrap().next();
    let judge = |&flaw: &Flaw| {
        let Some((case, text)) = first_failure(run, flaw) else {
            println!("{flaw:?}: passes");
            return None;
        };
        let is_true = is_listed(&case, flaw) && text.contains("what the backend must do");
        println!("{flaw:?}: {} {case}\n{text}", if is_true { "true cause in" } else { "OTHER cause in" });
        Some(is_true)
    };
    let verdicts: Vec<bool> = std::thread::scope(|scope| {
        let work = || std::iter::from_fn(next).filter_map(judge).collect::<Vec<_>>();
        let threads: Vec<_> = (0..AT_ONCE).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    let named = verdicts.iter().filter(|is_true| **is_true).count();
    println!("the first cause is the true one for {named} of the {} flaws that fail", verdicts.len());
}
