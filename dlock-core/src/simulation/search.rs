//! [`Search`]: tries many seeds, and sums up what their runs have met and broken.

use super::model::History;
use super::rules::{Rule, SITUATIONS};
use super::seeds::CurrentSeed;
use super::world;
use crate::locked;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A search that has not met each situation goes on for this many seeds, whatever its limits. So neither a slow machine
/// nor the luck of a few seeds fails it.
const SEEDS_FOR_RARE_SITUATIONS: u64 = 1_000;

/// It goes on in steps of this many seeds, so that the speed of its threads does not decide which seeds it tries.
const FURTHER_SEEDS: u64 = 50;

pub(super) struct Search {
    pub(super) seeds: Range<u64>,
    pub(super) time: Duration,
    pub(super) threads: u64,
}

#[derive(Default)]
pub(super) struct Findings {
    tried: u64,
    /// How often each rule's situation has occurred, and in how many runs.
    met: BTreeMap<Rule, [u64; 2]>,
    broken: BTreeMap<Rule, Vec<u64>>,
}

impl Search {
    pub(super) fn run(&self) -> Findings {
        let began = Instant::now();
        let mut findings = self.go_on(Findings::default(), |seed| seed < self.seeds.end && began.elapsed() < self.time);
        while findings.tried < SEEDS_FOR_RARE_SITUATIONS && findings.broken.is_empty() && !findings.unmet().is_empty() {
            let end = self.seeds.start + findings.tried + FURTHER_SEEDS;
            findings = self.go_on(findings, |seed| seed < end);
        }
        findings.print(began.elapsed());
        findings
    }

    /// Tries the next seeds, up to the first one that is not wanted.
    fn go_on(&self, findings: Findings, is_wanted: impl Fn(u64) -> bool + Sync) -> Findings {
        let findings = Mutex::new(findings);
        let next_seed = || {
            let mut findings = locked(&findings);
            let seed = self.seeds.start + findings.tried;
            if !is_wanted(seed) {
                return None;
            }
            findings.tried += 1;
            Some(seed)
        };
        let search = || {
            while let Some(seed) = next_seed() {
                let _current = CurrentSeed(seed);
                let history = world::run(seed);
                locked(&findings).add(seed, history);
            }
        };
        std::thread::scope(|scope| (0..self.threads).for_each(|_| drop(scope.spawn(search))));
        findings.into_inner().unwrap()
    }
}

impl Findings {
    fn add(&mut self, seed: u64, history: History) {
        for (rule, count) in history.met {
            let [times, runs] = self.met.entry(rule).or_default();
            *times += count;
            *runs += 1;
        }
        for (rule, _) in history.violations {
            let seeds = self.broken.entry(rule).or_default();
            seeds.insert(seeds.partition_point(|other| *other < seed), seed);
        }
    }

    /// The rules whose situation no run has met.
    pub(super) fn unmet(&self) -> Vec<Rule> {
        SITUATIONS.iter().map(|(rule, _)| *rule).filter(|rule| !self.met.contains_key(rule)).collect()
    }

    pub(super) fn first_failure(&self) -> Option<u64> {
        self.broken.values().map(|seeds| seeds[0]).min()
    }

    fn print(&self, time: Duration) {
        println!("{:>8} {:>6}  {:<27} situation", "times", "runs", "rule");
        for (rule, situation) in SITUATIONS {
            let [times, runs] = self.met.get(rule).copied().unwrap_or_default();
            println!("{times:8} {runs:6}  {:<27} {situation}", format!("{rule:?}"));
        }
        println!("tried {} seeds in {time:.1?}", self.tried);
        for (rule, seeds) in &self.broken {
            println!("{rule:?} is broken by {} seeds, such as {:?}", seeds.len(), &seeds[..seeds.len().min(8)]);
        }
    }
}
