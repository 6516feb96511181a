//! [`ReleaseState`]: makes the release of a lease idempotent.

use crate::types::mutex::locked;
use crate::{Clock, Deadline, Release, Result};
use std::sync::Mutex;

// Rule R4.
/// Remembers the result of releasing a lease, so that a repeated release returns the same result.
#[derive(Debug, Default)]
pub struct ReleaseState(Mutex<ReleaseProgress>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ReleaseProgress {
    #[default]
    Held,
    /// The release was sent, but its reply has not arrived.
    Unknown,
    Ended(Release),
}

impl ReleaseState {
    /// Returns `true` until the first release is sent. If an unreleased lease disappears from the store, the lock was
    /// lost.
    pub fn is_held(&self) -> bool {
        *locked(&self.0) == ReleaseProgress::Held
    }

    /// Releases the lease. `remove` deletes the lease from the store, and returns whether the store still had it.
    ///
    /// If a repeated release finds no lease, it returns `Released`, because the first release probably removed the
    /// lease. After the lease's deadline, it returns `AlreadyLost`, because the lease may have expired.
    ///
    /// # Cancel safety
    /// Not cancel-safe.
    ///
    /// # Errors
    /// Any error that `remove` returns.
    pub async fn release(
        &self,
        deadline: &Deadline,
        clock: &Clock,
        remove: impl Future<Output = Result<bool>>,
    ) -> Result<Release> {
        let before = {
            let mut state = locked(&self.0);
            if let ReleaseProgress::Ended(release) = *state {
                return Ok(release);
            }
            std::mem::replace(&mut *state, ReleaseProgress::Unknown)
        };
        let was_there = remove.await?;
        let now = clock.now();
        let release = if was_there || (before == ReleaseProgress::Unknown && now < deadline.at()) {
            Release::Released
        } else {
            deadline.mark_gone(now);
            Release::AlreadyLost
        };
        *locked(&self.0) = ReleaseProgress::Ended(release);
        Ok(release)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Error, ErrorKind};
    use std::time::Duration;

    #[tokio::test]
    async fn a_repeated_release_that_finds_no_lease_succeeds_until_the_deadline() {
        let clock = Clock::manual();
        let lost = || async { Err(Error::new(ErrorKind::Unavailable, "the reply was lost")) };
        for (late, expected) in [(false, Release::Released), (true, Release::AlreadyLost)] {
            let state = ReleaseState::default();
            let deadline = Deadline::new(clock.now() + Duration::from_secs(1));
            assert!(state.is_held());
            state.release(&deadline, &clock, lost()).await.unwrap_err();
            assert!(!state.is_held());
            clock.advance(Duration::from_secs(u64::from(late)));
            for _ in 0..2 {
                assert_eq!(state.release(&deadline, &clock, async { Ok(false) }).await.unwrap(), expected);
            }
        }
        // The first release finds no lease, because the lease was lost earlier.
        let state = ReleaseState::default();
        let deadline = Deadline::new(clock.now() + Duration::from_secs(1));
        assert_eq!(state.release(&deadline, &clock, async { Ok(false) }).await.unwrap(), Release::AlreadyLost);
        assert!(deadline.cause().is_some());
    }
}
