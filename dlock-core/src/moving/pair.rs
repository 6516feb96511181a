//! [`Pair`]: the two stores of a move, and whether the switch was made.

use super::permissions::{Access, explain};
use super::switches::{Mark, Switches};
use crate::flow::outage_log::OutageLog;
use crate::types::location::Location;
use crate::types::note::MOVE_KEYS;
use crate::url::table::StoreTable;
use crate::{Clock, Effect, Error, HolderInfo, LockBackend, LockInfo, LockKey, Moment, Result, StoreUrl};
use futures_util::TryFutureExt;
use futures_util::future::join;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// For clients that read no notes, the switch was made if the lock [`Pair::switch_key`] has a holder with this label,
/// in either store. Tools show it as a finished job.
pub(super) const SWITCH_LABEL: &str = "[finished] the switch of a move; keep it while any client has a move: URL";

#[derive(Debug)]
pub(super) struct Pair {
    pub(super) old: Side,
    pub(super) new: Side,
    pub(super) old_offset: u64,
    /// The `token_offset` of the new store. The old store's tokens are below it, and the new store's are not.
    pub(super) boundary: u64,
    /// The key has both offsets, so that no other move between any stores uses it (rule M3).
    pub(super) switch_key: LockKey,
    pub(super) clock: Clock,
    pub(super) op_timeout: Duration,
    /// A switch is never undone.
    switch: OnceLock<SeenSwitch>,
}

/// When each store got the switch, as the client first saw it.
#[derive(Debug)]
#[cfg_attr(test, derive(Default))]
pub(super) struct SeenSwitch {
    old: Option<Mark>,
    new: Option<Mark>,
}

impl SeenSwitch {
    /// Whether this holder in the new store got its lease before the switch, and so uses its token of the old store.
    /// The stores don't record that, so the answer can be wrong for a holder that came in the same moment.
    pub(super) fn is_after(&self, holder: &HolderInfo) -> bool {
        let is_older = |switch: &Mark| holder.since.zip(switch.since).is_some_and(|(holder, switch)| holder < switch);
        match (&self.new, &self.old) {
            // The tokens of one lock may be ahead of all others, after the store's clock was set back.
            (Some(switch), _) => {
                holder.token.zip(switch.token).is_some_and(|(own, mark)| own < mark) || is_older(switch)
            }
            (None, Some(switch)) => is_older(switch),
            (None, None) => false,
        }
    }
}

/// One store of a move. Its tokens include its offset.
#[derive(Clone)]
pub(super) struct Side {
    pub(super) backend: Arc<dyn LockBackend>,
    role: &'static str,
    location: Location,
    table: Option<&'static StoreTable>,
    pub(super) outage_log: Arc<OutageLog>,
}

impl fmt::Debug for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Side").field("store", &self.backend.name()).finish_non_exhaustive()
    }
}

impl Side {
    pub(super) fn old(backend: Arc<dyn LockBackend>) -> Self {
        Self { backend, role: "old", location: Location::Unknown, table: None, outage_log: Arc::default() }
    }

    pub(super) fn new(backend: Arc<dyn LockBackend>) -> Self {
        Self { backend, role: "new", location: Location::Unknown, table: None, outage_log: Arc::default() }
    }

    pub(super) fn at(self, url: &StoreUrl, location: Location) -> Self {
        Self { location, table: url.spelling.table, ..self }
    }

    /// Names this store in an error.
    pub(super) fn blame(&self, error: Error) -> Error {
        error.with_backend(self.backend.name()).in_store(self.role).located(&self.location)
    }

    pub(super) async fn call<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        call.await.map_err(|error| self.blame(error))
    }

    /// Sends a read-only request with a time limit.
    pub(super) async fn read<T>(&self, answer_by: Moment, read: impl Future<Output = Result<T>>) -> Result<T> {
        self.backend.clock().reply_by(answer_by, Effect::NotApplied, read).await.map_err(|error| self.blame(error))
    }

    pub(super) async fn inspect(&self, key: &LockKey, answer_by: Moment) -> Result<LockInfo> {
        self.read(answer_by, self.backend.inspect(key)).await
    }

    /// Wraps a request for the keys under [`MOVE_KEYS`].
    pub(super) fn on_own_keys<T>(
        &self,
        access: Access,
        request: impl Future<Output = Result<T>>,
    ) -> impl Future<Output = Result<T>> {
        request.map_err(move |error| explain(error, self.table, access))
    }
}

