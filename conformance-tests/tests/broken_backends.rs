//! Checks that each broken backend fails the case that tests for its bug.
#![allow(clippy::unwrap_used)]

mod broken;

use broken::{Flaw, Harness as Broken, Remote, WithoutProxy};
use dlock_conformance::{Case, Harness, Outcome, cases, run, run_case};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tempfile::TempDir;

/// Each case, and the bugs that it must detect.
#[rustfmt::skip]
const CAUGHT: &[(&str, &[Flaw])] = &[
    ("harness::record_store_reads_and_swaps", &[Flaw::SwapReturnsTheOldVersion]),
    ("harness::clients_are_separate", &[Flaw::SameClientTwice]),
    ("basics::read_sees_the_change_before_it", &[Flaw::StaleReads]),
    ("basics::try_does_not_wait", &[Flaw::TryWaits, Flaw::TryWaitsBriefly]),
    ("basics::other_tasks_run_during_a_call", &[Flaw::WaitBlocksBriefly, Flaw::CallsBlockBriefly, Flaw::WithdrawalBlocksBriefly]),
    ("similar::holder_ids_are_compared_exactly", &[Flaw::BreakComparesIdsByPrefix]),
    ("similar::versions_are_compared_exactly",
        &[Flaw::VersionComparedByOrder, Flaw::VersionCutTo16Bits, Flaw::VersionComparedBySuffix, Flaw::VersionsComparedWithoutCase]),
    ("atomicity::one_of_many_swaps_succeeds_in_every_state", &[Flaw::CreateReadsThenWrites, Flaw::IdleRecordReadsThenWrites]),
    ("atomicity::one_of_many_tries_succeeds_in_every_state", &[Flaw::CreateReadsThenWrites, Flaw::IdleRecordReadsThenWrites]),
    ("atomicity::delayed_request_does_not_take_a_used_lock_from_its_holder",
        &[Flaw::TakesIdleLockInTwoSteps, Flaw::JoinsReadersInTwoSteps]),
    ("atomicity::delayed_request_does_not_take_an_expired_lock_from_its_holder", &[Flaw::TakesExpiredLockInTwoSteps]),
    ("exclusion::second_try_names_the_holder", &[Flaw::RaceLost]),
    ("exclusion::second_request_of_the_same_client_finds_the_lock_held", &[Flaw::OwnLocksDoNotCount]),
    ("exclusion::keys_that_differ_in_any_byte_are_different_locks",
        &[Flaw::LowerCase, Flaw::CutKey, Flaw::SwallowedSlash, Flaw::NestedKeys, Flaw::EmojiAreEqual, Flaw::KeysByChecksum,
            Flaw::KeysWithoutPunctuation, Flaw::EscapedKeyCut, Flaw::ListCutsLongKeys]),
    ("exclusion::keys_are_independent_of_the_data_of_other_locks", &[Flaw::QueueNamedLikeALock]),
    ("exclusion::released_lock_is_free_for_everybody", &[Flaw::ReleaseForgotten]),
    ("exclusion::lock_of_a_crashed_client_goes_to_one_waiter", &[Flaw::ExpiredLockForAllWaiters]),
    ("exclusion::one_task_of_a_client_holds_the_lock_at_a_time", &[Flaw::TokenConstant]),
    ("exclusion::one_client_holds_the_lock_at_a_time", &[Flaw::ExclusiveIsShared]),
    ("exclusion::clients_with_different_prefixes_are_separate", &[Flaw::ListIgnoresPrefix]),
    ("lease::unrenewed_lease_ends_at_its_ttl", &[Flaw::LongTtl, Flaw::ShortTtl]),
    ("lease::long_lease_lasts_for_its_whole_ttl", &[Flaw::TtlInWholeSeconds, Flaw::TtlOverflows]),
    ("lease::renewed_lease_outlives_three_ttls", &[Flaw::RenewalNotStored]),
    ("lease::lock_of_a_dead_holder_is_free_after_many_renewals", &[Flaw::RenewalsAddUp]),
    ("lease::renewal_fails_once_another_client_holds", &[Flaw::RenewTakesOver]),
    ("lease::late_release_does_not_affect_the_next_holder", &[Flaw::ReleaseOfAnother]),
    ("lease::second_release_does_not_affect_the_next_holder", &[Flaw::SecondReleaseOfAnother]),
    ("lease::delayed_release_does_not_affect_the_next_holder", &[Flaw::ReleaseChecksThenDeletes]),
    ("lease::renewal_during_a_release_does_not_restore_the_lock", &[Flaw::RenewRevives]),
    ("lease::release_does_not_wait_for_a_renewal", &[Flaw::ReleaseWaitsForRenewals]),
    ("lease::validity_ends_before_the_next_grant", &[Flaw::ValidFromReply, Flaw::TryTakesOverHalfway]),
    ("lease::validity_ends_before_the_next_grant_on_a_slow_connection",
        &[Flaw::RenewalValidFromReply, Flaw::KeepAliveValidFromReply, Flaw::NewSessionValidFromReply, Flaw::AdoptionValidFromReply]),
    ("lease::validity_of_a_later_lease_ends_with_its_session", &[Flaw::NewLeaseOutlivesItsSession]),
    ("lease::validity_after_a_repeated_acquire_ends_before_the_next_grant",
        &[Flaw::HandOverBelievedLonger, Flaw::RetryRevivesItsLease]),
    ("lease::validity_of_a_dead_client_ends_before_the_next_grant", &[Flaw::RenewsForever]),
    ("lease::validity_of_a_handed_over_lease_ends_before_the_next_grant",
        &[Flaw::HandOverBelievedLonger, Flaw::ValidFromTheStartOfTheWait]),
    ("lease::handed_over_lease_gets_its_whole_ttl", &[Flaw::HandOverBelievedLonger]),
    ("lease::ttl_is_rounded_up_and_limits_are_checked", &[Flaw::TtlRoundedDown]),
    ("lease::locks_of_one_client_are_independent", &[Flaw::LocksShareADeadline]),
    ("lease::lost_locks_are_noticed_among_many", &[Flaw::BatchResultsSorted, Flaw::BatchCutShort]),
    ("lease::renewal_after_the_deadline_fails", &[Flaw::LateRenewRevives]),
    ("lease::holder_is_notified_that_its_session_ended", &[Flaw::SessionEndNotNoticed]),
    ("lease::idle_client_continues_after_its_session_ended", &[Flaw::EndedWaiterFails]),
    ("expiry::every_kind_of_lease_ends_after_its_deadline", &[Flaw::HandOverBelievedLonger, Flaw::RenewalNotStored]),
    ("expiry::every_kind_of_lease_gets_its_whole_ttl", &[Flaw::RenewalLastsLikeAQueueEntry]),
    ("expiry::data_of_a_lock_lasts_as_long_as_its_entries",
        &[Flaw::QueueExpiresAfterTheLastJoin, Flaw::KeyKeepsTheTtlOfTheQueueEntry]),
    ("expiry::longest_ttl_is_granted_in_full_or_refused", &[Flaw::SessionTtlCapped]),
    ("expiry::short_ttl_of_a_neighbour_does_not_shorten_other_entries", &[Flaw::ReadersShareAnExpiry]),
    ("expiry::calls_of_other_clients_do_not_extend_a_lease", &[Flaw::ReadersShareTheLongestTtl]),
    ("expiry::dead_waiters_delay_others_only_until_their_entries_expire", &[Flaw::QueueEntriesLastFiveSeconds]),
    ("expiry::expired_lock_goes_to_the_first_waiter", &[Flaw::ReadersOvertake]),
    ("expiry::first_call_after_an_expiry_ignores_the_expired_entry",
        &[Flaw::ExpiredHoldersDisagree, Flaw::ExpiredWaitersDisagree]),
    ("expiry::expired_entries_are_not_shown", &[Flaw::QueueEntriesLastFiveSeconds]),
    ("sessions::holder_notices_a_break_at_any_time", &[Flaw::HeldEntryNotWatched]),
    ("sessions::holder_notices_a_break_after_a_fault", &[Flaw::ErrorEndsTheWatch]),
    ("sessions::holder_notices_a_break_after_a_restart", &[Flaw::RestartEndsWatches]),
    ("sessions::clean_up_keeps_the_entries_that_are_in_use", &[Flaw::CleanUpOfOtherSessions]),
    ("sessions::clean_up_deletes_the_entries_that_are_not_in_use", &[Flaw::NoCleanUp]),
    ("sessions::session_ends_if_its_clean_up_keeps_failing", &[Flaw::NoCleanUp]),
    ("sessions::every_call_copes_with_an_ended_session", &[Flaw::EndedSessionIsUnexpected]),
    ("tokens::grow_after_a_release", &[Flaw::TokenConstant]),
    ("tokens::grow_after_an_expiry", &[Flaw::TokenResetByExpiry]),
    ("tokens::grow_after_a_long_pause", &[Flaw::TokenResetByExpiry]),
    ("tokens::grow_after_a_break", &[Flaw::TokenResetByBreak]),
    ("tokens::grow_across_clients", &[Flaw::TokenOfEachClient]),
    ("tokens::grow_after_a_restart", &[Flaw::TokensOnlyCount]),
    ("tokens::grow_across_modes", &[Flaw::TokenOfEachMode]),
    ("tokens::grow_across_permits", &[Flaw::TokenShared]),
    ("tokens::grow_after_a_purge", &[Flaw::VersionsCountedPerKey]),
    ("tokens::grow_after_a_loss_of_data", &[Flaw::TokensOnlyCount, Flaw::TokensInMilliseconds]),
    ("tokens::grow_past_the_whole_range_of_a_lease", &[Flaw::RangeNotReserved]),
    ("tokens::delayed_try_gets_the_token_of_its_turn", &[Flaw::TokenInSecondTrip]),
    ("tokens::renewal_keeps_the_token", &[Flaw::TokenRenewed]),
    ("tokens::inspect_shows_the_token_of_the_holder", &[Flaw::WrongTokenShown]),
    ("tokens::reader_has_the_last_exclusive_token_as_its_floor",
        &[Flaw::FloorIsOwnToken, Flaw::FloorOfWaiterIsOwnToken, Flaw::FloorFromTheStartOfTheWait]),
    ("ranges::next_lease_begins_after_the_range_at_any_speed", &[Flaw::RangeOfAnySize]),
    ("ranges::tokens_do_not_run_ahead_of_the_clock", &[Flaw::RangeOfAnySize]),
    ("waiting::released_lock_goes_to_the_waiter_in_time", &[Flaw::NeverWoken, Flaw::LongKeysWakeNobody]),
    ("waiting::broken_lock_goes_to_the_waiter_in_time", &[Flaw::BreakWakesNobody]),
    ("waiting::release_while_a_waiter_joins_is_noticed", &[Flaw::ListensTooLate]),
    ("waiting::lock_of_a_crashed_holder_goes_to_the_waiter", &[Flaw::NeverWoken, Flaw::GrantDetachesTheEntry]),
    ("waiting::limited_wait_ends_in_time_and_leaves_nothing", &[Flaw::WaiterLeftBehind]),
    ("waiting::waiters_are_granted_in_order_of_arrival", &[Flaw::Lifo, Flaw::WritersFirst]),
    ("waiting::waiter_keeps_its_place_for_longer_than_its_ttl", &[Flaw::PlaceNotRefreshed, Flaw::RefreshMovesToTheEnd, Flaw::WaitEndsWithOpTimeout]),
    ("waiting::waiter_gets_the_lock_after_a_long_wait",
        &[Flaw::WaitEndsAfterTenSeconds, Flaw::TryShortensTheLease, Flaw::RenewalLastsLikeAQueueEntry]),
    ("waiting::brief_failures_do_not_end_a_long_wait", &[Flaw::QueuedReportedOnce]),
    ("waiting::wait_continues_after_an_outage", &[Flaw::OutageIsPermanent, Flaw::RetryMovesToTheEnd]),
    ("waiting::cancelled_waiter_does_not_delay_others", &[Flaw::WaiterLeftBehind]),
    ("waiting::cancelled_waiter_does_not_end_other_waits_of_its_client",
        &[Flaw::CancelClosesTheConnection, Flaw::CancelledWaitEndsNotifications]),
    ("waiting::crashed_waiter_delays_others_by_one_ttl_at_most", &[Flaw::WaitersOutliveTheirTtl]),
    ("waiting::crashed_waiter_with_a_long_ttl_delays_others_by_15_s_at_most", &[Flaw::WaitersKeepTheirLongTtl]),
    ("waiting::new_waiters_do_not_extend_the_lease_of_a_dead_holder", &[Flaw::NewWaiterExtendsTheHolder]),
    ("waiting::waiting_does_not_block_the_thread", &[Flaw::BlocksTheThread]),
    ("waiting::many_waits_do_not_delay_other_calls", &[Flaw::WaitsUseUpConnections]),
    ("waiting::hundreds_of_waiters_get_the_lock", &[Flaw::QueueOfAHundred]),
    ("waiting::waiter_whose_session_ended_does_not_hold_the_lock", &[Flaw::EndedWaiterHolds]),
    ("waiting::waiter_whose_session_ended_queues_again", &[Flaw::EndedWaiterFails]),
    ("waiting::cost_of_a_hand_over_does_not_grow_with_the_queue", &[Flaw::WakesEverybody]),
    ("waiting::cost_of_a_hand_over_does_not_grow_with_other_queues", &[Flaw::WakesOtherQueues]),
    ("local_queue::expired_lease_is_not_passed_on", &[Flaw::LostByReplyOnly]),
    ("local_queue::other_clients_get_their_turn", &[Flaw::ServesItselfFirst]),
    ("local_queue::next_task_keeps_the_place_of_a_cancelled_one", &[Flaw::WakesFirstPoller]),
    ("local_queue::task_that_is_not_polled_blocks_others_only_briefly", &[Flaw::WakesFirstPoller]),
    ("local_queue::tasks_with_different_settings_have_their_own_lease", &[Flaw::TermsOfFirstRequest]),
    ("local_queue::outage_is_reported_to_all_tasks_at_once", &[Flaw::AcquireHidesOutages]),
    ("cancellation::dropped_acquire_leaves_nothing", &[Flaw::LockLeftWhenCancelled]),
    ("cancellation::cancelled_acquire_returns_the_lock_or_leaves_it_free", &[Flaw::LockLeftWhenCancelled]),
    ("cancellation::dropped_guard_releases_the_lock", &[Flaw::ReleaseForgotten]),
    ("cancellation::closed_client_leaves_nothing", &[Flaw::CloseFailsTwice]),
    ("cancellation::lock_is_free_one_ttl_after_its_runtime_ended", &[Flaw::RenewsForever]),
    ("modes::readers_hold_the_lock_together",
        &[Flaw::SharedIsExclusive, Flaw::TokenShared, Flaw::ListForgetsOtherReaders]),
    ("modes::writer_holds_the_lock_alone", &[Flaw::ExclusiveIsShared, Flaw::WakesOneWaiter, Flaw::WakesThreeWaiters]),
    ("modes::reader_keeps_out_a_writer_of_its_own_client", &[Flaw::OwnLocksDoNotCount]),
    ("modes::readers_do_not_overtake_a_waiting_writer", &[Flaw::ReadersOvertake, Flaw::HandOverSkipsBlockedWaiters]),
    ("modes::readers_behind_a_writer_that_gives_up_get_the_lock", &[Flaw::OnlyReleasesNotify]),
    ("modes::renewed_reader_stays_a_reader", &[Flaw::RenewalForgetsTheMode]),
    ("modes::each_reader_has_its_own_ttl", &[Flaw::ReadersShareAnExpiry, Flaw::RemainingOfTheLastHolder]),
    ("modes::reader_keeps_its_lock_when_another_reader_crashes", &[Flaw::ReadersShareAnExpiry]),
    ("modes::breaking_one_reader_leaves_the_others", &[Flaw::BreakRemovesAllHolders, Flaw::AnyReaderRenews]),
    ("modes::permits_never_exceed_their_limit", &[Flaw::OnePermitTooMany]),
    ("modes::freed_permit_goes_to_a_waiter", &[Flaw::PermitWakeLost, Flaw::PermitNoticedLate]),
    ("modes::waiter_gets_only_one_of_two_freed_permits", &[Flaw::PermitTakenTwice]),
    ("modes::lost_permit_is_freed_only_once", &[Flaw::PermitFreedTwice]),
    ("modes::crashed_permit_holder_frees_one_permit", &[Flaw::PermitWakeLost]),
    ("modes::another_kind_of_lock_is_refused_while_permits_are_held", &[Flaw::DisagreementIgnored]),
    ("modes::limit_of_permits_can_change_after_the_holders_expired", &[Flaw::ExpiredHoldersDisagree]),
    ("inspect::inspect_shows_holders_and_waiters",
        &[Flaw::WrongHolderShown, Flaw::LeaseStartsWithTheWait, Flaw::ListForgetsHandOvers, Flaw::ListWithoutWaiters]),
    ("inspect::labels_are_shown_unchanged", &[Flaw::LabelWithoutQuotes]),
    ("inspect::remaining_time_follows_renewals", &[Flaw::RemainingFromTheGrant, Flaw::ListIgnoresRenewals]),
    ("inspect::dropped_inspect_does_not_disturb_other_calls", &[Flaw::DroppedInspectMixesReplies]),
    ("inspect::inspect_shows_all_earlier_changes", &[Flaw::InspectJoinsEarlierRead]),
    ("inspect::list_shows_each_held_lock_once", &[Flaw::ListStopsEarly, Flaw::ListEndsAtEmptyPage]),
    ("inspect::list_is_complete_while_other_locks_change", &[Flaw::ListPagesByOffset]),
    ("inspect::list_takes_its_prefix_literally", &[Flaw::ListPrefixIsAPattern]),
    ("inspect::broken_lock_is_free_and_its_holder_is_notified",
        &[Flaw::RenewalIgnoresBreak, Flaw::HeldEntryNotWatched, Flaw::CancelledWaitEndsTheWatch, Flaw::BrokenLockIsReleased]),
    ("inspect::breaking_an_unknown_holder_changes_nothing", &[Flaw::BreaksWhoeverHolds]),
    ("inspect::waiter_can_be_removed", &[Flaw::BreakIgnoresWaiters, Flaw::RemovedWaiterNotNotified]),
    ("inspect::corrupt_record_is_reported_and_kept", &[Flaw::OverwritesGarbage]),
    ("inspect::corrupt_record_does_not_hide_other_locks", &[Flaw::ListEndsAtGarbage]),
    ("extremes::list_shows_a_thousand_locks", &[Flaw::ListStopsEarly]),
    ("extremes::list_matches_any_prefix", &[Flaw::ListRangeEndsEarly]),
    ("extremes::hundreds_of_readers_keep_a_writer_out", &[Flaw::OnlyTwentyHolders]),
    ("extremes::holders_are_shown_oldest_first", &[Flaw::HoldersSortedByExpiry]),
    ("extremes::any_limit_of_permits_is_kept", &[Flaw::DisagreementIgnored, Flaw::OnePermitTooMany, Flaw::PermitLimitCutTo16Bits]),
    ("extremes::lock_with_any_key_and_label_is_handed_over", &[Flaw::LabelWithoutQuotes, Flaw::SwallowedSlash]),
    ("sequences::each_call_returns_what_the_rules_say",
        &[Flaw::OnlyReleasesNotify, Flaw::HandOverSkipsBlockedWaiters, Flaw::Lifo, Flaw::ReadersOvertake,
        Flaw::ProlongAlwaysSucceeds, Flaw::AdoptsAnyHolder]),
    ("sequences::each_lease_gets_the_right_tokens",
        &[Flaw::RangeNotReserved, Flaw::FloorOfWaiterIsOwnToken, Flaw::TokenRenewed]),
    ("sequences::inspect_and_list_show_each_change",
        &[Flaw::ListForgetsHandOvers, Flaw::RemainingOfTheLastHolder, Flaw::ListWithoutWaiters]),
    ("record_store::swap_needs_the_current_version", &[Flaw::VersionComparedByPrefix]),
    ("record_store::swap_to_an_idle_record_needs_the_current_version", &[Flaw::IdleSwapWithoutCondition]),
    ("record_store::version_is_never_used_again", &[Flaw::VersionIsAHash, Flaw::VersionsCountedPerKey]),
    ("record_store::old_version_is_refused_after_a_loss_of_data", &[Flaw::VersionsStartOver]),
    ("record_store::one_of_many_swaps_succeeds", &[Flaw::SwapReadsThenWrites]),
    ("record_store::swap_returns_the_version_that_it_wrote", &[Flaw::VersionFromSecondRequest]),
    ("record_store::one_of_many_batches_succeeds", &[Flaw::BatchReadsThenWrites]),
    ("record_store::one_of_many_hand_overs_and_swaps_succeeds", &[Flaw::HandOverReadsThenWrites]),
    ("record_store::batch_writes_each_record_only_once", &[Flaw::BatchCountsByKey]),
    ("record_store::full_batch_reports_the_outcome_of_each_change", &[Flaw::BatchResultsSorted, Flaw::BatchCutShort]),
    ("record_store::conflict_returns_the_current_record", &[Flaw::ConflictReturnsOwnRecord]),
    ("record_store::waiter_is_woken_by_a_grant_at_any_time", &[Flaw::ListensTooLate]),
    ("record_store::records_of_any_size_are_kept", &[Flaw::RecordLimitedTo64K, Flaw::ValuesCutAt16K]),
    ("record_store::scan_returns_all_large_records", &[Flaw::ListEndsAtOneMegabyte]),
    ("record_store::clock_readings_are_right", &[Flaw::ClockInMilliseconds]),
    ("record_store::all_replies_show_the_same_clock", &[Flaw::WriteShowsTheEarlierTime]),
    ("record_store::clock_readings_allow_for_slow_replies", &[Flaw::ClockSentAfterReply]),
    ("record_store::each_call_agrees_with_a_model",
        &[Flaw::BatchOverwritesInsteadOfCreating, Flaw::BatchAnsweredInKeyOrder, Flaw::BulkReadMovesMissingRecordsToTheEnd,
        Flaw::ScanUsedNeedsOneHolder, Flaw::HandOverKeepsTheVersion, Flaw::VersionOfTheText, Flaw::KeysLoseTrailingSpaces]),
    ("record_store::bulk_calls_accept_their_largest_size", &[Flaw::BulkReadsFromAReplica]),
    ("waiting::waiter_pauses_between_its_requests", &[Flaw::WaitReturnsAtOnce]),
    ("modes::permits_that_are_freed_together_go_to_as_many_waiters", &[Flaw::PermitWakeUpsAreMerged]),
    ("modes::large_limit_has_room_for_all_its_holders", &[Flaw::AtMost32Permits]),
    ("parking::ended_lease_is_not_parked", &[Flaw::ParksAFreeLock]),
    ("parking::used_ticket_changes_nothing", &[Flaw::ProlongAlwaysSucceeds, Flaw::AdoptsAFreeLock]),
    ("parking::expired_ticket_changes_nothing", &[Flaw::AdoptsAFreeLock]),
    ("parking::each_call_sets_the_time_of_its_request", &[Flaw::ParkKeepsTheTtl, Flaw::ProlongNotStored]),
    ("parking::failed_call_ends_in_time_and_is_in_doubt", &[Flaw::AdoptionNeverInDoubt]),
    ("batches::many_locks_in_any_state_are_held_or_none", &[Flaw::BatchWithoutCondition]),
    ("batches::unanswered_request_for_many_locks_leaves_nothing", &[Flaw::BatchNeverInDoubt]),
    ("batches::unanswered_renewals_keep_their_leases", &[Flaw::RenewalUnansweredIsLoss]),
    ("batches::unanswered_release_hands_the_lock_over_once", &[Flaw::HandOverNeverInDoubt]),
    ("lost_replies::answers_are_right_during_and_after_a_fault",
        &[Flaw::ConnectionKeptAfterATimeout, Flaw::BrokenConnectionKept, Flaw::FailedScanIsEmpty, Flaw::ClosedConnectionIsNoRecord]),
    ("races::one_of_two_competing_requests_succeeds", &[Flaw::SwapWithoutCondition]),
    ("races::delayed_call_does_not_affect_the_next_holder", &[Flaw::ReleaseChecksThenDeletes, Flaw::ProlongChecksThenWrites]),
    ("races::waiter_notices_a_release_between_any_two_requests", &[Flaw::PermitWakeLost]),
    ("races::waiter_that_joins_during_a_release_gets_the_lock", &[Flaw::SwapWithoutCondition]),
    ("races::waiter_that_gives_up_during_a_hand_over_passes_the_lock_on", &[Flaw::LockLeftWhenCancelled]),
    ("lost_replies::unanswered_acquire_succeeds_or_frees_the_lock", &[Flaw::AcquireInDoubtLeft]),
    ("lost_replies::unanswered_try_succeeds_or_frees_the_lock", &[Flaw::RetryLocksItselfOut]),
    ("lost_replies::failed_try_of_a_held_lock_leaves_nothing", &[Flaw::FailedTryLeavesAWaiter]),
    ("lost_replies::unanswered_acquire_expires_if_the_outage_lasts", &[Flaw::TtlInSecondRequest]),
    ("lost_replies::unanswered_acquire_is_withdrawn_after_an_outage",
        &[Flaw::AcquireInDoubtLeft, Flaw::SecondErrorHidesTheFirst, Flaw::NeverInDoubt]),
    ("lost_replies::grant_during_an_outage_is_noticed_soon", &[Flaw::SleepsAfterAnOutage]),
    ("lost_replies::grant_that_arrives_too_late_is_ignored", &[Flaw::LateGrantBelieved]),
    ("lost_replies::grant_for_an_expired_queue_entry_is_ignored", &[Flaw::SwapWithoutCondition]),
    ("lost_replies::lock_is_free_after_a_late_try", &[Flaw::DoubtNotReported]),
    ("lost_replies::repeated_try_does_not_return_another_lease_of_its_client", &[Flaw::RetryTakesOwnLock]),
    ("lost_replies::repeated_release_affects_only_its_own_lease", &[Flaw::RenewalEndsAReleasedLease]),
    ("lost_replies::unanswered_release_frees_the_lock", &[Flaw::LostReleaseIsLoss, Flaw::SwapIsResent, Flaw::BrokenConnectionIsAConflict]),
    ("lost_replies::lost_release_is_repeated_until_it_arrives", &[Flaw::LostReleaseForgotten, Flaw::FailedReadUsesTheLastCopy]),
    ("lost_replies::unanswered_renewal_keeps_the_lease", &[Flaw::RenewalUnansweredIsLoss]),
    ("lost_replies::held_lock_survives_lost_renewals", &[Flaw::RenewalUnansweredIsLoss]),
    ("lost_replies::unanswered_withdrawal_frees_the_lock", &[Flaw::WithdrawnTwiceFails]),
    ("lost_replies::waiter_that_gives_up_on_a_bad_connection_leaves_nothing", &[Flaw::WaiterLeftBehind]),
    ("lost_replies::withdrawal_does_not_affect_other_requests", &[Flaw::WithdrawalDisturbsOthers]),
    ("lost_replies::repeated_call_changes_nothing", &[Flaw::TokenOfEachCall]),
    ("lost_replies::request_delivered_twice_changes_nothing", &[Flaw::DuplicateCounts]),
    ("lost_replies::acquire_that_arrives_after_its_withdrawal_changes_nothing", &[Flaw::IdleRecordsRemoved]),
    ("lost_replies::acquire_that_arrives_seconds_after_its_withdrawal_changes_nothing", &[Flaw::IdleRecordsRemovedSoon]),
    ("lost_replies::acquire_that_arrives_after_a_break_does_not_restore_the_lease", &[Flaw::SwapWithoutCondition]),
    ("late_requests::waiter_that_gave_up_does_not_come_back", &[Flaw::SwapWithoutCondition]),
    ("late_requests::lock_stays_free_after_its_guard_has_ended", &[Flaw::SwapWithoutCondition]),
    ("late_requests::renewal_does_not_restore_a_lease", &[Flaw::SwapWithoutCondition]),
    ("late_requests::reply_after_the_deadline_does_not_restore_a_lease", &[Flaw::ExpiredLeaseNotReleased]),
    ("late_requests::late_reply_does_not_confirm_a_later_renewal", &[Flaw::UnansweredRenewalExtends]),
    ("late_requests::withdrawal_is_remembered_for_a_long_time", &[Flaw::SwapWithoutCondition]),
    ("outages::calls_fail_in_time_when_the_server_is_down", &[Flaw::RefusedIsHeld, Flaw::BreakWaitsForever]),
    ("outages::calls_fail_in_time_when_the_server_is_silent", &[Flaw::WaitsForever,
        Flaw::NoTimeLimits, Flaw::WaitForTheConnectionHasNoLimit]),
    ("outages::lock_is_lost_in_time_when_the_server_is_down", &[Flaw::LostByReplyOnly]),
    ("outages::lock_is_lost_in_time_when_the_server_is_silent", &[Flaw::LostByReplyOnly]),
    ("outages::calls_end_in_time_on_a_slow_connection", &[Flaw::WaitsForever]),
    ("outages::renewal_and_release_keep_their_own_time_limit", &[Flaw::RenewalIgnoresItsLimit]),
    ("outages::silent_connections_are_replaced", &[Flaw::DeadForGood, Flaw::FailureEndsNotifications]),
    ("outages::clients_survive_a_restart_of_the_server", &[Flaw::DeadAfterRestart]),
    ("outages::request_that_a_restart_interrupts_is_in_doubt", &[Flaw::BrokenConnectionNotInDoubt]),
    ("outages::release_just_after_a_restart_is_noticed", &[Flaw::SleepsAfterARestart]),
    ("outages::every_operation_survives_a_reset_connection", &[Flaw::LostUndoForgotten]),
    ("recovery::waiter_keeps_its_place_after_a_fault_in_any_request", &[Flaw::RetryMovesToTheEnd]),
    ("recovery::waiter_whose_entry_vanished_in_an_outage_queues_again", &[Flaw::OutageIsPermanent]),
    ("recovery::waiters_are_notified_after_each_outage", &[Flaw::SleepsAfterAnOutage]),
    ("recovery::repeated_try_leaves_no_queue_entry", &[Flaw::FailedTryLeavesAWaiter]),
    ("recovery::failed_call_that_changed_the_store_is_in_doubt",
        &[Flaw::DoubtNotReported, Flaw::LostUndoForgotten, Flaw::LostReleaseForgotten, Flaw::NeverInDoubt]),
    ("recovery::each_call_keeps_its_own_time_limit", &[Flaw::RenewalIgnoresItsLimit, Flaw::WaitsForever]),
    ("recovery::every_change_survives_a_restart", &[Flaw::RestartUndoesRenewals]),
    ("recovery::old_leases_are_lost_after_a_loss_of_data", &[Flaw::VersionsStartOver]),
    ("parking::finished_job_keeps_the_lock_without_its_client", &[Flaw::ParkReleases]),
    ("parking::finished_job_keeps_the_lock_for_its_time", &[Flaw::ParkKeepsTheTtl]),
    ("parking::ticket_is_adopted_once_and_waiters_stay_behind", &[Flaw::AdoptsAnyHolder]),
    ("parking::renewed_ticket_outlives_its_first_time", &[Flaw::ProlongNotStored]),
    ("parking::late_calls_of_a_parked_lease_change_nothing", &[Flaw::ReleaseOfAnother]),
    ("parking::unanswered_calls_can_be_repeated", &[Flaw::RepeatedAdoptionFails]),
    ("parking::dropped_calls_leave_nothing", &[Flaw::ReleaseForgotten]),
    ("parking::finished_job_ends_at_its_time", &[Flaw::ParkKeepsTheTtl]),
    ("parking::finished_job_ends_at_its_time_after_a_restart", &[Flaw::ParkKeepsTheTtl]),
    ("parking::finished_job_is_kept_after_a_short_outage", &[Flaw::ParkReleases]),
    ("parking::failed_ticket_leaves_nothing", &[Flaw::ParkingNeverInDoubt]),
    ("parking::failed_adoption_leaves_nothing", &[Flaw::AdoptionNeverInDoubt]),
    ("processes::one_process_holds_the_lock_at_a_time", &[Flaw::EachProcessForItself]),
    ("processes::paused_holder_notices_the_loss_of_its_lock", &[Flaw::LostByReplyOnly]),
    ("processes::wall_clock_of_a_client_does_not_matter", &[Flaw::ClientWallClock]),
    ("auth::wrong_password_is_unauthorized_and_not_shown", &[Flaw::PasswordTold]),
    ("auth::right_password_is_not_shown", &[Flaw::PasswordInDebug]),
    ("auth::unknown_certificate_is_refused", &[Flaw::AnyCertificateWillDo]),
];

