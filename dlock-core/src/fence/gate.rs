//! Fencing tokens. A [`Gate`] rejects stale tokens at the resource.

use crate::{Error, ErrorKind};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

/// A number that is larger than the token of every earlier lease on the same key.
///
/// Send the token to the protected resource with every read and write. The resource must reject every token that is
/// smaller than the largest token it has seen. This blocks late writes from a holder whose lease has expired.
///
/// Reads need the token too. When a new holder reads, the resource learns the new token. From then on, the resource
/// rejects late writes from earlier holders. `dlocks::manual::protect_data` has a pattern for each kind of store.
///
/// Compare tokens only if they come from the same key in the same store. [`StoreMove`](crate::StoreMove) keeps them
/// growing when locks move to another store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FencingToken(pub u64);

impl FencingToken {
    /// Converts a store revision to a fencing token. Each revision corresponds to 1,024 consecutive tokens, and this
    /// method returns the first one. A lease gets the whole range, so that every task using the lease can have its own
    /// token. Revisions below 2^43 result in tokens below 2^53, which JSON numbers can represent exactly.
    pub fn from_revision(revision: u64) -> Self {
        Self(revision.saturating_mul(Self::PER_REVISION))
    }

    /// Returns the last of the 1,024 tokens that correspond to one revision. `self` must be the first of these tokens,
    /// as returned by [`from_revision`](Self::from_revision).
    #[must_use]
    pub fn last_of_revision(self) -> Self {
        Self(self.0.saturating_add(Self::PER_REVISION - 1))
    }

    const PER_REVISION: u64 = 1024;

    /// Fails if [`as_i64`](Self::as_i64) can't represent the token. A resource could not tell such tokens apart.
    pub(crate) fn check_range(self) -> Result<(), Error> {
        if i64::try_from(self.0).is_ok() {
            return Ok(());
        }
        let message =
            "the fencing tokens of this lock have reached 2^63, and can't grow; use another key or another store";
        Err(Error::new(ErrorKind::Corrupt, message))
    }

    /// The token as a value for a `bigint` column. All dlock backends create tokens below 2^63.
    pub fn as_i64(self) -> i64 {
        i64::try_from(self.0).unwrap_or(i64::MAX)
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Rejects stale tokens for a resource in this process. The gate admits a token unless it has seen a larger one.
///
/// Before every read and write of the resource, call [`admit`](Gate::admit) or [`admit_shared`](Gate::admit_shared).
/// Hold a mutex from that call until the read or write is done, so that no later holder can use the resource in
/// between.
///
/// ```
/// # use dlock_core as dlocks;
/// use dlocks::fence::{FencingToken, Gate};
/// let gate = Gate::new();
/// assert!(gate.admit(FencingToken(7)).is_ok()); // the holder reads
/// assert!(gate.admit(FencingToken(7)).is_ok()); // the same holder writes
/// assert_eq!(gate.admit(FencingToken(6)).unwrap_err().highest, FencingToken(7));
/// ```
///
/// Once the gate has admitted a shared holder, it rejects late writes from all earlier exclusive holders.
///
/// ```
/// # use dlock_core::fence::{FencingToken, Gate};
/// let gate = Gate::new();
/// gate.admit(FencingToken(7))?; // a writer
/// gate.admit_shared(FencingToken(7))?; // a reader after it, with the writer's token as its `fence_floor`
/// assert!(gate.admit(FencingToken(7)).is_err()); // a late write
/// # Ok::<(), dlock_core::fence::StaleToken>(())
/// ```
#[derive(Debug, Default)]
pub struct Gate {
    /// The largest token seen so far from an exclusive holder.
    highest: AtomicU64,
    /// The gate rejects exclusive holders with tokens below this number. Admitting a shared holder can raise the
    /// number.
    least: AtomicU64,
}

impl Gate {
    /// Creates a gate that has not seen any token.
    pub const fn new() -> Self {
        Self::resume(FencingToken(0))
    }

    /// Creates a gate whose highest token so far is `highest`.
    pub const fn resume(highest: FencingToken) -> Self {
        Self { highest: AtomicU64::new(highest.0), least: AtomicU64::new(0) }
    }

    /// The largest token seen so far from an exclusive holder.
    pub fn highest(&self) -> FencingToken {
        FencingToken(self.highest.load(Ordering::SeqCst))
    }

    /// Admits an exclusive holder, and remembers its token.
    ///
    /// # Errors
    /// [`StaleToken`] if the gate has already admitted a newer holder.
    pub fn admit(&self, token: FencingToken) -> Result<(), StaleToken> {
        // Write `highest` before reading `least`. If `admit_shared` runs at the same time, at least one of the two
        // calls sees the other's update.
        let highest = self.highest.fetch_max(token.0, Ordering::SeqCst);
        let highest = highest.max(self.least.load(Ordering::SeqCst));
        if highest > token.0 { Err(StaleToken { token, highest: FencingToken(highest) }) } else { Ok(()) }
    }

    /// Admits the holder of a shared lock or of a permit. `floor` is the [`fence_floor`](crate::Held::fence_floor) of
    /// the holder's lock. After this call, the gate rejects every exclusive holder whose token is `floor` or
    /// smaller.
    ///
    /// # Errors
    /// [`StaleToken`] if the gate has already admitted a newer exclusive holder.
    pub fn admit_shared(&self, floor: FencingToken) -> Result<(), StaleToken> {
        self.least.fetch_max(floor.0.saturating_add(1), Ordering::SeqCst);
        let highest = self.highest();
        if highest > floor { Err(StaleToken { token: floor, highest }) } else { Ok(()) }
    }
}

/// The error for a rejected token: a later holder has already used the resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleToken {
    /// The rejected token.
    pub token: FencingToken,
    /// The largest token that the gate has seen.
    pub highest: FencingToken,
}

impl fmt::Display for StaleToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the fencing token {} is stale, because the resource has seen {}", self.token, self.highest)
    }
}

