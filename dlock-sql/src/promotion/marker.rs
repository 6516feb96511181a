//! [`Marker`]: the row that describes PostgreSQL's primary. A promoted standby finds its predecessor there.

use crate::statements::reply::Row;
use std::time::Duration;

/// No lock key has a control character, so listings and purges skip this row.
pub(crate) const KEY: &[u8] = b"\x1fprimary";

/// Twice the server's start time in milliseconds, plus one if its commits wait for a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerId(pub(crate) i64);

impl ServerId {
    pub(crate) fn is_synchronous(self) -> bool {
        self.0 % 2 == 1
    }

    pub(crate) fn is_same_process(self, other: Self) -> bool {
        self.0 / 2 == other.0 / 2
    }
}

/// The row's `version` is the server, and its `record` is the timeline, followed by `promoted` if there is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Marker {
    pub(crate) server: ServerId,
    /// Each promotion begins a timeline with a larger number.
    timeline: i64,
    /// A time soon after the last promotion that may have lost leases, in microseconds on the server's clock.
    promoted: Option<i64>,
}

/// What a server says about itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct History {
    pub(crate) server: ServerId,
    pub(crate) timeline: i64,
    /// The timeline has begun by this time.
    pub(crate) promoted_by: i64,
    /// Whether the server has replayed a log in the last minutes.
    pub(crate) was_standby: bool,
}

impl History {
    /// Whether the server has taken over from an asynchronous primary since the marker `stored` was written.
    pub(crate) fn may_lack_leases(&self, stored: Option<Marker>) -> bool {
        match stored {
            Some(stored) => self.timeline > stored.timeline && !stored.server.is_synchronous(),
            None => self.timeline > 1 && self.was_standby,
        }
    }
}

impl Marker {
    /// `None` if the table has no marker.
    pub(crate) fn read(row: &Row) -> Option<Self> {
        let mut numbers = row.record.as_ref()?.split(' ').map(str::parse);
        let timeline = numbers.next()?.ok()?;
        Some(Self { server: ServerId(row.version?), timeline, promoted: numbers.next().and_then(Result::ok) })
    }

    pub(crate) fn record(&self) -> String {
        let promoted = self.promoted.map(|time| format!(" {time}")).unwrap_or_default();
        format!("{}{promoted}", self.timeline)
    }

    /// The marker for a server that has found the marker `stored`.
    pub(crate) fn next(stored: Option<Self>, history: History) -> Self {
        let History { server, timeline, promoted_by, .. } = history;
        let earlier = stored.and_then(|stored| stored.promoted);
        let promoted = if history.may_lack_leases(stored) { Some(promoted_by) } else { earlier };
        Self { server, timeline, promoted }
    }

    /// How long before the server's time `now` leases may have been lost.
    pub(crate) fn age_of_loss(&self, now: i64) -> Option<Duration> {
        self.promoted.map(|time| Duration::from_micros(now.saturating_sub(time).max(0).cast_unsigned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_successor_of_an_asynchronous_primary_may_lack_leases() {
        let stored = |server, timeline, promoted| Some(Marker { server: ServerId(server), timeline, promoted });
        for (case, stored, timeline, was_standby, promoted) in [
            ("a new table", None, 1, false, None),
            ("a crash without a marker", None, 1, true, None),
            ("an old promotion without a marker", None, 2, false, None),
            ("a recent promotion without a marker", None, 2, true, Some(900)),
            ("a restart", stored(10, 2, None), 2, true, None),
            ("a restart during the pause", stored(10, 2, Some(500)), 2, true, Some(500)),
            ("a dump in another cluster", stored(10, 3, None), 1, false, None),
            ("an asynchronous primary", stored(10, 1, None), 2, false, Some(900)),
            ("a synchronous primary", stored(11, 1, None), 2, true, None),
            ("a synchronous primary in its own pause", stored(11, 2, Some(500)), 3, true, Some(500)),
        ] {
            let history = History { server: ServerId(20), timeline, promoted_by: 900, was_standby };
            assert_eq!(Marker::next(stored, history), Marker { server: ServerId(20), timeline, promoted }, "{case}");
        }
    }
}