/// How many cases run at the same time. They spend most of their time waiting.
const AT_ONCE: usize = 32;

/// These cases test only dlock-core, so a bug in a backend can't make them fail.
const ANSWERED_BY_CORE: [&str; 9] = [
    "modes::undeclared_shared_locks_are_refused",
    "modes::undeclared_permits_are_refused",
    "settings::waiter_with_a_large_margin_gets_the_lock",
    "settings::wait_of_zero_is_one_attempt_on_a_slow_connection",
    "settings::tries_that_are_not_polled_do_not_block_other_keys",
    "settings::silent_store_is_not_reported_as_contention",
    "settings::contention_is_not_reported_as_an_outage",
    "parking::ticket_does_not_drop_at_least",
    "parking::label_does_not_make_a_holder_parked",
];

/// The group `pieces` combines calls whose flaws the other groups find.
fn is_answered_by_core(case: &str) -> bool {
    ANSWERED_BY_CORE.contains(&case) || case.starts_with("pieces::")
}

/// Returns the backend to which `kind` belongs, with `flaw` as its only bug.
fn harness(kind: Flaw, flaw: Option<Flaw>, file: Option<PathBuf>) -> Arc<dyn Harness> {
    match kind.is_remote() {
        true => Arc::new(Remote::new(flaw)),
        false => Arc::new(Broken::new(flaw, kind.is_about_sessions(), file)),
    }
}

