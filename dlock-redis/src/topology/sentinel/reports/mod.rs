//! [`Reports`]: what each Sentinel has said last, and which primary follows from that.

mod explanations;

use super::deployment::Deployment;
use crate::topology::address::Address;
use dlock_core::__private::Risk;
use dlock_core::{Error, ErrorKind, Moment, Result};
use std::cmp::Reverse;
use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;

/// One answer of a Sentinel. A field is `None` if the user may not read it.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) id: Option<String>,
    /// The ids and addresses of the other Sentinels.
    pub(crate) peers: Option<Vec<(String, Address)>>,
    pub(crate) primary: Address,
    /// Each failover raises this number.
    pub(crate) epoch: Option<u64>,
    /// Whether this Sentinel is promoting a replica, but does not name it yet.
    pub(crate) is_failing_over: bool,
    /// How long ago the primary last answered this Sentinel. Zero if the user may not read it.
    pub(crate) silence: Duration,
    /// How many replicas this Sentinel knows, including those that are down.
    pub(crate) replicas: Option<u16>,
    /// The replicas that it reports as down. Empty if the client has not asked.
    pub(crate) down_replicas: Vec<Address>,
    /// The other Sentinels that it reports as down.
    pub(crate) down_peers: Vec<Address>,
}

impl Report {
    fn peers(&self) -> impl Iterator<Item = &(String, Address)> {
        self.peers.iter().flatten()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &String> {
        self.id.iter().chain(self.peers().map(|(id, _)| id))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Reports {
    /// The Sentinels of the URL, and then those that the members of the client's deployment list.
    sentinels: Vec<Sentinel>,
    /// How many Sentinels the URL has.
    named: usize,
    own: Option<Deployment>,
    /// Whether the client has used a primary. From then on, it stays with that deployment.
    is_bound: bool,
    primary: Option<Address>,
}

#[derive(Clone, Debug)]
struct Sentinel {
    address: Address,
    /// The other addresses that its host name stands for.
    aliases: Vec<Address>,
    /// The index of the URL's Sentinel whose login it gets.
    login: usize,
    /// The last answer, and when it was asked for. `None` after a failure.
    answer: Option<(Report, Moment)>,
    /// The last answer of a member. It still counts while the Sentinel is silent, or a client that loses the majority
    /// would go back to a former primary.
    vote: Option<Report>,
    /// Why the last request failed.
    failure: Option<Error>,
    is_stranger: bool,
}

impl Sentinel {
    fn new(login: usize, address: Address) -> Self {
        Self { address, aliases: Vec::new(), login, answer: None, vote: None, failure: None, is_stranger: false }
    }

    fn report(&self) -> Option<&Report> {
        self.answer.as_ref().map(|(report, _)| report)
    }

    fn current(&self) -> Option<&Report> {
        self.report().filter(|_| !self.is_stranger)
    }

    fn is_pending(&self) -> bool {
        self.answer.is_none() && self.failure.is_none()
    }

    fn is_at(&self, address: &Address) -> bool {
        self.address == *address || self.aliases.contains(address)
    }
}

impl Reports {
    pub(super) fn new(addresses: impl Iterator<Item = Address>) -> Self {
        let mut sentinels: Vec<Sentinel> = Vec::new();
        for (login, address) in addresses.enumerate() {
            if !sentinels.iter().any(|one| one.is_at(&address)) {
                sentinels.push(Sentinel::new(login, address));
            }
        }
        Self { named: sentinels.len(), sentinels, own: None, is_bound: false, primary: None }
    }

    fn at(&mut self, address: &Address) -> Option<&mut Sentinel> {
        self.sentinels.iter_mut().find(|one| one.address == *address)
    }

    pub(super) fn resolved(&mut self, address: &Address, aliases: Vec<Address>) {
        if let Some(one) = self.at(address) {
            one.aliases = aliases;
        }
    }

    pub(super) fn answered(&mut self, address: &Address, asked: Moment, report: Report) {
        if let Some(one) = self.at(address) {
            one.answer = Some((report, asked));
            one.failure = None;
        }
        self.decide();
    }

    pub(super) fn failed(&mut self, address: &Address, error: Error) {
        if let Some(one) = self.at(address) {
            one.answer = None;
            one.failure = Some(error);
        }
    }

    /// Call this before the client uses the primary.
    pub(super) fn bind(&mut self) {
        if !self.is_bound && self.primary.is_some() {
            self.is_bound = true;
            self.sentinels.iter().filter(|one| one.is_stranger).for_each(warn_of_stranger);
            if let Some(silent) = self.unconfirmed_by() {
                tracing::warn!(
                    silent,
                    "the Sentinels that answer don't know the URL's silent ones, and may be of another \
                     deployment; check the URL's hosts"
                );
            }
        }
    }

    /// The URL's Sentinels that are silent and unknown to the members, if they are enough to dispute the choice of the
    /// deployment.
    fn unconfirmed_by(&self) -> Option<String> {
        self.listed_size()?;
        let unknown = self.silent_and_unknown();
        (2 * unknown.len() >= self.named).then(|| unknown.join(", "))
    }

    fn silent_and_unknown(&self) -> Vec<String> {
        let unknown = self.named().iter().filter(|one| one.answer.is_none() && !self.is_listed(one));
        unknown.map(|one| one.address.to_string()).collect()
    }

    /// Keeps a new client from a deployment that may only have taken over an address of the URL. If just half of the
    /// URL is unknown to a deployment that is large enough, one Sentinel of two may be down behind another address.
    pub(super) fn check_deployment(&self) -> Result<()> {
        let (false, Some(size), Some(silent)) = (self.is_bound, self.listed_size(), self.unconfirmed_by()) else {
            return Ok(());
        };
        if 2 * self.silent_and_unknown().len() == self.named && size >= self.named {
            return Ok(());
        }
        let message = format!(
            "the Sentinels that answer don't know the URL's silent ones ({silent}), so they may be of another \
             deployment; start those or remove them from the URL, or accept the risk with {}",
            Risk::Failover.setting()
        );
        Err(Error::new(ErrorKind::Unavailable, message))
    }

    fn named(&self) -> &[Sentinel] {
        &self.sentinels[..self.named]
    }

    fn is_listed(&self, one: &Sentinel) -> bool {
        self.current().flat_map(Report::peers).any(|(_, address)| one.is_at(address))
    }

    /// Call this if the primary can't be used. The Sentinels may have been replaced by new ones, whose epochs begin at
    /// zero.
    pub(super) fn forget_silent(&mut self) {
        self.sentinels.iter_mut().filter(|one| one.current().is_none()).for_each(|one| one.vote = None);
        if self.current().next().is_none()
            && let Some((successor, count)) = self.most_named()
            && 2 * count > self.named
        {
            tracing::warn!("all Sentinels and the primary were replaced, so the locks are now in another Redis");
            self.own = Some(successor);
        }
        self.decide();
    }

    /// The deployment with most of the URL's Sentinels, and their number. `None` if there is a tie.
    fn most_named(&self) -> Option<(Deployment, usize)> {
        let all: Vec<_> = self.sentinels.iter().filter_map(Sentinel::report).collect();
        let named = || self.named().iter().filter_map(Sentinel::report);
        let counted = |first| {
            let deployment = Deployment::around(first, &all);
            let count = named().filter(|report| deployment.has(report)).count();
            (deployment, count)
        };
        let (best, most) = named().map(counted).max_by_key(|(_, count)| *count)?;
        named().all(|report| best.has(report) || counted(report).1 < most).then_some((best, most))
    }

    /// Among the members, the newest epoch wins, and then the most votes. A tie keeps the present primary.
    fn decide(&mut self) {
        self.tell_members_from_strangers();
        self.discover();
        let votes = || self.sentinels.iter().filter_map(|one| one.vote.as_ref());
        let has_epochs = votes().all(|vote| vote.epoch.is_some());
        let best = votes().max_by_key(|vote| {
            let count = votes().filter(|other| other.primary == vote.primary).count();
            (vote.epoch.filter(|_| has_epochs), count, self.primary.as_ref() == Some(&vote.primary))
        });
        self.primary = best.map(|vote| vote.primary.clone()).or(self.primary.clone().filter(|_| self.is_bound));
    }

    fn tell_members_from_strangers(&mut self) {
        if !self.is_bound {
            self.own = self.most_named().map(|(deployment, _)| deployment);
            self.sentinels.iter_mut().for_each(|one| one.vote = None);
        } else if let Some(own) = &mut self.own {
            own.update(&self.sentinels.iter().filter_map(Sentinel::report).collect::<Vec<_>>());
        }
        for one in &mut self.sentinels {
            let Some(report) = one.report() else { continue };
            let is_member = self.own.as_ref().is_some_and(|own| own.has(report));
            if is_member {
                one.vote = Some(report.clone());
            } else if self.is_bound && !one.is_stranger {
                warn_of_stranger(one);
            }
            one.is_stranger = !is_member;
        }
    }

    /// Adds the Sentinels that the URL leaves out, and drops those that no member lists any more.
    fn discover(&mut self) {
        let Some(size) = self.listed_size() else { return };
        let listed: Vec<_> = (self.sentinels.iter())
            .flat_map(|one| one.current().into_iter().flat_map(Report::peers).map(|peer| (one.login, peer.clone())))
            .collect();
        let discovered = self.sentinels.split_off(self.named);
        // A URL that is long enough names the same Sentinels, perhaps by other addresses.
        let is_complete = size <= self.sentinels.iter().filter(|one| !one.is_stranger).count();
        let is_listed = |one: &Sentinel| listed.iter().any(|(_, (_, address))| one.address == *address);
        self.sentinels.extend(discovered.into_iter().filter(is_listed));
        for (login, (id, address)) in listed.into_iter().filter(|_| !is_complete) {
            let is_known = |one: &Sentinel| {
                one.is_at(&address) || one.current().is_some_and(|report| report.id.as_ref() == Some(&id))
            };
            if !self.sentinels.iter().any(is_known) {
                self.sentinels.push(Sentinel::new(login, address));
            }
        }
    }

    /// How many Sentinels the deployment has, according to its members.
    fn listed_size(&self) -> Option<usize> {
        self.current().filter_map(|report| Some(1 + report.peers.as_ref()?.len())).max()
    }

    pub(super) fn primary(&self) -> Option<&Address> {
        self.primary.as_ref()
    }

    /// The Sentinels to ask, each with the index of the URL's Sentinel whose login it gets.
    pub(super) fn addresses(&self) -> impl Iterator<Item = (usize, &Address)> {
        self.sentinels.iter().map(|one| (one.login, &one.address))
    }

    fn current(&self) -> impl Iterator<Item = &Report> {
        self.sentinels.iter().filter_map(Sentinel::current)
    }

    /// Whether so many Sentinels name the chosen primary that the client need not wait for the others.
    pub(super) fn has_enough_answers(&self) -> bool {
        let mut ids = HashSet::new();
        let agreeing = self.current().filter(|report| Some(&report.primary) == self.primary());
        let votes = agreeing.filter(|report| report.id.as_ref().is_none_or(|id| ids.insert(id))).count();
        let Some(size) = self.listed_size() else { return 2 * votes > self.sentinels.len() };
        let members = self.named().iter().filter(|one| one.current().is_some()).count();
        let is_doubtful = |one: &&Sentinel| one.is_stranger || (one.is_pending() && !self.is_listed(one));
        let doubtful = self.named().iter().filter(is_doubtful).count();
        // A failover needs more than half of the Sentinels, so one of any half has taken part.
        2 * votes >= size.max(self.named) && (self.is_bound || members > doubtful)
    }

    /// How many replicas the Sentinels could promote. If the user may not read that, there may be one.
    pub(super) fn replicas(&self) -> u16 {
        let votes = self.sentinels.iter().filter_map(|one| one.vote.as_ref());
        votes.map(|report| report.replicas.unwrap_or(1)).max().unwrap_or(0)
    }

    /// How many of those are down, according to the Sentinel that hears the most.
    pub(super) fn down_replicas(&self) -> u16 {
        let votes = self.sentinels.iter().filter_map(|one| one.vote.as_ref());
        let down = |report: &Report| u16::try_from(report.down_replicas.len()).unwrap_or(0);
        let living = votes.map(|report| report.replicas.unwrap_or(1).saturating_sub(down(report))).max();
        self.replicas() - living.unwrap_or(0)
    }

    /// Whether a member reports the Sentinel at this address as down.
    pub(super) fn is_down(&self, address: &Address) -> bool {
        self.current().any(|report| report.down_peers.contains(address))
    }

    /// The latest time since which half of the Sentinels have heard this primary. `None` during a failover, because a
    /// planned one replaces a primary that they all hear.
    pub(super) fn heard(&self, primary: &Address) -> Option<Moment> {
        if self.is_failing_over() {
            return None;
        }
        let answers = self.sentinels.iter().filter(|one| !one.is_stranger).filter_map(|one| one.answer.as_ref());
        let mut ids = HashSet::new();
        let mut heard: Vec<_> = answers
            .filter(|(report, _)| report.primary == *primary && report.id.as_ref().is_none_or(|id| ids.insert(id)))
            .map(|(report, asked)| *asked - report.silence)
            .collect();
        heard.sort_by_key(|moment| Reverse(*moment));
        let size = self.listed_size().unwrap_or(self.named);
        heard.get(size.saturating_sub(1) / 2).copied()
    }

    pub(super) fn has_any_answer(&self) -> bool {
        self.sentinels.iter().any(|one| one.answer.is_some())
    }

    /// Whether a Sentinel has neither answered nor failed so far.
    pub(super) fn is_any_pending(&self) -> bool {
        self.sentinels.iter().any(Sentinel::is_pending)
    }

    pub(super) fn is_newer_than(&self, moment: Moment) -> bool {
        self.has_no_answer_from(Moment::MIN..moment)
    }

    /// Whether each Sentinel has answered a later request, or has been silent since before this time.
    pub(super) fn has_no_answer_from(&self, time: Range<Moment>) -> bool {
        self.sentinels.iter().filter_map(|one| one.answer.as_ref()).all(|(_, asked)| !time.contains(asked))
    }

    pub(super) fn is_failing_over(&self) -> bool {
        self.current().any(|report| report.is_failing_over)
    }
}

fn warn_of_stranger(Sentinel { address, .. }: &Sentinel) {
    tracing::warn!(
        %address,
        "a Sentinel belongs to another deployment, so the client ignores it; check the URL's hosts"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{from_redis, no_answer};

    fn address(port: u16) -> Address {
        Address::Tcp { host: "host".to_owned(), port }
    }

    fn anonymous(primary: u16, epoch: Option<u64>) -> Report {
        Report {
            id: None,
            peers: None,
            primary: address(primary),
            epoch,
            is_failing_over: false,
            silence: Duration::ZERO,
            replicas: None,
            down_replicas: Vec::new(),
            down_peers: Vec::new(),
        }
    }

    /// Each answer has the port of the primary, and the epoch.
    fn after(answers: [(u16, Option<u64>); 3]) -> Reports {
        let mut reports = Reports::new((1..=3).map(address));
        for (port, (primary, epoch)) in (1..).zip(answers) {
            reports.answered(&address(port), Moment::MIN, anonymous(primary, epoch));
        }
        reports.bind();
        reports
    }

    /// The Sentinel at `port` answers. Its deployment has this name, and Sentinels at these ports.
    fn hear(reports: &mut Reports, port: u16, (name, ports): (&str, &[u16]), primary: u16, epoch: u64) {
        let peers = ports.iter().filter(|peer| **peer != port).map(|peer| (format!("{name}{peer}"), address(*peer)));
        let report = Report {
            id: Some(format!("{name}{port}")),
            peers: Some(peers.collect()),
            ..anonymous(primary, Some(epoch))
        };
        reports.answered(&address(port), Moment::MIN, report);
    }

    const OWN: (&str, &[u16]) = ("own", &[1, 2, 3]);

    #[test]
    fn the_newest_epoch_wins_and_without_epochs_the_majority() {
        assert_eq!(after([(7, Some(0)), (8, Some(1)), (7, Some(0))]).primary(), Some(&address(8)));
        assert_eq!(after([(7, None), (8, None), (8, None)]).primary(), Some(&address(8)));
        assert_eq!(after([(7, Some(0)), (8, None), (8, None)]).primary(), Some(&address(8)));
    }

    #[test]
    fn silent_sentinels_count_until_their_primary_fails() {
        let mut reports = after([(7, Some(0)), (8, Some(1)), (8, Some(1))]);
        (2..=3).for_each(|port| reports.failed(&address(port), from_redis(no_answer())));
        reports.answered(&address(1), Moment::MIN, anonymous(7, Some(0)));
        assert_eq!(reports.primary(), Some(&address(8)));
        reports.forget_silent();
        assert_eq!(reports.primary(), Some(&address(7)));
    }

    #[test]
    fn stranger_that_answers_first_is_outvoted_and_a_tie_is_refused() {
        let mut reports = Reports::new((1..=3).map(address));
        hear(&mut reports, 3, ("other", &[3]), 9, 5);
        assert!(!reports.has_enough_answers());
        hear(&mut reports, 1, OWN, 7, 0);
        assert!(reports.primary().is_none() && reports.failure().message().contains("different deployments"));
        hear(&mut reports, 2, OWN, 7, 0);
        assert!(reports.has_enough_answers() && reports.primary() == Some(&address(7)));
    }

    #[test]
    fn client_leaves_its_deployment_only_if_that_is_gone_and_most_of_the_url_is_new() {
        let new = ("new", &[1, 2, 3][..]);
        let mut reports = Reports::new((1..=3).map(address));
        (1..=3).for_each(|port| hear(&mut reports, port, OWN, 7, 0));
        reports.bind();
        (1..=2).for_each(|port| reports.failed(&address(port), from_redis(no_answer())));
        hear(&mut reports, 3, new, 9, 5);
        reports.forget_silent();
        assert_eq!(reports.primary(), Some(&address(7)));
        hear(&mut reports, 2, new, 9, 5);
        assert_eq!(reports.primary(), Some(&address(7)), "the primary has not failed again");
        reports.forget_silent();
        assert_eq!(reports.primary(), Some(&address(9)));
    }

    #[test]
    fn silent_sentinel_that_no_member_knows_is_reported() {
        for (ports, expected) in [(&[1, 2][..], None), (&[2], Some("host:1".to_owned()))] {
            let mut reports = Reports::new((1..=2).map(address));
            reports.failed(&address(1), from_redis(no_answer()));
            hear(&mut reports, 2, ("any", ports), 7, 0);
            assert_eq!(reports.unconfirmed_by(), expected);
        }
    }

    #[test]
    fn discovery_follows_the_members() {
        let ports = |reports: &Reports| reports.addresses().map(|(_, address)| address.clone()).collect::<Vec<_>>();
        let mut reports = Reports::new([address(1)].into_iter());
        hear(&mut reports, 1, OWN, 7, 0);
        assert_eq!(ports(&reports), [1, 2, 3].map(address));
        hear(&mut reports, 1, ("own", &[1, 2, 4]), 7, 0);
        assert_eq!(ports(&reports), [1, 2, 4].map(address));
    }

    #[test]
    fn one_answer_of_two_is_enough_only_if_the_deployment_has_no_more_sentinels() {
        for (ports, is_enough) in [(&[1, 2][..], true), (&[1, 2, 3], false), (&[2], false)] {
            let mut reports = Reports::new((1..=2).map(address));
            hear(&mut reports, 2, ("own", ports), 7, 0);
            assert_eq!(reports.has_enough_answers(), is_enough, "{ports:?}");
        }
    }
}
