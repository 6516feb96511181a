//! [`Leases`]: the locks under which a command runs, seen as one.

use super::Settings;
use dlocks::__private::is_losing_races;
use dlocks::{Clock, Held, LockKey, Locks, LostCause, Moment};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

pub(crate) struct Leases {
    pub(crate) clock: Clock,
    /// Empty if this process keeps no lock for the command.
    pub(crate) held: Vec<Held>,
    /// The end of `max_hold`. The guard of a ticket does not know it, and neither does an outer job.
    pub(crate) limit: Moment,
}

impl Leases {
    pub(super) fn valid_until(&self) -> Moment {
        self.held.iter().map(Held::valid_until).fold(self.limit, Moment::min)
    }

    /// Returns the deadline with which a command starts. If a lease is about to expire, waits for its renewal, so that
    /// the supervisor does not terminate the command at once. Cancel-safe.
    pub(crate) async fn first_deadline(&self, settings: Settings) -> Result<Moment, LostCause> {
        let mut valid_until = self.valid_until();
        while valid_until.since(self.clock.now()) < settings.time_to_start() {
            tokio::select! {
                biased;
                cause = self.lost() => return Err(cause),
                renewed = self.renewed(valid_until) => valid_until = renewed,
            }
        }
        Ok(valid_until)
    }

    /// Waits until [`Self::valid_until`] differs from `since`.
    pub(super) async fn renewed(&self, since: Moment) -> Moment {
        loop {
            let mut each: FuturesUnordered<_> = self.held.iter().map(|held| held.renewed(held.valid_until())).collect();
            let until = self.valid_until();
            if until != since {
                return until;
            }
            if each.next().await.is_none() {
                return std::future::pending().await;
            }
        }
    }

    /// Waits until one of the locks is lost.
    pub(crate) async fn lost(&self) -> LostCause {
        let mut each: FuturesUnordered<_> = self.held.iter().map(Held::lost).collect();
        tokio::select! {
            biased;
            Some(cause) = each.next() => cause,
            () = self.clock.sleep_until(self.limit) => LostCause::MaxHold,
        }
    }

    pub(super) fn lost_cause(&self) -> Option<LostCause> {
        self.held.iter().find_map(Held::lost_cause)
    }
}

/// Describes the cause of a loss. A command is stopped before its lease expires, so the library may not have warned.
pub(crate) fn why_lost(locks: &Locks, key: &LockKey, cause: LostCause) -> String {
    if cause == LostCause::Expired && is_losing_races(locks, key) {
        return format!("{cause}, because other clients kept changing the lock");
    }
    cause.to_string()
}