/// A case that has not shown that it detects a bug.
struct Miss {
    case: &'static str,
    flaw: Flaw,
    /// Whether the case has found a wrong result in the correct backend. A second try could only hide that.
    is_final: bool,
}

/// Runs a case once on a correct backend, and then once for each bug in `flaws`. Returns the bugs that the case did not detect.
fn missed(case: &Case, flaws: &[Flaw], folder: &Path) -> Vec<Miss> {
    let run = |kind: Flaw, flaw: Option<Flaw>| {
        // Only the `processes` cases share records through a file.
        let file = case.name.starts_with("processes::").then(|| folder.join(format!("{}{flaw:?}", case.name)));
        run_case(case, &harness(kind, flaw, file))
    };
    let mut missed = Vec::new();
    let mut sound = BTreeMap::new();
    for &flaw in flaws {
        let start = Instant::now();
        let sound = &*sound.entry((flaw.is_about_sessions(), flaw.is_remote())).or_insert_with(|| run(flaw, None));
        // Some bugs are races, which a case does not win each time.
        let mut flawed = Vec::new();
        while flawed.len() < 3 && !matches!(flawed.last(), Some(Outcome::Failed(_))) {
            flawed.push(run(flaw, Some(flaw)));
        }
        let took = start.elapsed();
        // Some cases have nothing to check in the correct backend, which has no clock readings and no real restart.
        let is_sound = !matches!(sound, Outcome::Failed(_)) && !sound.was_too_busy();
        if let (true, Some(Outcome::Failed(why))) = (is_sound, flawed.last()) {
            let why = why.lines().next().unwrap_or_default();
            println!("{}: {flaw:?} caught at try {} ({took:.1?})\n    {why}", case.name, flawed.len());
        } else {
            println!(
                "{}: {flaw:?} MISSED\n    without the flaw: {sound:?}\n    with it: {:?}",
                case.name,
                flawed.last()
            );
            missed.push(Miss {
                case: case.name,
                flaw,
                is_final: matches!(sound, Outcome::Failed(_)) && !sound.is_delay(),
            });
        }
    }
    missed
}

