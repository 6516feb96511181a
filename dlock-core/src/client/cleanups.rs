//! [`Cleanups`]: the releases and withdrawals that a client has not finished.
//!
//! A `try_acquire` call can overtake them, and would then find the lock busy although no task holds or wants it
//! (rule T8). And a process that exits before their end leaves its entry in the store (rule T9).

use super::exit_warning::ExitWarning;
use super::runtime::ClientRuntime;
use crate::{LockKey, Moment, locked};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use tokio_util::sync::CancellationToken;

/// The longest chain of cleanups: a cancelled request is granted anyway, its lease is released, and the release
/// withdraws an earlier attempt. A call waits for no more rounds, because a busy key may never be without a cleanup.
const LONGEST_CHAIN: usize = 3;

/// Clones refer to the same list.
#[derive(Clone)]
pub(crate) struct Cleanups(Arc<SharedCleanups>);

struct SharedCleanups {
    list: Mutex<CleanupList>,
    exit_warning: ExitWarning,
}

/// The lock's key, and a number that grows with each cleanup.
type CleanupId = (LockKey, u64);

#[derive(Default)]
struct CleanupList {
    pending: BTreeMap<CleanupId, CleanupState>,
    last_number: u64,
    /// See [`Cleanups::mark_reported`].
    last_reported: u64,
    /// Since when a shutdown has waited for these keys. A key stays until it has no pending cleanup.
    awaited: BTreeMap<LockKey, Moment>,
    /// How many keys have left `awaited`.
    progress: u64,
}

struct CleanupState {
    /// Fires at the next change. It exists only while a call waits for it, because most cleanups end unobserved.
    signal: Option<CancellationToken>,
    stage: Stage,
    kind: CleanupKind,
}

#[derive(Clone, Copy)]
pub(super) enum CleanupKind {
    /// The release of a lease that still blocks others.
    Release,
    Other,
}

/// See [`Cleanups::unfinished`].
#[derive(Default)]
pub(super) struct Leftovers {
    pub(super) releases: usize,
    pub(super) others: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    FirstAttempt,
    /// The retries of a withdrawal.
    Retries,
    /// The holder has already got an error, so no call selects these tries. They log their own warnings.
    LaterTries,
}

/// Which cleanups of a key a call waits for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Selection {
    first_number: u64,
    last_stage: Stage,
}

impl Selection {
    pub(crate) const ALL: Self = Self { first_number: 0, last_stage: Stage::Retries };
    /// The retries of a withdrawal can take a whole TTL, so `try_acquire` does not wait for them.
    const FIRST_ATTEMPTS: Self = Self { first_number: 0, last_stage: Stage::FirstAttempt };
}

/// One release, withdrawal or cancelled request. It is pending until this value is dropped. If the end of the runtime
/// drops it, the client logs its [`ExitWarning`].
pub(crate) struct Cleanup {
    cleanups: Cleanups,
    id: CleanupId,
    needs_warning: AtomicBool,
}

impl Cleanups {
    pub(super) fn new(runtime: &ClientRuntime) -> Self {
        Self(Arc::new(SharedCleanups { list: Mutex::default(), exit_warning: ExitWarning::new(runtime) }))
    }

    pub(super) fn exit_warning(&self) -> &ExitWarning {
        &self.0.exit_warning
    }

    pub(crate) fn begin(&self, key: &LockKey) -> Cleanup {
        self.add(key, Stage::FirstAttempt, CleanupKind::Other)
    }

    pub(super) fn begin_release(&self, key: &LockKey) -> Cleanup {
        self.add(key, Stage::FirstAttempt, CleanupKind::Release)
    }

    /// Counts the later tries of a holder, which show a shutdown that the store still fails.
    pub(super) fn begin_later_tries(&self, key: &LockKey, kind: CleanupKind) -> Cleanup {
        self.add(key, Stage::LaterTries, kind)
    }

    fn add(&self, key: &LockKey, stage: Stage, kind: CleanupKind) -> Cleanup {
        let mut list = locked(&self.0.list);
        list.last_number += 1;
        let id = (key.clone(), list.last_number);
        list.pending.insert(id.clone(), CleanupState { signal: None, stage, kind });
        Cleanup { cleanups: self.clone(), id, needs_warning: AtomicBool::new(stage != Stage::LaterTries) }
    }

    /// The number of the newest cleanup.
    pub(super) fn last_number(&self) -> u64 {
        locked(&self.0.list).last_number
    }

    /// How many cleanups up to this number are pending.
    pub(super) fn count_up_to(&self, last_number: u64) -> usize {
        locked(&self.0.list).pending.keys().filter(|(_, number)| *number <= last_number).count()
    }

    /// Counts the pending cleanups that `close` must report. `began_after` is the last number before `close`. Later
    /// tries up to that number have their own warnings.
    pub(super) fn unfinished(&self, began_after: u64) -> Leftovers {
        let mut unfinished = Leftovers::default();
        for ((_, number), pending) in &locked(&self.0.list).pending {
            match (pending.stage, pending.kind) {
                (Stage::LaterTries, CleanupKind::Other) => {}
                (Stage::LaterTries, CleanupKind::Release) if *number <= began_after => {}
                (_, CleanupKind::Release) => unfinished.releases += 1,
                (_, CleanupKind::Other) => unfinished.others += 1,
            }
        }
        unfinished
    }

