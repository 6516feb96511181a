//! [`Model`]: judges what the programs have seen. It knows nothing of the stores.

use super::call::Call;
use super::events;
use super::jobs::Success;
use super::loose_work::LooseWork;
use super::progress::{Interest, Wait};
use super::tickets::{Issued, Step};
use super::world::{Process, Url};
use crate::api::guard::without_loan;
use crate::{Clock, FencingToken, Held, HolderId, Lock, LostCause, Mode, Moment};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Range;
use std::time::Duration;

pub(super) use super::rules::Rule;

#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) steps: Vec<String>,
    pub(super) violations: Vec<(Rule, String)>,
    /// How often the run has met the situation of each rule.
    pub(super) met: BTreeMap<Rule, u64>,
}

/// One guard that a program has received.
pub(super) struct Hold {
    /// The number of the call, which is also the end of its label.
    pub(super) call: usize,
    pub(super) process: Process,
    pub(super) mode: Mode,
    pub(super) held: Held,
    pub(super) since: Moment,
    /// From the last extension of the lease to the end of its validity.
    pub(super) lease: Range<Moment>,
    pub(super) margin: Duration,
    pub(super) has_max_hold: bool,
    /// Whether the call was paused or not polled. Its lease may then have arrived with little time left.
    pub(super) was_delayed: bool,
    /// When the operator has removed the lease from the stores.
    pub(super) broken_at: Option<Moment>,
    /// Whether both stores of a move must have the lease.
    pub(super) is_in_both: bool,
}

/// A lock that must stay taken for its `at_least`, although its guard has ended.
pub(super) struct Promise {
    pub(super) call: usize,
    pub(super) process: usize,
    pub(super) held: Held,
    pub(super) until: Moment,
    /// Whether the program has been told that the promise does not hold, or has ended it.
    pub(super) is_void: bool,
    /// A client may learn only later that parking has failed, so the end of the run decides on these.
    pub(super) doubts: Vec<(Rule, String)>,
}

/// How far the wall clocks and the store's clock can step in a run.
const CLOCK_STEPS: Duration = Duration::from_millis(250);

pub(super) struct Model {
    clock: Clock,
    began: Moment,
    history: History,
    pub(super) holds: Vec<Hold>,
    pub(super) loose_work: Vec<LooseWork>,
    pub(super) tickets: Vec<Issued>,
    pub(super) steps: Vec<Step>,
    /// The calls that want a lock now, by their number.
    pub(super) waits: BTreeMap<usize, Wait>,
    pub(super) interests: Vec<Interest>,
    /// The process of each call.
    pub(super) callers: BTreeMap<usize, usize>,
    pub(super) promises: Vec<Promise>,
    pub(super) successes: Vec<Success>,
    /// How many runs of each spawned job have begun for each period.
    pub(super) attempts: BTreeMap<(String, u64), u32>,
    /// The largest token of each key, and the largest exclusive one.
    tokens: BTreeMap<String, [FencingToken; 2]>,
    /// The holders that the operator has tried to break.
    pub(super) broken: BTreeSet<HolderId>,
    /// The processes that have crashed.
    pub(super) dead: BTreeSet<usize>,
    warnings: Vec<String>,
}

