//! [`Flaw`]: the bugs that the tests inject into a backend.

macro_rules! flaws {
    ($($flaw:ident),* $(,)?) => {
        /// A bug that the tests inject into a backend.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Flaw {
            $($flaw),*
        }

        impl Flaw {
            /// All bugs.
            pub(crate) const ALL: &[Flaw] = &[$(Flaw::$flaw),*];
        }
    };
}

flaws! {
    // Harness.
    SameClientTwice,
    // Granting of locks.
    RaceLost, OwnLocksDoNotCount, ExpiredLockForAllWaiters, ExclusiveIsShared, SharedIsExclusive, OnePermitTooMany,
    DisagreementIgnored, LimitsIgnored, ReadersOvertake, HandOverSkipsBlockedWaiters, EachProcessForItself,
    PermitFreedTwice, PermitTakenTwice, ExpiredHoldersDisagree, ExpiredWaitersDisagree, PermitLimitCutTo16Bits,
    AtMost32Permits, PermitWakeUpsAreMerged, ExpiredWriterBlocksReaders,
    // Keys.
    LowerCase, CutKey, SwallowedSlash, NestedKeys, EmojiAreEqual, KeysByChecksum, EscapedKeyCut, ListCutsLongKeys,
    QueueNamedLikeALock, HoldersFoundByPrefix,
    // Duration of leases.
    LongTtl, ShortTtl, TtlInWholeSeconds, TtlOverflows, TtlRoundedDown, RenewalsAddUp, RenewalNotStored,
    RenewalLastsLikeAQueueEntry, AnyReaderRenews, RenewTakesOver, RenewRevives, LateRenewRevives, RenewalIgnoresBreak,
    RenewalForgetsTheMode, ReadersShareAnExpiry, RenewsForever, LocksShareADeadline, ClientWallClock,
    NewWaiterExtendsTheHolder, TryShortensTheLease, TryTakesOverHalfway, ReadersShareTheLongestTtl,
    RestartUndoesRenewals, QueueExpiresAfterTheLastJoin, KeyKeepsTheTtlOfTheQueueEntry, RenewalsOneAtATime,
    ReaderRenewalSetsTheKeyTtl, ReaderRenewalKeepsTheKeyTtl, PermitRenewalSetsTheKeyTtl, PermitRenewalKeepsTheKeyTtl,
    // Not a bug: a backend that needs three round trips per renewal, on a pool of two connections, must pass.
    SlowRenewalsTwoAtATime,
    // Holders that trust their lease for too long.
    ValidFromReply, RenewalValidFromReply, ValidFromTheStartOfTheWait, HandOverBelievedLonger, LateGrantBelieved,
    LostByReplyOnly, UnansweredRenewalExtends, AdoptionValidFromReply,
    // Releases.
    ReleaseForgotten, ReleaseOfAnother, BrokenLockIsReleased, SecondReleaseOfAnother, ReleaseChecksThenDeletes,
    RenewalEndsAReleasedLease, ReleaseWaitsForRenewals, CloseFailsTwice, ExpiredLeaseNotReleased,
    // Parked locks.
    ParkReleases, ParkKeepsTheTtl, AdoptsAnyHolder, ProlongNotStored, RepeatedAdoptionFails, ProlongAlwaysSucceeds,
    StepSetsItsTime, StepReadsThenWrites, StepNotStored, AdoptsAFreeLock, ParksAFreeLock, AdoptionNeverInDoubt,
    ParkingNeverInDoubt, ParksForADayAtMost,
    // Notes.
    NoteCreationOverwrites, MissingNoteMatchesAny, NotesComparedWithoutCase, NoteReadThenWritten, NotesCutAt4K,
    NoteInThePlaceOfItsLock, NotesBelongToTheirClient, NoteExpiresWithItsLock, RestartLosesNotes, NoteNeverInDoubt,
    NoteSwapIsResent, FailedNoteReadFindsNothing, FailedNoteListIsEmpty, DroppedNoteReadMixesReplies, NotesAreCached,
    WrittenNotesAreCached, VersionedSwapReadsBack,
    // Purging.
    DeleteIgnoresTheVersion, DeleteRemovesTheNote, DeleteChecksThenRemoves, DeleteAlwaysReportsSuccess,
    DeleteNeedsAnOldRecord, DeleteRemovesNestedKeys, DeleteNeedsAnIdleRecord, UnusedScanReturnsNotes,
    UnusedScanHasNoClock, UnusedScanOnlyIdle, UnusedScanIgnoresItsTime, UnusedTimeOverflows, SameRecordKeepsItsTime,
    UnusedScanIgnoresPrefix, UnusedScanFailsAtGarbage, UnusedScanTakesGarbageForIdle, UnusedScanPagesByOffset,
    UnusedScanTakesSecondsForMilliseconds, PurgeOfManyIgnoresVersions,
    // Fencing tokens.
    TokenConstant, TokenResetByExpiry, TokenResetByBreak, TokensOnlyCount, TokensInMilliseconds, TokenOfEachClient,
    TokenOfEachMode, TokenOfEachCall, TokenShared, TokenRenewed, TokenInSecondTrip, RangeNotReserved, RangeOfAnySize,
    FloorIsOwnToken, FloorOfWaiterIsOwnToken, FloorFromTheStartOfTheWait, WrongTokenShown,
    // Waiting.
    NeverWoken, ListensTooLate, RemovedWaiterNotNotified, CancelledWaitEndsNotifications, LongKeysWakeNobody,
    BreakWakesNobody, OnlyReleasesNotify, WakesEverybody, WakesOtherQueues, WaitsUseUpConnections, WaiterLeftBehind,
    LockLeftWhenCancelled, Lifo, WritersFirst, ServesItselfFirst, PlaceNotRefreshed, RefreshMovesToTheEnd,
    WaitersOutliveTheirTtl, WaitersKeepTheirLongTtl, QueuedReportedOnce, WaitEndsWithOpTimeout, WaitEndsAfterTenSeconds,
    CancelClosesTheConnection, BlocksTheThread, QueueOfAHundred, PermitWakeLost, PermitNoticedLate, WakesFirstPoller,
    TermsOfFirstRequest, FailureEndsNotifications, QueueEntriesLastFiveSeconds, WaiterKeepsOneOfTenConnections,
    // `inspect`, `list` and `break_lock`.
    WrongHolderShown, LeaseStartsWithTheWait, InspectJoinsEarlierRead, ListWithoutWaiters, ListForgetsHandOvers,
    ListForgetsOtherReaders, RemainingOfTheLastHolder, ListIgnoresRenewals, ListEndsAtEmptyPage, LabelWithoutQuotes,
    RemainingFromTheGrant, DroppedInspectMixesReplies, ListStopsEarly, ListPagesByOffset, ListIgnoresPrefix,
    ListPrefixIsAPattern, ListEndsAtGarbage, OverwritesGarbage, BreaksWhoeverHolds, BreakRemovesAllHolders,
    BreakIgnoresWaiters, ListRangeEndsEarly, ListEndsAtOneMegabyte, OnlyTwentyHolders, HoldersSortedByExpiry,
    ListCountsTheCallersTime, BreakFindsExpiredHolders,
    // Record store.
    VersionsCountedPerKey, VersionIsAHash, VersionComparedByPrefix, VersionFromSecondRequest, BatchCountsByKey,
    SwapReadsThenWrites, SwapWithoutCondition, RecordLimitedTo64K, ClockInMilliseconds, IdleRecordsRemoved,
    IdleRecordsRemovedSoon, DuplicateCounts, VersionsStartOver, BatchResultsSorted, BatchCutShort,
    ConflictReturnsOwnRecord, WriteShowsTheEarlierTime, ClockSentAfterReply, IdleSwapWithoutCondition,
    // Failed connections and servers.
    RetryLocksItselfOut, RetryTakesOwnLock, RetryRevivesItsLease, DoubtNotReported, AcquireInDoubtLeft,
    SecondErrorHidesTheFirst, WithdrawalDisturbsOthers, LostReleaseForgotten, LostReleaseIsLoss, LostUndoForgotten,
    RenewalUnansweredIsLoss, WithdrawnTwiceFails, RefusedIsHeld, WaitsForever, BreakWaitsForever, DeadForGood,
    DeadAfterRestart, AcquireHidesOutages, SleepsAfterAnOutage, OutageIsPermanent, TtlInSecondRequest,
    BrokenConnectionNotInDoubt, SleepsAfterARestart, RenewalIgnoresItsLimit, FailedTryLeavesAWaiter, RetryMovesToTheEnd,
    // Refused writes.
    RefusedNoteIsWritten, RefusedBreakFindsNobody, RefusedProlongSucceeds, RefusedWriteLeavesATrace,
    HarnessRefusesNothing, RefusedRenewalSucceedsUnseen, RefusedProlongSucceedsUnseen,
    // A check in one request, and an action without a condition in the next.
    CreateReadsThenWrites, IdleRecordReadsThenWrites, TakesIdleLockInTwoSteps, TakesExpiredLockInTwoSteps,
    JoinsReadersInTwoSteps, BatchReadsThenWrites, ProlongChecksThenWrites,
    // Loose comparisons.
    VersionComparedByOrder, VersionCutTo16Bits, VersionComparedBySuffix, BreakComparesIdsByPrefix,
    KeysWithoutPunctuation,
    // Basic mistakes.
    StaleReads, TryWaits, TryHangs, WaitBlocksBriefly, CallsBlockBriefly, WakesOneWaiter, WakesThreeWaiters,
    TryWaitsBriefly, WithdrawalBlocksBriefly, SwapReturnsTheOldVersion, WithdrawalFreesAnyHolder, QueueSortedAsText,
    FailedTrySetsTheTtl, WaitNotReported, DeathIsOnlyDeclared,
    // Passwords and certificates.
    PasswordTold, PasswordInDebug, AnyCertificateWillDo,
    // Sessions.
    NewSessionValidFromReply, KeepAliveValidFromReply, NewLeaseOutlivesItsSession, SessionEndNotNoticed,
    HeldEntryNotWatched, CancelledWaitEndsTheWatch, GrantDetachesTheEntry, EndedWaiterHolds, EndedWaiterFails,
    SessionTtlCapped, ErrorEndsTheWatch, RestartEndsWatches, NoCleanUp, CleanUpOfOtherSessions,
    EndedSessionIsUnexpected, EndLeavesTheSession, RevisionsSortedAsText,
    // The store with the optional parts.
    SwapIgnoresTheInbox, PostSetsItsOwnVersion, PostReplacesTheLastOne, PostInserts, SwapLeavesTheInbox,
    KeepsTheFirstText, ConflictLacksTheInbox, BulkReadLacksTheInbox, SwapAndKeepNotifiesNobody,
    KeptVersionFromSecondRequest, NoteVersionFromSecondRequest, VersionedSwapReadsThenWrites, NoteVersionsStartOver,
    ScanDropsSkippedNotes, ScanPrefixIsAPattern, OnlyTheFirstConnectionSeesARestart, PauseEndsEarly,
    PauseIsNeverAskedFor, FailoverNotCounted, EachRequestIsAFailover,
    // The `SessionStore`.
    WatchStartsAtThePresent, RestoredWatchLosesEvents, HandOverReturnsTheOldRead, HandOverIgnoresItsOwnEntry,
    MoveProvesAHandOver, EndOfBothEntriesProvesAHandOver, DeleteComparesOnlyTheName, DroppedWatchStaysOpen,
    WatchesBeginLate, DroppedWatchStaysUntilItsEvent, WatchHangsAfterACompaction, SilentConnectionKept,
    InspectDropsVanishedEntries, KeysDropVanishedEntries,
    // The store on a TCP server. These come last.
    NoTimeLimits, NeverInDoubt, ConnectionKeptAfterATimeout, SwapIsResent, BrokenConnectionKept,
    ClosedConnectionIsNoRecord, WaitForTheConnectionHasNoLimit, BrokenConnectionIsAConflict, FailedReadUsesTheLastCopy,
    FailedScanIsEmpty, ValuesCutAt16K, KeysLoseTrailingSpaces, VersionOfTheText, VersionsComparedWithoutCase,
    WaitReturnsAtOnce, BatchNeverInDoubt, BatchWithoutCondition, BatchOverwritesInsteadOfCreating,
    BatchAnsweredInKeyOrder, BulkReadMovesMissingRecordsToTheEnd, BulkReadsFromAReplica, ScanUsedNeedsOneHolder,
    BatchKeepsTheTime, DeleteInTwoRequests, FailedDeleteIsAConflict, FailedUnusedScanIsEmpty, DeleteHasNoTimeLimit,
    UnusedScanHasNoTimeLimit, RefusalIsASuccess, RefusalIsAConflict, RefusedBatchIsASuccess, RefusedDeleteIsAConflict,
    DatabaseSelectedOnlyOnce, ClockInTheLocalTimeZone, KeysFollowTheLocale, BatchLocksRowsInTheGivenOrder,
    TableCreatedAfterACheck, TableReplacedAfterACheck, SentIsTakenAfterTheReply, BulkReadHasNoClock,
    // The same store, with notifications.
    OnlyTheSharedNotifierWakes, SilentSubscriptionKept, NeverSubscribesAgain, NewSubscriptionWakesNobody,
    WakesBeforeItSubscribesAgain,
}

