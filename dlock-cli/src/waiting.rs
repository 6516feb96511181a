//! [`Wanted`]: how `dlock run` and `dlock acquire` wait for their locks.

use crate::cli::{StoreArgs, WaitArgs};
use crate::environment::Holding;
use crate::exit::{Failure, UNAVAILABLE};
use crate::{environment, messages, store, text};
use dlocks::__private::is_crowded;
use dlocks::{AllGuard, Error, ErrorKind, HolderId, HolderInfo, Lock, LockGuard, LockInfo, Locks, Mode};
use futures_util::future::try_join_all;
use std::time::{Duration, SystemTime};

/// The time limit for asking the store who holds the locks.
const LOOK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `dlock` waits for the lock before it prints a message about the wait.
const QUIET_WAIT: Duration = Duration::from_secs(1);
/// How many locks a message names.
const MOST_NAMED: usize = 10;

/// The locks that a command asks for.
pub(crate) struct Wanted<'a> {
    pub(crate) store: &'a StoreArgs,
    pub(crate) locks: &'a Locks,
    pub(crate) limit: &'a WaitArgs,
    /// Each lock with its key.
    pub(crate) parts: Vec<(&'a str, Lock)>,
    /// Whether one of the locks is enough.
    pub(crate) is_any: bool,
    /// Whether other holders are worth no message.
    pub(crate) is_quiet: bool,
    /// The locks of the jobs that this command is a part of.
    pub(crate) outer: Vec<Holding>,
}

pub(crate) enum Acquired {
    Guards(Vec<LockGuard>),
    /// Other clients hold the lock. Contains the message for the user.
    HeldByOthers(String),
}

impl<'a> Wanted<'a> {
    /// Takes out the locks that the jobs around this command hold, and returns them.
    pub(crate) async fn take_own(&mut self) -> Result<Vec<(&'a str, Holding)>, Failure> {
        let holders = self.outer_holders();
        let look = || try_join_all(self.parts.iter().map(|(_, lock)| lock.held_by_one_of(&holders)));
        let found = store::retry(self.store, look).await?;
        #[cfg(unix)]
        crate::environment::claim(&mut self.outer, &found);
        let mut found = found.into_iter();
        let mut own = Vec::new();
        self.parts.retain(|(key, _)| {
            let holder = found.next().flatten();
            let holding = self.outer.iter().find(|outer| Some(&outer.holder) == holder.as_ref());
            own.extend(holding.map(|holding| (*key, holding.clone())));
            holding.is_none()
        });
        Ok(own)
    }

    pub(crate) fn outer_holders(&self) -> Vec<HolderId> {
        self.outer.iter().map(|outer| outer.holder.clone()).collect()
    }