/// Checks that a case does not pass for code that it has not reached. Returns the harnesses for which it does.
fn false_passes(cases: &BTreeMap<&str, Case>) -> Vec<String> {
    let case = &cases["lost_replies::unanswered_try_succeeds_or_frees_the_lock"];
    let harnesses: [(Arc<dyn Harness>, _); 2] = [
        (
            Arc::new(WithoutProxy(Remote::new(Some(Flaw::NoTimeLimits)))),
            "return Proxy::any_protocol from Harness::proxy",
        ),
        (Arc::new(Remote::with_hidden_keys()), "no request shows its key"),
    ];
    let check = |(harness, advice): (Arc<dyn Harness>, &str)| {
        let mut tries = std::iter::repeat_with(|| run_case(case, &harness)).take(3);
        match tries.find(|outcome| !outcome.is_delay() && !outcome.was_too_busy()) {
            Some(Outcome::Ignored(why)) if why.starts_with("not checked: ") && why.contains(advice) => None,
            outcome => Some(format!("a case must count as not checked and say {advice:?}, but it gave {outcome:?}")),
        }
    };
    harnesses.into_iter().filter_map(check).collect()
}

/// If this variable is set, the program runs the whole suite on the harness that the value names: a [`Flaw`], `remote` for the correct
/// store on a TCP server, or one of the [`misleading_runs`].
const RUN: &str = "DLOCK_BROKEN_RUN";