impl std::error::Error for StaleToken {}

/// Converts a [`StaleToken`] to an [`ErrorKind::LeaseLost`] error.
impl From<StaleToken> for Error {
    fn from(stale: StaleToken) -> Self {
        let message = "a later holder has already used this resource; change nothing, and acquire the lock again; if \
                       new holders are refused too, the lock's store was restored, so set token_offset in its URL";
        Error::new(ErrorKind::LeaseLost, message).with_source(stale)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two holders each increment a number. Both holders read the number before the first one writes.
    fn add_twice(gate: &Gate, with_fenced_reads: bool) -> (u32, u32) {
        let first = FencingToken(1);
        let second = FencingToken(2);
        let mut number = 0;
        let mut accepted = 0;
        let mut seen = [0, 0];
        for (seen, token) in seen.iter_mut().zip([first, second]) {
            if with_fenced_reads {
                gate.admit(token).unwrap();
            }
            *seen = number;
        }
        for (seen, token) in seen.into_iter().zip([first, second]) {
            if gate.admit(token).is_ok() {
                number = seen + 1;
                accepted += 1;
            }
        }
        (number, accepted)
    }

    #[test]
    fn only_fenced_reads_prevent_lost_updates() {
        assert_eq!(add_twice(&Gate::new(), false), (1, 2), "two writes were accepted, and one was lost");
        assert_eq!(add_twice(&Gate::new(), true), (1, 1));
    }

    #[test]
    fn a_shared_holder_invalidates_only_earlier_exclusive_holders() {
        let gate = Gate::new();
        let token = FencingToken;
        gate.admit(token(5)).unwrap();
        // The last writer's token is 5, so the fence floor of later readers is 5. If the store no longer knows the
        // writer's token, the readers get a larger fence floor, such as 9.
        for floor in [5, 5, 9] {
            gate.admit_shared(token(floor)).unwrap();
            gate.admit_shared(token(5)).unwrap();
            assert_eq!(gate.admit(token(5)).unwrap_err().token, token(5));
        }
        gate.admit(token(11)).unwrap();
        assert_eq!(gate.admit_shared(token(9)).unwrap_err().highest, token(11));
        gate.admit_shared(token(11)).unwrap();
    }
}