    pub(crate) async fn acquire(&self) -> Result<Acquired, Failure> {
        if self.limit.is_single_attempt() {
            return Ok(match self.try_once().await? {
                Some(guards) => Acquired::Guards(guards),
                None => Acquired::HeldByOthers(self.why_refused().await),
            });
        }
        match self.reporting_the_wait(self.wait()).await {
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                self.why_timed_out(&error).await.map(Acquired::HeldByOthers)
            }
            guards => Ok(Acquired::Guards(guards?)),
        }
    }

    /// Says who holds the locks if `wait` takes long.
    pub(crate) async fn reporting_the_wait<T>(&self, wait: impl Future<Output = T>) -> T {
        let mut wait = Box::pin(wait);
        tokio::select! {
            waited = &mut wait => waited,
            () = self.report_wait(), if !self.limit.is_single_attempt() => wait.await,
        }
    }

    /// The message after a single attempt.
    pub(crate) async fn why_refused(&self) -> String {
        self.held_by_others("", &self.look().await.and_then(Result::ok).unwrap_or_default())
    }

    /// The message after a wait. Fails if the wait has timed out because the store is down.
    pub(crate) async fn why_timed_out(&self, error: &Error) -> Result<String, Failure> {
        let is_over = self.store.context.wait_until.is_some_and(|until| until <= self.locks.clock().now());
        let within = match self.limit.wait {
            Some(limit) if is_over => format!(" within {}", text::duration(limit)),
            _ => " before the job's next scheduled time".to_owned(),
        };
        let Some(seen) = self.look().await else {
            let message = format!("could not get {}{within}, and the store did not respond at the end", self.name());
            return Err(Failure { is_in_doubt: true, ..Failure::new(UNAVAILABLE, message) });
        };
        let seen = seen?;
        if is_crowded(error) {
            // The writes of other clients were in the way, and not their holds.
            return Ok(format!("could not get {}{within}: {}", self.name(), error.message()));
        }
        if error.lock_info().is_none() && seen.iter().all(may_have_room) {
            let held = self.holders(&seen).map_or_else(String::new, |holders| format!("; {holders}"));
            return Ok(format!("could not get {}{within}: {}{held}", self.name(), error.message()));
        }
        Ok(self.held_by_others(&within, &seen))
    }

    /// Gives a lock the rest of the command's time to wait.
    pub(crate) fn limited(&self, lock: Lock) -> Lock {
        match self.store.context.wait_until {
            Some(until) => lock.wait_at_most(until.since(self.locks.clock().now())),
            None => lock,
        }
    }

    async fn try_once(&self) -> dlocks::Result<Option<Vec<LockGuard>>> {
        let parts: Vec<_> = self.parts.iter().map(|(_, lock)| lock).collect();
        Ok(match parts[..] {
            [only] => only.try_acquire().await?.map(|guard| vec![guard]),
            _ if self.is_any => self.locks.any(parts).try_acquire().await?.map(|guard| vec![guard]),
            _ => self.locks.all(parts).try_acquire().await?.map(AllGuard::into_guards),
        })
    }

    async fn wait(&self) -> dlocks::Result<Vec<LockGuard>> {
        let parts: Vec<_> = self.parts.iter().map(|(_, lock)| self.limited(lock.clone())).collect();
        Ok(match &parts[..] {
            [only] if self.outer.is_empty() => vec![only.acquire().await?],
            [_, _, ..] if self.is_any => vec![self.locks.any(parts).acquire().await?],
            _ => self.locks.all(parts).inside(self.outer_holders()).acquire().await?.into_guards(),
        })
    }

    async fn report_wait(&self) {
        let began = SystemTime::now();
        tokio::time::sleep(QUIET_WAIT).await;
        let mut seen = self.look().await.and_then(Result::ok).unwrap_or_default();
        // The store shows this command too: with some of `--all` locks, or with a grant that is still in flight. Other
        // callers may have the same label, but then they have mostly held the lock before.
        let is_this = |holder: &HolderInfo| {
            holder.label.as_ref() == self.store.context.label.get()
                && holder.label.is_some()
                && holder.since.is_none_or(|since| since + QUIET_WAIT / 10 >= began)
        };
        seen.iter_mut().for_each(|info| info.holders.retain(|holder| !is_this(holder)));
        // If nobody is queued for a lock with room, this command has not joined the queue. The holders are not why.
        let is_open = |info: &&mut LockInfo| may_have_room(info) && info.waiters.as_ref().is_none_or(Vec::is_empty);
        seen.iter_mut().filter(is_open).for_each(|info| info.holders.clear());
        seen.retain(|info| info.is_held() || self.parts.len() > 1);
        if !self.is_quiet {
            let held = self.holders(&seen).map_or_else(String::new, |holders| format!(", {holders}"));
            let is_own = seen.iter().flat_map(|info| &info.holders).any(|holder| environment::is_from(&holder.id));
            let hint = if is_own {
                "; that holder has started this command, which has left its process tree (setsid?)"
            } else {
                ""
            };
            messages::queue(&format!("waiting for {}{held}{hint}", self.name()));
        }
    }

    /// Asks the store who holds the locks. `None` if it does not answer.
    async fn look(&self) -> Option<dlocks::Result<Vec<LockInfo>>> {
        let look = try_join_all(self.parts.iter().map(|(key, _)| self.locks.inspect(key)));
        let seen = tokio::time::timeout(LOOK_TIMEOUT, look).await.ok()?;
        Some(seen.inspect(|seen| seen.iter().for_each(warn_if_foreign)))
    }

    fn held_by_others(&self, within: &str, seen: &[LockInfo]) -> String {
        let holders = self.holders(seen).unwrap_or_else(|| "held by others".to_owned());
        format!("could not get {}{within}: {holders}", self.name())
    }

    fn holders(&self, seen: &[LockInfo]) -> Option<String> {
        if let [only] = seen {
            return Some(format!("held by {}", text::holders(only)));
        }
        let held = seen.iter().filter(|info| info.is_held()).take(MOST_NAMED);
        let each = held.map(|info| format!("{:?} is held by {}", info.key.as_str(), text::holders(info)));
        each.reduce(|earlier, next| format!("{earlier}; {next}"))
    }

    /// Names the locks in a message.
    pub(crate) fn name(&self) -> String {
        let which = if self.is_any && self.parts.len() > 1 { "any of " } else { "" };
        format!("{which}{}", text::locks(self.parts.iter().map(|(key, _)| *key)))
    }
}

fn may_have_room(info: &LockInfo) -> bool {
    info.holders.iter().all(|holder| match holder.mode {
        Some(Mode::Shared) => true,
        Some(Mode::Permit { limit }) => info.holders.len() < limit.get() as usize,
        _ => false,
    })
}

/// Such a lock never becomes free, so even a quiet command must say so.
fn warn_if_foreign(info: &LockInfo) {
    if let Some(warning) = text::foreign_data(info) {
        messages::queue(&format!("warning: {warning}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_holders_that_fill_a_lock_explain_a_wait() {
        let locks = dlocks::connect("memory:room").await.unwrap();
        let has_room = async |key| may_have_room(&locks.inspect(key).await.unwrap());
        assert!(has_room("plain").await);
        let _plain = locks.lock("plain").acquire().await.unwrap();
        assert!(!has_room("plain").await);
        let _first = locks.lock("two").permits(2).acquire().await.unwrap();
        assert!(has_room("two").await);
        let _second = locks.lock("two").permits(2).acquire().await.unwrap();
        assert!(!has_room("two").await);
    }
}