#[derive(Debug)]
struct CannotConnect;

#[async_trait::async_trait]
impl Harness for CannotConnect {
    async fn client(&self) -> dlock_core::Result<Arc<dyn dlock_core::LockBackend>> {
        Err(dlock_core::Error::new(dlock_core::ErrorKind::Unavailable, "the port is closed"))
    }
}

/// Checks that a whole run is red and names the cause, if the harness can't connect or the backend hangs. Returns the runs that don't.
fn misleading_runs() -> Vec<String> {
    let runs = [
        ("cannot-connect", "the harness can't connect a client: the port is closed"),
        ("unknown-group", r#"DLOCK_CONFORMANCE_GROUPS names "token""#),
        ("hangs", "harness::clients_are_separate: the backend hangs: try_acquire did not return"),
        ("AdoptionNeverInDoubt", "call under test: `adopt`, with LoseReply of request"),
    ];
    let is_clear = |(harness, cause): &(&str, &str)| {
        let (groups, limit) = match *harness {
            "unknown-group" => ("lease, token", "9"),
            "AdoptionNeverInDoubt" => ("parking::failed_call_ends_in_time_and_is_in_doubt", "200"),
            _ => ("", "9"),
        };
        let mut suite = std::process::Command::new(std::env::current_exe().unwrap());
        let output = suite
            .env(RUN, harness)
            .env("DLOCK_CONFORMANCE_LIMIT", limit)
            .env("DLOCK_CONFORMANCE_GROUPS", groups)
            .env_remove("DLOCK_TEST_REQUIRE")
            .output()
            .unwrap();
        !output.status.success() && String::from_utf8_lossy(&output.stdout).contains(cause)
    };
    runs.iter()
        .filter(|run| !is_clear(run))
        .map(|(harness, cause)| format!("the run {harness} does not fail with: {cause}"))
        .collect()
}

fn main() -> ExitCode {
    match std::env::var(RUN).as_deref() {
        Ok("hangs" | "unknown-group") => return run("broken", || Ok(Broken::new(Some(Flaw::TryHangs), false, None))),
        Ok("cannot-connect") => return run("broken", || Ok(CannotConnect)),
        Ok(name) => {
            return match Flaw::ALL.iter().copied().find(|flaw| format!("{flaw:?}") == name) {
                Some(flaw) if !flaw.is_remote() => {
                    run(name, || Ok(Broken::new(Some(flaw), flaw.is_about_sessions(), None)))
                }
                flaw => run(name, || Ok(Remote::new(flaw))),
            };
        }
        Err(_) => {}
    }
    // The suite runs this program again for its worker processes.
    if std::env::var_os("DLOCK_CONFORMANCE_WORK").is_some() {
        return run("broken", Broken::of_worker);
    }
    let filters: Vec<_> = std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    let cases: BTreeMap<_, _> = cases().into_iter().map(|case| (case.name, case)).collect();
    let is_quick = std::env::var_os("DLOCK_CONFORMANCE_QUICK").is_some_and(|value| value == "1");
    let is_named = |name: &str| filters.is_empty() || filters.iter().any(|filter| name.contains(filter));
    let is_wanted = |name: &str| is_named(name) && !(is_quick && cases[name].is_slow());
    let folder = TempDir::new().unwrap();
    // These cases are expected to fail, so don't print their panics.
    std::panic::set_hook(Box::new(|_| {}));
    let wanted = Mutex::new(CAUGHT.iter().filter(|(name, _)| is_wanted(name)));
    let next = || wanted.lock().unwrap().next();
    let work =
        || std::iter::from_fn(next).flat_map(|(name, flaws)| missed(&cases[name], flaws, folder.path())).collect();
    let (misses, mut wrong): (Vec<Miss>, Vec<String>) = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..AT_ONCE).map(|_| scope.spawn(work)).collect();
        let runs = if is_named("whole-runs") { [misleading_runs(), false_passes(&cases)].concat() } else { Vec::new() };
        (threads.into_iter().flat_map(|thread| -> Vec<Miss> { thread.join().unwrap() }).collect(), runs)
    });
    // The other cases may have kept the machine busy, so repeat a case alone.
    for Miss { case, flaw, is_final } in misses {
        if is_final || !missed(&cases[case], &[flaw], TempDir::new().unwrap().path()).is_empty() {
            wrong.push(format!("{case}: {flaw:?}"));
        }
    }
    let is_tested = |name: &str| CAUGHT.iter().any(|(tested, _)| *tested == name) || is_answered_by_core(name);
    wrong.extend(cases.keys().filter(|name| !is_tested(name)).map(|name| format!("{name}: no flaw for this case")));
    let is_used = |flaw: &Flaw| *flaw == Flaw::TryHangs || CAUGHT.iter().any(|(_, flaws)| flaws.contains(flaw));
    wrong.extend(Flaw::ALL.iter().filter(|flaw| !is_used(flaw)).map(|flaw| format!("{flaw:?}: no case for this flaw")));
    let count = |wanted| {
        CAUGHT.iter().filter(|(name, _)| is_wanted(name) == wanted).map(|(_, flaws)| flaws.len()).sum::<usize>()
    };
    let passed = count(true).saturating_sub(wrong.len());
    println!("{wrong:#?}\ntest result: {passed} passed; {} failed; {} ignored", wrong.len(), count(false));
    println!("ignored cases: {} not run at this level", count(false));
    if wrong.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
