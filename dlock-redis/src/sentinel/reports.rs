//! [`Reports`]: what each Sentinel has said last, and which primary follows from that.

use crate::address::Address;
use crate::error::most_telling;
use dlock_core::{Diagnosis, Error, Moment};

/// One answer of a Sentinel.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) primary: Address,
    /// Each failover raises this number. `None` if the user may not read it.
    pub(crate) epoch: Option<u64>,
    /// Whether this Sentinel is promoting a replica, but does not name it yet.
    pub(crate) is_failing_over: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Reports {
    /// The Sentinels of the URL, and then those that the informant has named.
    sentinels: Vec<Sentinel>,
    /// The first Sentinel that has listed the others.
    informant: Option<usize>,
    primary: Option<Address>,
}

#[derive(Clone, Debug)]
struct Sentinel {
    address: Address,
    /// The last answer, and when it was asked for. It still counts while the Sentinel is silent, or a client that loses the majority
    /// would go back to a former primary.
    report: Option<(Report, Moment)>,
    /// Why the last request failed.
    failure: Option<Error>,
}

impl Sentinel {
    fn new(address: Address) -> Self {
        Self { address, report: None, failure: None }
    }

    fn current(&self) -> Option<&(Report, Moment)> {
        self.report.as_ref().filter(|_| self.failure.is_none())
    }
}

impl Reports {
    pub(super) fn new(addresses: impl Iterator<Item = Address>) -> Self {
        Self { sentinels: addresses.map(Sentinel::new).collect(), informant: None, primary: None }
    }

    pub(super) fn answered(&mut self, at: usize, asked: Moment, report: Report, peers: Option<Vec<Address>>) {
        self.sentinels[at].report = Some((report, asked));
        self.sentinels[at].failure = None;
        if let Some(mut peers) = peers.filter(|_| self.informant.is_none()) {
            self.informant = Some(at);
            // A URL that is long enough names the same Sentinels, perhaps by other addresses.
            if peers.len() >= self.sentinels.len() {
                peers.retain(|peer| self.addresses().all(|known| known != peer));
                self.sentinels.extend(peers.into_iter().map(Sentinel::new));
            }
        }
        self.decide();
    }

    pub(super) fn failed(&mut self, at: usize, error: Error) {
        self.sentinels[at].failure = Some(error);
    }

    /// Call this if the primary can't be used. The Sentinels may have been replaced by new ones, whose epochs begin at zero.
    pub(super) fn forget_silent(&mut self) {
        self.sentinels.iter_mut().filter(|one| one.failure.is_some()).for_each(|one| one.report = None);
        self.decide();
    }

    /// The newest epoch wins, and then the most votes. A tie keeps the present primary.
    fn decide(&mut self) {
        let reports = || self.sentinels.iter().filter_map(|one| Some(&one.report.as_ref()?.0));
        let has_epochs = reports().all(|report| report.epoch.is_some());
        let best = reports().max_by_key(|report| {
            let votes = reports().filter(|other| other.primary == report.primary).count();
            (report.epoch.filter(|_| has_epochs), votes, self.primary.as_ref() == Some(&report.primary))
        });
        self.primary = best.map(|report| report.primary.clone()).or(self.primary.clone());
    }

    pub(super) fn primary(&self) -> Option<&Address> {
        self.primary.as_ref()
    }

    pub(super) fn informant(&self) -> Option<usize> {
        self.informant
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.sentinels.iter().map(|one| &one.address)
    }

    fn current(&self) -> impl Iterator<Item = &(Report, Moment)> {
        self.sentinels.iter().filter_map(Sentinel::current)
    }

    /// Whether most Sentinels name the chosen primary.
    pub(super) fn has_majority(&self) -> bool {
        2 * self.current().filter(|(report, _)| Some(&report.primary) == self.primary()).count() > self.sentinels.len()
    }

    /// Whether a Sentinel has neither answered nor failed so far.
    pub(super) fn is_any_pending(&self) -> bool {
        self.sentinels.iter().any(|one| one.report.is_none() && one.failure.is_none())
    }

    pub(super) fn is_newer_than(&self, moment: Moment) -> bool {
        self.current().all(|(_, asked)| *asked >= moment)
    }

    pub(super) fn is_failing_over(&self) -> bool {
        self.current().any(|(report, _)| report.is_failing_over)
    }

    pub(super) fn failure(&self) -> Error {
        most_telling(self.sentinels.iter().filter_map(|one| one.failure.clone()).collect())
    }

    /// Adds the finding `sentinels`.
    pub(crate) fn judge(&self, diagnosis: &mut Diagnosis) {
        let is_sound =
            |one: &&Sentinel| one.current().is_some_and(|(report, _)| Some(&report.primary) == self.primary());
        let unsound: Vec<_> =
            self.sentinels.iter().filter(|one| !is_sound(one)).map(|one| one.address.to_string()).collect();
        let count = self.sentinels.len();
        if !unsound.is_empty() {
            let message = format!(
                "no answer, or another primary, from {} ({} of {count}); a client that reaches only a minority can keep a former primary",
                unsound.join(", "),
                unsound.len()
            );
            diagnosis.warn("sentinels", message);
        } else if self.informant.is_none() {
            let message = format!(
                "this user may not list the Sentinels, so the client asks only the {count} in the URL; name all there"
            );
            diagnosis.unknown("sentinels", message);
        } else {
            diagnosis.ok("sentinels", format!("all Sentinels name the same primary ({count})"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{from_redis, no_answer};

    fn address(port: u16) -> Address {
        Address::Tcp { host: "host".to_owned(), port }
    }

    /// Each answer has the port of the primary, and the epoch.
    fn after(answers: [(u16, Option<u64>); 3]) -> Reports {
        let mut reports = Reports::new((1..=3).map(address));
        for (at, (port, epoch)) in answers.into_iter().enumerate() {
            reports.answered(at, Moment::MIN, Report { primary: address(port), epoch, is_failing_over: false }, None);
        }
        reports
    }

    #[test]
    fn the_newest_epoch_wins_and_without_epochs_the_majority() {
        assert_eq!(after([(7, Some(0)), (8, Some(1)), (7, Some(0))]).primary(), Some(&address(8)));
        assert_eq!(after([(7, None), (8, None), (8, None)]).primary(), Some(&address(8)));
        assert_eq!(after([(7, Some(0)), (8, None), (8, None)]).primary(), Some(&address(8)));
    }

    #[test]
    fn silent_sentinels_count_until_their_primary_fails() {
        let mut reports = after([(7, Some(0)), (8, Some(1)), (8, Some(1))]);
        (1..=2).for_each(|at| reports.failed(at, from_redis(no_answer())));
        reports.answered(0, Moment::MIN, Report { primary: address(7), epoch: Some(0), is_failing_over: false }, None);
        assert_eq!(reports.primary(), Some(&address(8)));
        reports.forget_silent();
        assert_eq!(reports.primary(), Some(&address(7)));
    }
}
