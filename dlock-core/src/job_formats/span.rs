//! [`Span`]: a stretch of the wall clock's time.

use crate::time::millis::Millis;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A period or a pause. `end` does not belong to it, and is `Millis::MAX` if it is not known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "[Millis; 2]", into = "[Millis; 2]")]
pub(crate) struct Span {
    pub(crate) start: Millis,
    pub(crate) end: Millis,
}

impl Span {
    pub(crate) const ALL_TIME: Self = Self { start: 0, end: Millis::MAX };

    pub(crate) fn length(self) -> Millis {
        self.end.saturating_sub(self.start)
    }

    pub(crate) fn duration(self) -> Duration {
        Duration::from_millis(self.length())
    }

    pub(crate) fn contains(self, time: Millis) -> bool {
        self.start <= time && time < self.end
    }

    pub(crate) fn has_end(self) -> bool {
        self.end != Millis::MAX
    }

    /// Whether a time is nearer to the start than to the end. The middle is not.
    pub(crate) fn is_nearer_to_start(self, time: Millis) -> bool {
        time.saturating_sub(self.start) < self.end.saturating_sub(time)
    }
}

impl From<[Millis; 2]> for Span {
    fn from([start, end]: [Millis; 2]) -> Self {
        Self { start, end }
    }
}

impl From<Span> for [Millis; 2] {
    fn from(span: Span) -> Self {
        [span.start, span.end]
    }
}
