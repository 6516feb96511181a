//! [`Deployment`]: the Sentinels that belong together.
//!
//! Addresses are reused, and many deployments call their service `mymaster`. So only a Sentinel's id tells whose it is.

use super::reports::Report;
use crate::topology::address::Address;
use std::collections::HashSet;

#[derive(Clone, Debug)]
pub(super) struct Deployment {
    /// The id of each Sentinel that was ever a member. Ids are random, and never reused.
    ids: HashSet<String>,
    /// The primaries that the members name now.
    primaries: Vec<Address>,
}

impl Deployment {
    /// The deployment of the Sentinel that has sent `first`.
    pub(super) fn around(first: &Report, all: &[&Report]) -> Self {
        let mut this = Self { ids: first.ids().cloned().collect(), primaries: vec![first.primary.clone()] };
        this.update(all);
        this
    }

    /// If the user may not ask for ids, all Sentinels count as members.
    pub(super) fn has(&self, report: &Report) -> bool {
        self.primaries.contains(&report.primary)
            || report.ids().any(|id| self.ids.contains(id))
            || (self.ids.is_empty() && report.ids().next().is_none())
    }

    /// Learns from those of the latest answers that come from members.
    pub(super) fn update(&mut self, all: &[&Report]) {
        let mut others = all.to_vec();
        let mut members: Vec<&Report> = Vec::new();
        while let Some(at) = others.iter().position(|report| self.has(report)) {
            let member = others.swap_remove(at);
            self.primaries.push(member.primary.clone());
            self.ids.extend(member.ids().cloned());
            members.push(member);
        }
        if !members.is_empty() {
            self.primaries = members.iter().map(|member| member.primary.clone()).collect();
        }
    }
}
