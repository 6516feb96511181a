//! [`SessionPool`]: the sessions of a client. Locks with similar TTLs share a session.

use super::SessionStore;
use super::keep_alive::{WhenEmpty, keep_alive};
use super::open_session::{EntryRef, OpenSession};
use crate::backend::SharedAttempt;
use crate::flow::outage_log::OutageLog;
use crate::types::mutex::locked;
use crate::{BoxFuture, Cancel, Clock, Effect, Error, ErrorKind, HolderId, Moment, Request, Result, Ttl};
use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinError;

pub(super) struct SessionPool<S: SessionStore> {
    pub(super) store: Arc<S>,
    pub(super) clock: Clock,
    /// The runtime whose tasks keep the sessions alive.
    pub(super) runtime: Handle,
    /// The timeout for background requests.
    pub(super) op_timeout: Duration,
    /// Fires when the client is closed or dropped.
    stop: Cancel,
    /// An outage may outlast the session that has reported its beginning.
    log: Arc<OutageLog>,
    /// The sessions by their TTL and their number. A number above zero is needed only while the sessions before it are
    /// full.
    slots: Mutex<BTreeMap<(Duration, usize), SessionSlot<S>>>,
}

type Opened<S> = Result<Arc<OpenSession<S>>>;
type SessionSlot<S> = SharedAttempt<Opened<S>>;

/// The TTLs of sessions, in seconds. The TTL of a lock is rounded up to one of these values, so that a client needs
/// only a few sessions.
const STEPS: [u64; 16] = [1, 2, 3, 5, 10, 15, 20, 30, 60, 120, 300, 600, 1_800, 3_600, 21_600, 86_400];

/// Rounds `ttl` up to the next value in [`STEPS`], capped at the store's maximum TTL.
fn step(ttl: Duration, longest: Duration) -> Duration {
    let step = STEPS.map(Duration::from_secs).into_iter().find(|step| *step >= ttl);
    step.unwrap_or(Ttl::MAX_DURATION).min(longest.max(ttl))
}

impl<S: SessionStore> SessionPool<S> {
    pub(super) fn new(store: S, clock: Clock, op_timeout: Duration) -> Self {
        let runtime = Handle::current();
        let stop = Cancel::new();
        Self { store: Arc::new(store), clock, runtime, op_timeout, stop, log: Arc::default(), slots: Mutex::default() }
    }

    fn session_ttl(&self, ttl: Ttl) -> Duration {
        step(ttl.get(), self.store.capabilities().ttl.max)
    }

    /// The open sessions for locks with this TTL.
    pub(super) fn current(&self, ttl: Ttl) -> Vec<Arc<OpenSession<S>>> {
        let ttl = self.session_ttl(ttl);
        locked(&self.slots).range((ttl, 0)..=(ttl, usize::MAX)).filter_map(|(_, slot)| open_session(slot)).collect()
    }

    /// Chooses the session for an entry of the request's lock, and protects the entry from clean-up. A repeated request
    /// stays in its session, and a new one goes to the first session with room.
    pub(super) async fn need_entry(&self, request: &Request, id: &HolderId, answer_by: Moment) -> Result<EntryRef<S>> {
        let earlier = self.current(request.ttl()).into_iter().find(|session| session.may_have(id));
        if let Some(session) = earlier {
            session.ensure_time_left(answer_by).await.map_err(|error| error.with_effect(Effect::NotApplied))?;
            if let Some(entry) = session.need_entry(id, request.key()) {
                return Ok(entry);
            }
        }
        let mut number = 0;
        loop {
            if let Some(entry) = self.get(request.ttl(), number, answer_by).await?.need_entry(id, request.key()) {
                return Ok(entry);
            }
            number += 1;
        }
    }

    pub(super) fn any(&self) -> Option<Arc<OpenSession<S>>> {
        locked(&self.slots).values().find_map(open_session)
    }

    pub(super) fn all(&self) -> Vec<Arc<OpenSession<S>>> {
        locked(&self.slots).values().filter_map(open_session).collect()
    }

