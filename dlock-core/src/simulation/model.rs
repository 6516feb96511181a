//! [`Model`]: judges what the programs have seen. It knows nothing of the stores.

use super::jobs::Success;
use super::warnings;
use crate::{Clock, FencingToken, Held, HolderId, LostCause, Mode, Moment, Ticket};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

/// What a run can get wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rule {
    OneHolder,
    TokensGrow,
    OneAdoption,
    CallerGetsOutput,
    BodyRunsOnce,
    OnlyDoneWorkIsSkipped,
    JobStaysForItsTime,
    JobEndsAtItsTime,
    TicketStaysForItsTime,
    ElectionOutlastsOutages,
    HolderIsShownAsItIs,
    NothingIsLeftBehind,
    WaitersAreServed,
    DeadlockIsReal,
    DeadlockIsFound,
    NoPanic,
}

#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) steps: Vec<String>,
    pub(super) violations: Vec<(Rule, String)>,
}

/// One guard that a program has received.
pub(super) struct Hold {
    /// The number of the call, which is also the end of its label.
    pub(super) call: usize,
    pub(super) process: usize,
    pub(super) mode: Mode,
    pub(super) held: Held,
    pub(super) since: Moment,
}

/// A lock that must stay taken although its guard has ended.
pub(super) struct Promise {
    pub(super) call: usize,
    pub(super) process: usize,
    pub(super) held: Held,
    pub(super) until: Moment,
    /// `None` for `at_least`.
    pub(super) ticket: Option<Ticket>,
    /// Whether the program has been told that the promise does not hold, or has ended it.
    pub(super) is_void: bool,
    pub(super) adoptions: usize,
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
    /// The steps under tickets, each with its process.
    pub(super) steps: Vec<(usize, Held)>,
    pub(super) promises: Vec<Promise>,
    pub(super) successes: Vec<Success>,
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
        let (history, holds, steps, promises, successes, tokens, broken, dead, warnings) = Default::default();
        Self { began: clock.now(), clock, history, holds, steps, promises, successes, tokens, broken, dead, warnings }
    }

    pub(super) fn note(&mut self, step: impl Display) {
        self.read_warnings();
        self.history.steps.push(format!("{:9.4} {step}", self.clock.now().since(self.began).as_secs_f64()));
    }

    fn read_warnings(&mut self) {
        for warning in warnings::take() {
            self.history.steps.push(format!("          warning:{warning}"));
            self.warnings.push(warning);
        }
    }

    pub(super) fn violation(&mut self, rule: Rule, what: impl Display) {
        self.note(format_args!("VIOLATION of {rule:?}: {what}"));
        self.history.violations.push((rule, what.to_string()));
    }

    /// Whether the store must still have this lease.
    pub(super) fn is_intact(&self, process: usize, held: &Held) -> bool {
        held.is_valid() && !self.dead.contains(&process) && !self.broken.contains(&held.holder())
    }

    pub(super) fn acquired(&mut self, call: usize, process: usize, mode: Mode, held: &Held) {
        let key = held.key();
        self.note(format_args!("call {call} holds {key} as {mode}: {} with token {}", held.holder(), held.token()));
        if !self.is_intact(process, held) {
            return;
        }
        self.holds.retain(|hold| hold.held.is_valid());
        let others =
            self.holds.iter().filter(|hold| hold.held.key() == key && self.is_intact(hold.process, &hold.held));
        let others: Vec<_> = others.map(|hold| (hold.call, hold.mode)).collect();
        let room = if let Mode::Permit { limit } = mode { limit.get() as usize } else { usize::MAX };
        if others.len() >= room || others.iter().any(|(_, other)| !mode.is_compatible_with(*other)) {
            self.violation(Rule::OneHolder, format_args!("call {call} holds {key} together with {others:?}"));
        }
        if self.steps.iter().any(|(process, step)| step.key() == key && self.is_intact(*process, step)) {
            self.violation(Rule::OneHolder, format_args!("call {call} holds {key} during a step under a ticket"));
        }
        self.check_token(call, mode, held);
        let now = self.clock.now();
        for promise in &mut self.promises {
            if promise.held.key() == key && !promise.is_void && now + CLOCK_STEPS < promise.until {
                let rule =
                    if promise.ticket.is_some() { Rule::TicketStaysForItsTime } else { Rule::JobStaysForItsTime };
                promise.doubts.push((rule, format!("call {call} got {key} {:?} early", promise.until.since(now))));
            }
        }
        self.holds.push(Hold { call, process, mode, held: held.clone(), since: now });
    }

    pub(super) fn borrowed(&mut self, call: usize, process: usize, step: &Held) {
        let key = step.key();
        self.note(format_args!("call {call} runs a step on {key} under {}", step.holder()));
        let is_held = self.holds.iter().any(|hold| hold.held.key() == key && self.is_intact(hold.process, &hold.held));
        if is_held && self.is_intact(process, step) {
            self.violation(Rule::OneHolder, format_args!("call {call} runs a step while another holds {key}"));
        }
        self.steps.push((process, step.clone()));
    }

    /// Holders that share a lock may receive their guards in any order.
    fn check_token(&mut self, call: usize, mode: Mode, held: &Held) {
        let token = held.token();
        let [largest, exclusive] = self.tokens.entry(held.key().to_string()).or_insert([FencingToken(0); 2]);
        let earlier =
            if mode == Mode::Exclusive { std::mem::replace(exclusive, token).max(*largest) } else { *exclusive };
        *largest = token.max(*largest);
        if token <= earlier {
            self.violation(Rule::TokensGrow, format_args!("call {call} has token {token} after {earlier}"));
        }
    }

    pub(super) fn promise(&mut self, call: usize, process: usize, held: Held, until: Moment, ticket: Option<Ticket>) {
        let promise = Promise { call, process, held, until, ticket, is_void: false, adoptions: 0, doubts: Vec::new() };
        self.promises.push(promise);
    }

    /// The program has been told that the lock of this call does not stay for its `at_least`.
    pub(super) fn told(&mut self, which: impl Fn(&Promise) -> bool) {
        for promise in self.promises.iter_mut().filter(|promise| promise.ticket.is_none() && which(promise)) {
            promise.is_void = true;
            promise.doubts.clear();
        }
    }

    pub(super) fn was_warned(&self, held: &Held, words: &str) -> bool {
        let token = format!(" token={} ", held.token());
        self.warnings.iter().any(|line| line.contains(&token) && line.contains(words))
    }

    pub(super) fn finish(&mut self) -> History {
        self.read_warnings();
        self.judge_jobs();
        for promise in std::mem::take(&mut self.promises) {
            let Promise { call, process, held, ticket, doubts, .. } = promise;
            let is_warned = self.was_warned(&held, "at_least");
            let has_failed =
                is_warned || self.dead.contains(&process) || held.lost_cause() != Some(LostCause::Released);
            if !(self.broken.contains(&held.holder()) || ticket.is_none() && has_failed) {
                doubts
                    .into_iter()
                    .for_each(|(rule, what)| self.violation(rule, format_args!("of call {call}: {what}")));
            }
        }
        self.holds.clear();
        self.steps.clear();
        std::mem::take(&mut self.history)
    }
}