impl Model {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            began: clock.now(),
            clock,
            history: History::default(),
            holds: Vec::new(),
            loose_work: Vec::new(),
            tickets: Vec::new(),
            steps: Vec::new(),
            waits: BTreeMap::new(),
            interests: Vec::new(),
            callers: BTreeMap::new(),
            promises: Vec::new(),
            successes: Vec::new(),
            attempts: BTreeMap::new(),
            tokens: BTreeMap::new(),
            broken: BTreeSet::new(),
            dead: BTreeSet::new(),
            warnings: Vec::new(),
        }
    }

    pub(super) fn now(&self) -> Moment {
        self.clock.now()
    }

    pub(super) fn note(&mut self, step: impl Display) {
        self.read_warnings();
        self.history.steps.push(format!("{:9.4} {step}", self.clock.now().since(self.began).as_secs_f64()));
    }

    fn read_warnings(&mut self) {
        for warning in events::warnings() {
            self.history.steps.push(format!("          {warning}"));
            self.warnings.push(warning + " ");
        }
    }

    /// The run is in the situation in which it could break this rule.
    pub(super) fn meet(&mut self, rule: Rule) {
        *self.history.met.entry(rule).or_default() += 1;
    }

    pub(super) fn meet_if(&mut self, rule: Rule, is_met: bool) {
        if is_met {
            self.meet(rule);
        }
    }

    /// Keeps only the first violation of each rule, because the audit finds a wrong state at each moment.
    pub(super) fn violation(&mut self, rule: Rule, what: impl Display) {
        if self.history.violations.iter().any(|(known, _)| *known == rule) {
            return;
        }
        self.note(format_args!("VIOLATION of {rule:?}: {what}"));
        self.history.violations.push((rule, what.to_string()));
    }

    /// Whether the store must still have this lease. Unlike `is_valid`, this does not tell the library that its caller
    /// has seen a loss.
    pub(super) fn is_intact(&self, process: usize, held: &Held) -> bool {
        self.clock.now() < held.valid_until() && !self.dead.contains(&process) && !self.broken.contains(&held.holder())
    }

    /// A call has just returned `held`, which it has requested with the settings of `lock`.
    pub(super) fn acquired(&mut self, call: &Call, lock: &Lock, held: &Held) {
        let Call { number, process, .. } = call;
        let key = held.key();
        let mode = lock.0.mode.unwrap();
        let now = self.clock.now();
        self.note(format_args!("call {number} holds {key} as {mode}: {} with token {}", held.holder(), held.token()));
        self.check_new_guard(call, held);
        if !self.is_intact(process.id, held) {
            return;
        }
        if lock.0.max_hold.is_some_and(|limit| held.valid_until() > now + limit) {
            self.violation(Rule::HoldEndsAtItsLimit, format_args!("call {number}"));
        }
        let others =
            self.holds.iter().filter(|hold| hold.held.key() == key && self.is_intact(hold.process.id, &hold.held));
        let others: Vec<_> = others.map(|hold| (hold.call, hold.mode)).collect();
        let room = others.iter().map(|(_, other)| other.permits()).fold(mode.permits(), usize::min);
        self.meet_if(Rule::SmallestLimitCounts, others.iter().any(|(_, other)| other.permits() != mode.permits()));
        if others.len() >= room {
            self.violation(Rule::SmallestLimitCounts, format_args!("call {number} holds {key} with {others:?}"));
        }
        if others.iter().any(|(_, other)| !mode.is_compatible_with(*other)) {
            self.violation(Rule::OneHolder, format_args!("call {number} holds {key} together with {others:?}"));
        }
        if self.steps.iter().any(|step| step.held.key() == key && self.is_running(step)) {
            self.violation(Rule::OneHolder, format_args!("call {number} holds {key} during a step under a ticket"));
        }
        self.check_loose_work(*number, key, mode);
        self.check_token(*number, mode, held);
        for promise in &mut self.promises {
            if promise.held.key() == key && !promise.is_void && now + CLOCK_STEPS < promise.until {
                let what = format!("call {number} got {key} {:?} early", promise.until.since(now));
                promise.doubts.push((Rule::JobStaysForItsTime, what));
            }
        }
        self.promises.extend(lock.0.at_least.map(|least| Promise {
            call: *number,
            process: process.id,
            held: without_loan(held.clone()),
            until: now + least,
            is_void: false,
            doubts: Vec::new(),
        }));
        self.holds.push(Hold {
            call: *number,
            process: process.clone(),
            mode,
            held: without_loan(held.clone()),
            since: now,
            lease: now..held.valid_until(),
            margin: lock.0.margin,
            has_max_hold: lock.0.max_hold.is_some(),
            was_delayed: !call.has_run_since(call.began),
            broken_at: None,
            is_in_both: process.url == Url::Both,
        });
    }

    pub(super) fn check_new_guard(&mut self, call: &Call, held: &Held) {
        self.meet_if(Rule::NewGuardIsValid, !call.has_run_since(call.began));
        if self.clock.now() >= held.valid_until() {
            self.violation(Rule::NewGuardIsValid, format_args!("call {} got {held:?}", call.number));
        }
    }

    /// Holders that share a lock may receive their guards in any order.
    fn check_token(&mut self, call: usize, mode: Mode, held: &Held) {
        let token = held.token();
        let [largest, exclusive] = self.tokens.entry(held.key().to_string()).or_insert([FencingToken(0); 2]);
        let earlier =
            if mode == Mode::Exclusive { std::mem::replace(exclusive, token).max(*largest) } else { *exclusive };
        *largest = token.max(*largest);
        self.meet_if(Rule::TokensGrow, earlier.0 > 0);
        if token <= earlier {
            self.violation(Rule::TokensGrow, format_args!("call {call} has token {token} after {earlier}"));
        }
    }

    /// The program has been told that the lock of this call does not stay for its `at_least`.
    pub(super) fn told(&mut self, which: impl Fn(&Promise) -> bool) {
        for promise in self.promises.iter_mut().filter(|promise| which(promise)) {
            promise.is_void = true;
            promise.doubts.clear();
        }
    }

    pub(super) fn was_warned(&mut self, held: &Held, words: &str) -> bool {
        self.read_warnings();
        let token = format!(" token={} ", held.token());
        self.warnings.iter().any(|line| line.contains(&token) && line.contains(words))
    }

    pub(super) fn finish(&mut self, op_timeout: Duration) -> History {
        self.judge_jobs(op_timeout);
        for promise in std::mem::take(&mut self.promises) {
            let Promise { call, process, held, doubts, .. } = promise;
            let is_warned = self.was_warned(&held, "at_least");
            let has_failed =
                is_warned || self.dead.contains(&process) || held.lost_cause() != Some(LostCause::Released);
            if !(self.broken.contains(&held.holder()) || has_failed) {
                doubts
                    .into_iter()
                    .for_each(|(rule, what)| self.violation(rule, format_args!("of call {call}: {what}")));
            }
        }
        self.holds.clear();
        self.steps.clear();
        self.waits.clear();
        self.interests.clear();
        self.read_warnings();
        std::mem::take(&mut self.history)
    }
}
