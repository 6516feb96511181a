//! [`Fault`]: a deliberate violation of a rule.

/// A deliberate violation of a rule by the clients or the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Breaks E6: a waiter starts counting the TTL when it sends a request, even if that request gets no reply.
    CountsFromUnansweredRefresh,
    /// Breaks E2: after the store has purged a record, the version numbers start over.
    VersionsRepeat,
    /// Breaks R1: a client cancels an acquisition and then acquires the lock with the same id.
    AcquiresAfterWithdrawing,
    /// Breaks R2: a refresh recreates a queue entry that no longer exists.
    RefreshCreates,
    /// Breaks R3: a client that cancels an acquisition skips the write if there is no entry to remove. As a result, a
    /// delayed acquire request can still succeed.
    WithdrawalWritesNothing,
    /// If the reply to a refresh is lost, the waiter joins the queue again under a new id, and leaves its old entry
    /// behind.
    LostRefreshIsForgotten,
    /// Breaks F1: a new holder gets the same fencing token as the previous holder.
    TokensRepeat,
    /// Breaks T2: a lease gets all the tokens that it requests, however far they reach beyond the clock.
    RangesRunAhead,
    /// Breaks E2: a store that removes idle records compares the last token of a new lease with the removed token,
    /// instead of the first.
    ComparesEndOfRange,
    /// Breaks C2: a client trusts the store's clock right after the clock has jumped.
    TrustsClockAfterJump,
    /// Breaks C2: a renewal keeps the lease's old expiry time if it is later than the new one.
    RenewalKeepsLaterEnd,
    /// Breaks C3: a client reads the store's clock only once, instead of once per TTL.
    ReadsClockOnce,
    /// Breaks C3: a holder ignores the store's clock when it computes the end of its lease.
    IgnoresTimeInReply,
    /// Breaks V1: a holder starts counting the TTL when the reply arrives instead of when it sends the request.
    CountsFromReply,
    /// Breaks V3: a late renewal revives a lease that was lost.
    LateRenewalRevives,
    /// Breaks E5: a waiter never refreshes its queue entry.
    NeverRefreshes,
    /// Breaks G2: a withdrawal goes through the gate, so it does not stop a take that still waits.
    WithdrawsAtGate,
    /// Breaks G1: a take does not check that the store's clock has passed the last token.
    TakeIgnoresLastToken,
}