impl Flaw {
    /// Whether this bug is in code that a backend without a queue does not have.
    #[rustfmt::skip]
    pub(crate) fn needs_a_queue(self) -> bool {
        use Flaw::*;
        self.is_of_the_session_store() || self.is_of_an_optional_part() || self.needs_a_subscription() || matches!(
            self,
            // The order of the queue.
            Lifo | WritersFirst | ServesItselfFirst | ReadersOvertake | QueueSortedAsText | RefreshMovesToTheEnd
            | RetryMovesToTheEnd
            // Queue entries.
            | ExpiredWaitersDisagree | NewWaiterExtendsTheHolder | QueueExpiresAfterTheLastJoin | PlaceNotRefreshed
            | WaitersOutliveTheirTtl | WaitersKeepTheirLongTtl | QueueEntriesLastFiveSeconds | QueueOfAHundred
            | ListWithoutWaiters | BreakIgnoresWaiters | FailedTryLeavesAWaiter
            // The write that turns a queue entry into a lease.
            | ExpiredLockForAllWaiters | HandOverSkipsBlockedWaiters | KeyKeepsTheTtlOfTheQueueEntry
            | FloorFromTheStartOfTheWait | LeaseStartsWithTheWait | ListForgetsHandOvers
            // Notifications of a grant, and `RecordStore::wait_for_change`.
            | LateGrantBelieved | ListensTooLate | RemovedWaiterNotNotified | LongKeysWakeNobody | BreakWakesNobody
            | OnlyReleasesNotify | PermitWakeUpsAreMerged | WakesEverybody | WakesOtherQueues | WakesOneWaiter
            | WakesThreeWaiters | WaitBlocksBriefly | WaitReturnsAtOnce
        )
    }