impl Pair {
    pub(super) fn new(old: Side, new: Side, offsets: [u64; 2], op_timeout: Duration) -> Result<Self> {
        let [old_offset, boundary] = offsets;
        let switch_key = LockKey::new(format!("{MOVE_KEYS}{old_offset}-{boundary}"))?;
        let clock = old.backend.clock();
        Ok(Self { old, new, old_offset, boundary, switch_key, clock, op_timeout, switch: OnceLock::new() })
    }

    /// The time limit for a read. It ends before the client's own, which can't say which store is silent.
    pub(super) fn read_by(&self) -> Moment {
        self.clock.now() + self.op_timeout.mul_f64(0.9)
    }

    pub(super) fn seen_switch(&self) -> Option<&SeenSwitch> {
        self.switch.get()
    }

    /// Whether the switch was made before this call. Both stores keep the switch, so that it survives the loss of one
    /// store's data.
    pub(super) async fn is_switched(&self, answer_by: Moment) -> Result<bool> {
        if self.seen_switch().is_some() {
            return Ok(true);
        }
        let (old, new) = join(self.mark_in(&self.old, answer_by), self.mark_in(&self.new, answer_by)).await;
        let [in_old, in_new] = [&old, &new].map(|mark| *mark.as_ref().ok()?);
        if in_old.is_some() || in_new.is_some() {
            self.switch.get_or_init(|| SeenSwitch { old: in_old, new: in_new });
            return Ok(true);
        }
        both(old, new).map(|_| false)
    }

    /// Finds the switch in one store: as a note, or as a lock, which is all that some stored switches have.
    pub(super) async fn mark_in(&self, side: &Side, answer_by: Moment) -> Result<Option<Mark>> {
        let lock = side.on_own_keys(Access::Read, side.backend.inspect(&self.switch_key));
        let note = side.on_own_keys(Access::Read, Switches::read(&*side.backend));
        let (lock, note) = join(side.read(answer_by, lock), side.read(answer_by, note)).await;
        let of_lock =
            lock.as_ref().ok().and_then(switch_in).map(|holder| Mark { token: holder.token, since: holder.since });
        let of_note = note.as_ref().ok().and_then(|(switches, _)| switches.mark([self.old_offset, self.boundary]));
        of_note.or(of_lock).map_or_else(|| both(lock, note).map(|_| None), |mark| Ok(Some(mark)))
    }

    pub(super) async fn close(&self) -> Result<()> {
        let (old, new) = join(self.old.call(self.old.backend.close()), self.new.call(self.new.backend.close())).await;
        both(old, new).map(drop)
    }
}

pub(super) fn switch_in(info: &LockInfo) -> Option<&HolderInfo> {
    info.holders.iter().filter(|holder| holder.label.as_deref() == Some(SWITCH_LABEL)).min_by_key(|holder| holder.token)
}

/// Returns both answers, or the error that matters more: one that a retry can't cure.
pub(super) fn both<A, B>(old: Result<A>, new: Result<B>) -> Result<(A, B)> {
    match (old, new) {
        (Ok(old), Ok(new)) => Ok((old, new)),
        (Err(old), Err(new)) if old.may_pass() && !new.may_pass() => Err(new),
        (Err(error), _) | (_, Err(error)) => Err(error),
    }
}

/// Like [`both`], for calls that change the stores. If one has failed, the other may have succeeded.
pub(super) fn both_changed<A, B>(old: Result<A>, new: Result<B>) -> Result<(A, B)> {
    both(old, new).map_err(|error| error.with_effect(Effect::Unknown))
}
