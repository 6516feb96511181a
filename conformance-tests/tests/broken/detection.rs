//! Runs cases on backends with bugs, and finds the bugs that they miss.

use super::{CAUGHT, CAUGHT_WITHOUT_QUEUE, Flaw, Harness as Broken, NAMED, Optional, Queues, Remote, Restart, Waiters};
use dlock_conformance::{Case, Harness, Outcome, run_case};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tempfile::TempDir;

/// How many cases run at the same time. They spend most of their time waiting.
const AT_ONCE: usize = 32;

/// A part of the `Debug` output of each wrong backend, lease and store. It stands for a password, so no report has it.
pub(crate) const OWN_DEBUG: &str = "flaw: Some(";

/// A case, and the bugs that it must detect in a backend with these waiters.
pub(crate) struct Check {
    pub(crate) case: Case,
    pub(crate) flaws: Vec<Flaw>,
    pub(crate) waiters: Waiters,
}

/// Returns the backend to which `kind` belongs, with `flaw` as its only bug.
pub(crate) fn harness(kind: Flaw, flaw: Option<Flaw>, waiters: Waiters, file: Option<PathBuf>) -> Arc<dyn Harness> {
    if kind.is_remote() {
        Arc::new(Remote::new(flaw).with_waiters(waiters).with_subscriptions(kind.needs_a_subscription()))
    } else if kind.is_of_the_session_store() {
        Arc::new(Queues::new(flaw))
    } else if kind.is_of_an_optional_part() {
        Arc::new(Optional::new(flaw, Restart::Pauses))
    } else {
        Arc::new(Broken::new(flaw, kind.is_about_sessions(), file).with_waiters(waiters))
    }
}

/// A case that has not shown that it detects a bug.
pub(crate) struct Miss {
    pub(crate) case: Case,
    pub(crate) flaw: Flaw,
    pub(crate) waiters: Waiters,
    /// Whether the case has found a wrong result in the correct backend, or has not named the bug. A second try could
    /// only hide that.
    pub(crate) is_final: bool,
}

/// Runs a case once on a correct backend, and then once for each bug. Returns the bugs that the case did not detect.
pub(crate) fn missed(Check { case, flaws, waiters }: &Check) -> Vec<Miss> {
    let folder = TempDir::new().unwrap();
    let title = format!("{}{}", case.name, if *waiters == Waiters::Poll { ", without a queue" } else { "" });
    let run = |kind: Flaw, flaw: Option<Flaw>| {
        // Only the `processes` cases share records through a file.
        let file = case.name.starts_with("processes::").then(|| folder.path().join(format!("{flaw:?}")));
        run_case(case, &harness(kind, flaw, *waiters, file))
    };
    let mut missed = Vec::new();
    let mut sound = BTreeMap::new();
    for &flaw in flaws {
        let start = Instant::now();
        let backend =
            (flaw.is_about_sessions(), flaw.is_of_the_session_store(), flaw.is_of_an_optional_part(), flaw.is_remote());
        let sound = &*sound.entry(backend).or_insert_with(|| run(flaw, None));
        let named = NAMED.iter().filter(|(name, _)| *name == case.name).flat_map(|(_, named)| *named);
        let words = named.filter(|(other, _)| *other == flaw).map(|(_, words)| *words).next();
        // Some bugs are races, which a case does not win each time.
        let tries = if words.is_some() { 1 } else { 3 };
        let mut flawed = Vec::new();
        while flawed.len() < tries && !matches!(flawed.last(), Some(Outcome::Failed(_))) {
            flawed.push(run(flaw, Some(flaw)));
        }
        let took = start.elapsed();
        // Some cases have nothing to check in the correct backend, which has no clock readings and no real restart.
        let is_sound = !matches!(sound, Outcome::Failed(_));
        let why = match flawed.last() {
            Some(Outcome::Failed(why)) if flaw == Flaw::PasswordInDebug || !why.contains(OWN_DEBUG) => {
                why.lines().next()
            }
            _ => None,
        };
        if let Some(why) = why.filter(|why| is_sound && why.contains(words.unwrap_or_default())) {
            let Some(Outcome::Failed(text)) = flawed.last() else { unreachable!("the case has failed") };
            let step = text.lines().find(|line| line.starts_with("failed step: ")).unwrap_or("its own assertion");
            println!("{title}: {flaw:?} caught at try {} ({took:.1?}) by {step}\n    {why}", flawed.len());
        } else {
            println!("{title}: {flaw:?} MISSED\n    without the flaw: {sound:?}\n    with it: {:?}", flawed.last());
            missed.push(Miss {
                case: *case,
                flaw,
                waiters: *waiters,
                is_final: matches!(sound, Outcome::Failed(_)) && !sound.is_delay() || is_sound && words.is_some(),
            });
        }
    }
    missed
}

/// Runs the checks side by side, and returns what they missed.
pub(crate) fn missed_by_all(checks: &[Check]) -> Vec<Miss> {
    let checks = Mutex::new(checks.iter());
    let next = || checks.lock().unwrap().next();
    let work = || std::iter::from_fn(next).flat_map(missed).collect::<Vec<_>>();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..AT_ONCE).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

/// Returns those of `flaws` that none of their cases detects in a backend without a queue.
pub(crate) fn escapes_without_queue(cases: &BTreeMap<&str, Case>, mut flaws: Vec<Flaw>) -> Vec<Flaw> {
    let cases_of = |flaw: Flaw| {
        let rows = CAUGHT_WITHOUT_QUEUE.iter().chain(CAUGHT).filter(move |(_, flaws)| flaws.contains(&flaw));
        rows.map(|(name, _)| *name)
    };
    // In each round, the bugs that are left get their next case. A busy machine can hide a bug, so each gets its cases
    // twice.
    for round in 0.. {
        let mut checks: BTreeMap<&str, Check> = BTreeMap::new();
        flaws.retain(|&flaw| {
            let Some(name) = cases_of(flaw).chain(cases_of(flaw)).nth(round) else { return true };
            let check = Check { case: cases[name], flaws: Vec::new(), waiters: Waiters::Poll };
            checks.entry(name).or_insert(check).flaws.push(flaw);
            false
        });
        if checks.is_empty() {
            break;
        }
        let checks: Vec<_> = checks.into_values().collect();
        flaws.extend(missed_by_all(&checks).into_iter().map(|miss| miss.flaw));
    }
    flaws
}