    /// Records that `close` has waited for the pending cleanups, so that the exit does not wait for them again.
    pub(super) fn mark_reported(&self) {
        let mut list = locked(&self.0.list);
        list.last_reported = list.last_number;
    }

    /// The key of a pending cleanup for which `close` has not waited.
    pub(super) fn first_unreported(&self) -> Option<LockKey> {
        let list = locked(&self.0.list);
        list.pending.keys().find(|(_, number)| *number > list.last_reported).map(|(key, _)| key.clone())
    }

    /// Selects the cleanups that begin after this call.
    pub(crate) fn select_later(&self) -> Selection {
        Selection { first_number: locked(&self.0.list).last_number + 1, ..Selection::ALL }
    }

    /// Whether [`finished`](Self::finished) would wait.
    pub(crate) fn is_pending(&self, key: &LockKey) -> bool {
        self.has_any(key, Selection::FIRST_ATTEMPTS)
    }

    pub(super) fn has_any(&self, key: &LockKey, selection: Selection) -> bool {
        locked(&self.0.list).newest(key, selection, u64::MAX).is_some()
    }

    /// Records that a shutdown waits for the pending cleanups of `key`, or else of all keys.
    pub(super) fn mark_awaited(&self, key: Option<&LockKey>, now: Moment) {
        let CleanupList { pending, awaited, .. } = &mut *locked(&self.0.list);
        let selected = match key {
            Some(key) => pending.range(up_to(key, u64::MAX)),
            None => pending.range(..),
        };
        for ((key, _), _) in selected {
            awaited.entry(key.clone()).or_insert(now);
        }
    }

    /// The beginning of the oldest wait whose key still has a pending cleanup.
    pub(super) fn awaited_since(&self) -> Option<Moment> {
        locked(&self.0.list).awaited.values().copied().min()
    }

    /// A number that grows whenever the last cleanup of an awaited key ends.
    pub(super) fn progress(&self) -> u64 {
        locked(&self.0.list).progress
    }

    /// Waits for the first attempts of the key's pending cleanups, and for those that they start: a cancelled request
    /// may still be granted, and then needs a release. Later cleanups are ignored, because a busy key may never be
    /// without one.
    pub(crate) async fn finished(&self, key: &LockKey) {
        self.current_finished(key, Selection::FIRST_ATTEMPTS).await;
        self.current_finished(key, Selection::FIRST_ATTEMPTS).await;
    }

    /// Waits for the selected cleanups that are pending now, and for all that they start.
    pub(super) async fn chains_finished(&self, key: &LockKey, selection: Selection) {
        for _ in 0..LONGEST_CHAIN {
            self.current_finished(key, selection).await;
        }
    }

    async fn current_finished(&self, key: &LockKey, selection: Selection) {
        let last_number = locked(&self.0.list).last_number;
        while let Some(signal) = self.newest_signal(key, selection, last_number) {
            signal.cancelled().await;
        }
    }

    fn newest_signal(&self, key: &LockKey, selection: Selection, last_number: u64) -> Option<CancellationToken> {
        Some(locked(&self.0.list).newest(key, selection, last_number)?.signal.get_or_insert_default().clone())
    }
}

impl CleanupList {
    fn newest(&mut self, key: &LockKey, selection: Selection, last_number: u64) -> Option<&mut CleanupState> {
        if self.pending.is_empty() {
            return None;
        }
        let newest_first = self.pending.range_mut(up_to(key, last_number)).rev();
        newest_first
            .take_while(|((_, number), _)| *number >= selection.first_number)
            .map(|(_, pending)| pending)
            .find(|pending| pending.stage <= selection.last_stage)
    }

    /// Returns the signal that the caller must fire.
    fn remove(&mut self, id: &CleanupId) -> Option<CancellationToken> {
        let removed = self.pending.remove(id)?;
        let (key, _) = id;
        if self.awaited.contains_key(key) && self.pending.range(up_to(key, u64::MAX)).next().is_none() {
            self.awaited.remove(key);
            self.progress += 1;
        }
        removed.signal
    }
}

fn up_to(key: &LockKey, last_number: u64) -> RangeInclusive<CleanupId> {
    (key.clone(), 0)..=(key.clone(), last_number)
}

impl Cleanup {
    /// Records that this cleanup leaves nothing in the store, even if the runtime ends now.
    pub(super) fn settle(&self) {
        self.needs_warning.store(false, Ordering::Relaxed);
    }

    /// Records that the first attempt has failed.
    pub(super) fn begin_retries(&self) {
        let signal = locked(&self.cleanups.0.list).pending.get_mut(&self.id).and_then(|pending| {
            pending.stage = Stage::Retries;
            pending.signal.take()
        });
        signal.inspect(CancellationToken::cancel);
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        // This comes first, because a call that waits for the signal may end the runtime next.
        if *self.needs_warning.get_mut() {
            self.cleanups.exit_warning().cleanup_has_ended(&self.id.0);
        }
        let signal = locked(&self.cleanups.0.list).remove(&self.id);
        signal.inspect(CancellationToken::cancel);
    }
}
