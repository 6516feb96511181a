//! [`Rule`]: what a run can get wrong, and the situation in which it can.

/// Each rule names its situation. The code that judges the rule reports that situation with
/// [`Model::meet`](super::model::Model::meet).
macro_rules! rules {
    ($($rule:ident: $situation:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum Rule {
            $($rule,)*
        }

        pub(super) const SITUATIONS: &[(Rule, &str)] = &[$((Rule::$rule, $situation),)*];
    };
}

/// A store has seen the situation of a rule.
#[derive(Debug)]
pub(super) struct Sighting {
    pub(super) rule: Rule,
    pub(super) violation: Option<String>,
}

rules! {
    OneHolder: "a call wants a lock that has a valid holder",
    SmallestLimitCounts: "permits with different limits are held together",
    NobodyOvertakesAWaiter: "a reader or a permit is queued, although the holders have room for it",
    PostsKeepTheRules: "a client posts its edits to an inbox",
    IdStaysInItsSession: "a call adds an entry in a second session",
    TokensGrow: "a key gets a further token",
    StoreKeepsValidLease: "a lease is extended",
    NewGuardIsValid: "a call returns a guard after a pause",
    LooseWorkKeepsItsLock: "a call wants a lock while the work of a failed or cancelled body goes on",
    LossStopsTheBody: "a body loses its lock",
    LeaseIsRenewedInTime: "a renewal is due during a fault",
    LeaseOutlastsShortOutages: "a holder loses its lock",
    SlowStoreCostsNoLock: "each reply to a holder is slow for three TTLs",
    FullTtlFollowsAWait: "a lease that was short after a wait is extended",
    BreakIsNoticed: "the operator breaks a running holder",
    HoldEndsAtItsLimit: "a hold reaches its max_hold",
    CallEndsAtItsLimit: "a call reaches its wait_at_most",
    HealthyCallSucceeds: "a call runs after the faults have ended",
    UsedClientWorksLikeANewOne: "a service with short time limits has met an outage",
    OverloadLeavesProgress: "several clients send five times the calls that the store can serve",
    MemberGetsItsOwnAnswer: "a caller leaves a write that it shares with others",
    FreeLockIsGranted: "a lock becomes free for a waiter",
    WaiterOutlastsRefusals: "a queued call meets a short fault in a run with refusals",
    AbandonedEntryIsRemoved: "a process no longer wants a lock, soon after a fault",
    OneAdoption: "a second call wants to adopt a ticket",
    CallerGetsOutput: "a body returns under a valid lock",
    BodyRunsOnce: "a call wants work that has succeeded",
    OnlyDoneWorkIsSkipped: "a call skips its work",
    JobStaysDone: "a new client looks for a confirmed success",
    RunCountsForItsPeriod: "a run begins after the period in which it was called",
    EachPeriodRuns: "a spawned job lives through a healthy period",
    FailedWorkIsRepeated: "the first attempt of a healthy period fails",
    AttemptsAreLimited: "a period uses its last attempt",
    OnlyDueTimesRun: "a job with a schedule is added between two of its times",
    InterruptionUsesNoAttempt: "a rollout stops a healthy run three times",
    ChangedScheduleRepeatsNothing: "a healthy job changes its schedule after a run",
    PausedTimeDoesNotRun: "a pause covers a time of a healthy job",
    RetryGivesNewAttempts: "the operator retries a time of a healthy job",
    JobStaysForItsTime: "a call wants a lock during its at_least",
    JobEndsAtItsTime: "the operator sees a finished job",
    TicketStaysForItsTime: "a call uses a live ticket",
    StepEndsWithItsLock: "a step runs under a ticket",
    ElectionOutlastsOutages: "a candidate leads after a fault",
    CandidateStays: "a candidate in the background loses its lock",
    HolderIsShownAsItIs: "the operator sees a running holder",
    NothingIsLeftBehind: "a store still has entries when all calls have ended",
    OnlyUnusedRecordsArePurged: "a purge deletes a record",
    WaitersAreServed: "the clients of a run with faults take all locks again",
    DeadlockIsReal: "a healthy scope is told of a deadlock",
    DeadlockIsFound: "a healthy scope waits in a cycle",
    NoPanic: "a run ends",
}
