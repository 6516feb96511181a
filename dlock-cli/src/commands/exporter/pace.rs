//! [`Pace`]: keeps the exporter's load on the store small.

use dlocks::backend::Property;
use dlocks::{Registry, StoreUrl};
use std::time::{Duration, SystemTime};

const BILLED_INTERVAL: Duration = Duration::from_secs(5 * 60);
const USUAL_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Pace {
    given: Option<Duration>,
    usual: Duration,
    #[cfg(feature = "redis")]
    survey: dlocks::redis::Survey,
}

impl Pace {
    pub(super) fn new(url: &StoreUrl, given: Option<Duration>) -> Self {
        Self {
            given,
            usual: if url.has(Property::BillsRequests) { BILLED_INTERVAL } else { USUAL_INTERVAL },
            #[cfg(feature = "redis")]
            survey: dlocks::redis::Survey::default(),
        }
    }

    /// Adds the drivers that spread their search for locks over many reads.
    pub(super) fn drivers(&self, registry: Registry) -> Registry {
        #[cfg(feature = "redis")]
        let registry = registry.with(self.survey.driver());
        registry
    }

    /// How long the last read stays fresh.
    pub(super) fn interval(&self) -> Duration {
        let usual = self.usual;
        #[cfg(feature = "redis")]
        let usual = usual.max(self.survey.pause());
        self.given.unwrap_or(usual)
    }

    /// The search has found all locks that are older than this time.
    pub(super) fn complete_as_of(&self) -> Option<SystemTime> {
        let time = Some(SystemTime::now());
        #[cfg(feature = "redis")]
        let time = time.min(self.survey.complete_as_of());
        time
    }
}