    /// Returns the session with this number for locks with this TTL, and opens one if necessary. At least a third of
    /// the session's TTL is left.
    pub(super) async fn get(&self, ttl: Ttl, number: usize, answer_by: Moment) -> Result<Arc<OpenSession<S>>> {
        let opened = self.clock.timeout_at(answer_by, self.get_or_open(ttl, number)).await;
        let ready = async {
            let too_late = || Error::new(ErrorKind::Unavailable, "the store did not open a session in time");
            // Whether the time limit or the driver has ended the wait, only this connection may be dead (rule K7).
            let session = match opened {
                None => Err(too_late().of_read()),
                Some(Err(error)) if error.effect() == Effect::Unknown => Err(error.of_read()),
                Some(opened) => opened,
            }?;
            session.ensure_time_left(answer_by).await?;
            Ok(session)
        };
        // The request for the lock has not been sent yet.
        ready.await.map_err(|error: Error| error.with_effect(Effect::NotApplied))
    }

    async fn get_or_open(&self, ttl: Ttl, number: usize) -> Result<Arc<OpenSession<S>>> {
        let session_ttl = self.session_ttl(ttl);
        let slot = {
            let mut slots = locked(&self.slots);
            if self.stop.is_fired() {
                return Err(Error::closed());
            }
            let is_open = |opened: &Opened<S>| opened.as_ref().is_ok_and(|session| !session.has_ended());
            let when_empty = if number == 0 { WhenEmpty::Stay } else { WhenEmpty::End };
            slots.entry((session_ttl, number)).or_default().reuse(is_open, || self.open(session_ttl, when_empty))
        };
        if slot.peek().is_none() {
            // `peek` sees the result only after the future has been polled.
            self.runtime.spawn(slot.clone().map(drop));
        }
        slot.await
    }

    /// Opens a session in a separate task, because the caller may give up early. The next caller then gets the session.
    fn open(&self, ttl: Duration, when_empty: WhenEmpty) -> BoxFuture<Opened<S>> {
        let store = self.store.clone();
        let clock = self.clock.clone();
        let op_timeout = self.op_timeout;
        let stop = self.stop.clone();
        let log = self.log.clone();
        let opened = self.runtime.spawn(async move {
            let open = OpenSession::open(&store, ttl, &clock, op_timeout);
            let session = Arc::new(clock.reply_by(clock.now() + op_timeout, Effect::Unknown, open).await?);
            log.count_success();
            tokio::spawn(keep_alive(session.clone(), when_empty, log, stop));
            Ok(session)
        });
        let failed = |error: JoinError| match error.is_panic() {
            true => Error::new(ErrorKind::Unexpected, "the backend panicked while it opened a session"),
            false => Error::new(
                ErrorKind::Unavailable,
                "the tokio runtime of this client has shut down; create a new client",
            ),
        };
        opened.map(move |opened| opened.map_err(failed)?).boxed()
    }

    /// Ends all sessions, which releases all locks of this client. No session can be opened afterwards.
    pub(super) async fn close(&self) -> Result<()> {
        self.stop.fire();
        let answer_by = self.clock.now() + self.op_timeout;
        let slots = std::mem::take(&mut *locked(&self.slots));
        let closed = join_all(slots.into_values().filter_map(|slot| slot.latest()).map(|slot| async move {
            let Some(Ok(session)) = self.clock.timeout_at(answer_by, slot).await else { return Ok(()) };
            session.deadline.give_up();
            session.call(answer_by, session.store.end(&session.handle)).await
        }));
        // Connections outside of sessions hold no locks, so it doesn't matter if closing them times out.
        let (closed, _) = join(closed, self.clock.timeout_at(answer_by, self.store.close())).await;
        closed.into_iter().collect()
    }
}

fn open_session<S: SessionStore>(slot: &SessionSlot<S>) -> Option<Arc<OpenSession<S>>> {
    slot.latest()?.peek()?.as_ref().ok().filter(|session| !session.has_ended()).cloned()
}

impl<S: SessionStore> Drop for SessionPool<S> {
    fn drop(&mut self) {
        self.stop.fire();
    }
}

impl<S: SessionStore> fmt::Debug for SessionPool<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.all().iter().map(|session| &session.handle)).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_is_raised_to_the_next_step() {
        let seconds = Duration::from_secs;
        for (ttl, longest, expected) in
            [(1, 40, 1), (4, 40, 5), (35, 40, 40), (61, 86_400, 120), (86_400, 86_400, 86_400)]
        {
            assert_eq!(step(seconds(ttl), seconds(longest)), seconds(expected), "{ttl} of {longest}");
        }
        assert_eq!(step(Duration::from_millis(1_001), seconds(60)), seconds(2));
    }
}
