//! Joins the ledgers of the two stores of a move (rule M6).

use super::{Ledger, Run};
use crate::RunState;
use crate::job_formats::archive::Page;
use crate::job_formats::orders::Orders;
use std::cmp::Reverse;

impl Ledger {
    /// All that either ledger knows (rule M6).
    pub(crate) fn merge(mut self, other: Self) -> Self {
        let forgotten_until = self.common_limit(&other);
        self.erased.extend(other.erased);
        self.forgotten_until = (forgotten_until != self.last_forgotten()).then_some(forgotten_until);
        self.page = self.page.into_iter().chain(other.page).reduce(Page::merge);
        self.runs.extend(other.runs);
        self.runs.retain(|run| !self.erased.contains(&run.number));
        // A run's own end knows more than its successor does.
        let doubt =
            |run: &Run| (run.state == RunState::Running, run.state == RunState::NeverEnded, run.result().is_none());
        self.runs.sort_by_key(|run| (run.identity(), doubt(run), Reverse(run.number)));
        self.runs.dedup_by_key(|run| run.identity());
        self.runs.sort_by_key(|run| Reverse(run.number));
        self.orders = self.orders.into_iter().chain(other.orders).reduce(Orders::merge);
        self
    }

    /// The archives are joined too, and then have one limit. What one store has forgotten of its own, such as a trial,
    /// must not hide the other's ids. So the lowest limit of a history that goes on applies.
    fn common_limit(&self, other: &Self) -> u64 {
        let own = self.forgotten_until();
        let others = other.forgotten_until();
        match (self.goes_on_beside(other), other.goes_on_beside(self)) {
            (true, true) => own.min(others),
            (true, false) => own,
            (false, true) => others,
            (false, false) => own.max(others),
        }
    }

    /// Whether this ledger has runs, and the other store has forgotten none of them.
    fn goes_on_beside(&self, other: &Self) -> bool {
        !self.is_empty() && !self.runs.iter().any(|run| other.erased.contains(&run.number))
    }
}
