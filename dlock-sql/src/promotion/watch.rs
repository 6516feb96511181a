//! [`ServerWatch`]: what a client knows about the server that answers it.

use super::marker::ServerId;
use dlock_core::backend::locked;
use dlock_core::{Moment, Ttl};
use std::sync::Mutex;
use std::time::Duration;

/// A lock with a longer TTL waits only this long. Otherwise, a ticket could wait for days.
pub(super) const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// How often a busy session asks for its server again, which may have gained or lost its synchronous standby.
const INTERVAL: Duration = Duration::from_secs(1);
/// A holder asks after this time without a reply. That is before the ping of an idle connection, and so replaces it.
const SILENCE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct ServerWatch(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// `false` if the client does not ask for its server.
    is_on: bool,
    /// Whether the server has refused to tell its history.
    is_hidden: bool,
    /// The server whose marker the client has read.
    known: Option<ServerId>,
    /// Another server that has replied since.
    other: Option<ServerId>,
    /// The last server that has named itself, and when.
    last: Option<(ServerId, Moment)>,
    /// How often that was another process than before.
    changes: u64,
    /// When the client learned of a promotion that may have lost leases, and how old that was then.
    loss: Option<(Moment, Duration)>,
}

impl ServerWatch {
    pub(crate) fn new() -> Self {
        Self(Mutex::default())
    }

    pub(crate) fn turn_on(&self) {
        locked(&self.0).is_on = true;
    }

    /// The server does not let this user ask who it is.
    pub(crate) fn turn_off(&self) {
        let mut state = locked(&self.0);
        state.is_on = false;
        state.is_hidden = true;
        state.other = None;
    }

    pub(crate) fn is_on(&self) -> bool {
        locked(&self.0).is_on
    }

    pub(crate) fn is_hidden(&self) -> bool {
        locked(&self.0).is_hidden
    }

    /// Whether a request should ask for its server, although its session has done that before.
    pub(crate) fn is_due(&self, now: Moment) -> bool {
        locked(&self.0).last.is_none_or(|(_, at)| now >= at + INTERVAL)
    }

    /// Whether a holder should ask for its server, although it has nothing else to send.
    pub(crate) fn is_silent(&self, now: Moment) -> bool {
        locked(&self.0).last.is_none_or(|(_, at)| now >= at + SILENCE)
    }

    pub(crate) fn changes(&self) -> u64 {
        locked(&self.0).changes
    }

    pub(crate) fn observe(&self, server: ServerId, now: Moment) {
        let mut state = locked(&self.0);
        if state.last.is_some_and(|(last, _)| !last.is_same_process(server)) {
            state.changes += 1;
        }
        state.last = Some((server, now));
        if state.known != Some(server) {
            state.other = Some(server);
        }
    }

    /// A server that has replied, and whose marker the client has not read.
    pub(crate) fn other(&self) -> Option<ServerId> {
        locked(&self.0).other
    }

    /// Records the marker of `server`, which the client has read because of the reply of `cause`. Returns whether it
    /// shows a new loss.
    pub(crate) fn learn(&self, cause: ServerId, server: ServerId, age_of_loss: Option<Duration>, now: Moment) -> bool {
        let mut state = locked(&self.0);
        state.known = Some(server);
        // The reply of a third server still needs its check.
        if state.other == Some(cause) || state.other == Some(server) {
            state.other = None;
        }
        // A late reply of the former primary must not end a pause.
        let Some(age) = age_of_loss.filter(|age| *age < LONGEST_PAUSE) else { return false };
        let is_new = state.loss.is_none_or(|(learned, before)| age + INTERVAL < before + now.since(learned));
        if is_new {
            state.loss = Some((now, age));
        }
        is_new
    }

    pub(crate) fn may_pause(&self, now: Moment) -> bool {
        let state = locked(&self.0);
        state.other.is_some() || state.loss.is_some_and(|(learned, _)| now.since(learned) < LONGEST_PAUSE)
    }

    /// From when on a request with this TTL may be granted.
    pub(crate) fn grants_from(&self, ttl: Ttl) -> Moment {
        let pause = ttl.get().min(LONGEST_PAUSE);
        locked(&self.0).loss.map_or(Moment::MIN, |(learned, age)| learned + pause.saturating_sub(age))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_lasts_for_the_ttl_from_the_promotion_and_at_most_a_minute() {
        let seconds = Duration::from_secs;
        let now = Moment::from_nanos(1 << 40);
        let watch = ServerWatch::new();
        watch.observe(ServerId(2), now);
        assert!(watch.may_pause(now) && watch.learn(ServerId(2), ServerId(2), Some(seconds(4)), now));
        assert!(!watch.learn(ServerId(0), ServerId(0), None, now), "the former primary has replied");
        for (ttl, left) in [(3, 0), (10, 6), (86_400, 56)] {
            assert_eq!(watch.grants_from(Ttl::new(seconds(ttl)).unwrap()), now + seconds(left));
        }
        assert!(!watch.may_pause(now + seconds(60)));
    }
}
