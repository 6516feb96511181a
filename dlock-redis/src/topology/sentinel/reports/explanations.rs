//! Explains the Sentinels' reports to an operator, in errors and in `dlock doctor`.

use super::{Reports, Sentinel};
use crate::error::most_telling;
use crate::topology::address::Address;
use dlock_core::{Diagnosis, Error, ErrorKind};
use std::collections::BTreeSet;

const STRANGERS: &str = "remove the Sentinels of other deployments from the URL";

impl Reports {
    /// Why the client has no primary.
    pub(crate) fn failure(&self) -> Error {
        let describe = |one: &Sentinel| Some(format!("{} names {}", one.address, one.report()?.primary));
        let answered: Vec<_> = self.named().iter().filter_map(describe).collect();
        if answered.is_empty() {
            return most_telling(self.sentinels.iter().filter_map(|one| one.failure.clone()).collect());
        }
        let message = format!("the Sentinels belong to different deployments ({}); {STRANGERS}", answered.join(", "));
        Error::new(ErrorKind::Unavailable, message)
    }

    fn list(&self, is_wanted: impl Fn(&&Sentinel) -> bool) -> Vec<String> {
        self.sentinels.iter().filter(is_wanted).map(|one| one.address.to_string()).collect()
    }

    /// Names the servers that are down. Sentinels never forget one, although it may have been replaced long ago.
    pub(crate) fn dead_entries(&self, service: &str) -> Option<String> {
        let replicas: BTreeSet<_> = self.current().flat_map(|report| &report.down_replicas).collect();
        let peers: BTreeSet<_> = self.current().flat_map(|report| &report.down_peers).collect();
        let named = |kind: &'static str| move |address: &Address| format!("{kind} {address}");
        let replicas = replicas.into_iter().map(named("replica"));
        let dead: Vec<_> = replicas.chain(peers.into_iter().map(named("Sentinel"))).collect();
        if dead.is_empty() {
            return None;
        }
        Some(format!(
            "the Sentinels still count servers that are down ({}); start them, or if they are gone for good, run \
             SENTINEL RESET {service} on one Sentinel after another, 30 s apart",
            dead.join(", ")
        ))
    }

    /// Adds the finding `sentinels`.
    pub(crate) fn judge(&self, service: &str, diagnosis: &mut Diagnosis) {
        let dead = self.dead_entries(service);
        let strangers = self.list(|one| one.is_stranger);
        let unsound = self.list(|one| one.current().is_none_or(|report| Some(&report.primary) != self.primary()));
        let count = self.sentinels.len();
        if !strangers.is_empty() {
            diagnosis.warn("sentinels", format!("another deployment answers at {}; {STRANGERS}", strangers.join(", ")));
        } else if !unsound.is_empty() {
            let message = format!(
                "no answer, or another primary, from {} ({} of {count}); a client that reaches only a minority can \
                 keep a former primary{}",
                unsound.join(", "),
                unsound.len(),
                dead.map(|dead| format!("; {dead}")).unwrap_or_default()
            );
            diagnosis.warn("sentinels", message);
        } else if let Some(dead) = dead {
            diagnosis.warn("sentinels", dead);
        } else if self.listed_size().is_none() {
            let message = format!(
                "this user may not list the Sentinels, so the client asks only the {count} in the URL; name all there"
            );
            diagnosis.unknown("sentinels", message);
        } else {
            diagnosis.ok("sentinels", format!("all Sentinels name the same primary ({count})"));
        }
    }
}