    /// Whether this bug depends on the record that a client has read earlier.
    pub(crate) fn needs_past_records(self) -> bool {
        use Flaw::*;
        matches!(
            self,
            IdleRecordReadsThenWrites | TakesIdleLockInTwoSteps | TakesExpiredLockInTwoSteps | JoinsReadersInTwoSteps
        )
    }

    /// Whether the backend with this bug shows no remaining time in `inspect`, which is allowed.
    pub(crate) fn hides_remaining(self) -> bool {
        matches!(self, Flaw::RefusedRenewalSucceedsUnseen | Flaw::RefusedProlongSucceedsUnseen)
    }

    /// Whether this bug belongs to the store on a TCP server.
    pub(crate) fn is_remote(self) -> bool {
        self as usize >= Flaw::NoTimeLimits as usize
    }

    /// Whether this bug belongs to the store on a TCP server whose clients subscribe to notifications.
    pub(crate) fn needs_a_subscription(self) -> bool {
        self as usize >= Flaw::OnlyTheSharedNotifierWakes as usize
    }

    /// Whether this bug belongs to the store with the optional parts.
    pub(crate) fn is_of_an_optional_part(self) -> bool {
        (Flaw::SwapIgnoresTheInbox as usize..Flaw::WatchStartsAtThePresent as usize).contains(&(self as usize))
    }

    /// Whether this bug belongs to the `SessionStore`.
    pub(crate) fn is_of_the_session_store(self) -> bool {
        (Flaw::WatchStartsAtThePresent as usize..Flaw::NoTimeLimits as usize).contains(&(self as usize))
    }

    /// Whether this bug applies only to backends with sessions.
    pub(crate) fn is_about_sessions(self) -> bool {
        use Flaw::*;
        matches!(
            self,
            KeepAliveValidFromReply
                | NewSessionValidFromReply
                | NewLeaseOutlivesItsSession
                | SessionEndNotNoticed
                | HeldEntryNotWatched
                | CancelledWaitEndsTheWatch
                | GrantDetachesTheEntry
                | EndedWaiterHolds
                | EndedWaiterFails
                | SessionTtlCapped
                | ErrorEndsTheWatch
                | RestartEndsWatches
                | NoCleanUp
                | CleanUpOfOtherSessions
                | EndedSessionIsUnexpected
                | EndLeavesTheSession
                | RevisionsSortedAsText
        )
    }
}
