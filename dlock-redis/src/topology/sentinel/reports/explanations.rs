//! Explains the Sentinels' reports to an operator, in errors and in `dlock doctor`.

use super::{Reports, Sentinel};
use crate::error::most_telling;
use dlock_core::{Diagnosis, Error, ErrorKind};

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

    /// Adds the finding `sentinels`.
    pub(crate) fn judge(&self, diagnosis: &mut Diagnosis) {
        let strangers = self.list(|one| one.is_stranger);
        let unsound = self.list(|one| one.current().is_none_or(|report| Some(&report.primary) != self.primary()));
        let count = self.sentinels.len();
        if !strangers.is_empty() {
            diagnosis.warn("sentinels", format!("another deployment answers at {}; {STRANGERS}", strangers.join(", ")));
        } else if !unsound.is_empty() {
            let message = format!(
                "no answer, or another primary, from {} ({} of {count}); a client that reaches only a minority can \
                 keep a former primary",
                unsound.join(", "),
                unsound.len()
            );
            diagnosis.warn("sentinels", message);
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
