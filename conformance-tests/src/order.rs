//! [`rank`]: which failure is the most basic one.

/// The groups and cases that each test one thing, and rely only on those before them. They start early.
const BASIC: &[&str] = &[
    "harness",
    "exclusion::released_lock_is_free_for_everybody",
    "record_store",
    "inboxes::swap_and_keep_notifies_as_swap_does",
    "similar::versions_are_compared_exactly",
    "atomicity::one_of_many_swaps_succeeds_in_every_state",
    "basics::read_sees_the_change_before_it",
    "basics::try_does_not_wait",
    "tokens::grow_after_a_release",
    "tokens::grow_across_clients",
    "tokens::grow_after_a_break",
    "basics::lease_expires_without_any_call",
    "basics::failed_try_leaves_the_lease_alone",
    "exclusion::second_try_names_the_holder",
    "basics::withdrawal_spares_the_holder",
    "basics::waiter_reports_that_it_waits",
    "waiting::released_lock_goes_to_the_waiter_in_time",
    "exclusion::second_request_of_the_same_client_finds_the_lock_held",
    "lease::unrenewed_lease_ends_at_its_ttl",
    "inspect::breaking_an_unknown_holder_changes_nothing",
    "lease::renewal_after_the_deadline_fails",
    "lease::late_release_does_not_affect_the_next_holder",
    "lease::second_release_does_not_affect_the_next_holder",
    "lease::renewal_fails_once_another_client_holds",
    "sessions::watch_sees_a_deletion_since_the_read",
    "inspect::broken_lock_is_free_and_its_holder_is_notified",
    "basics",
];

/// The others. A case that is named stands apart from its group.
/// The groups that add faults, crowds or dlock's own patterns to the calls come late.
const FURTHER: &[&str] = &[
    "inboxes",
    "hand_over",
    "inspect::remaining_time_follows_renewals",
    "lease::validity_ends_before_the_next_grant",
    "lease::validity_of_a_later_lease_ends_with_its_session",
    "lease::validity_of_a_handed_over_lease_ends_before_the_next_grant",
    "lease",
    "modes::readers_hold_the_lock_together",
    "tokens",
    "ranges",
    "tokens::grow_after_a_restart",
    "tokens::grow_after_a_purge",
    "tokens::grow_after_a_loss_of_data",
    "exclusion",
    "atomicity",
    "inspect",
    "similar",
    "waiting",
    "record_store::waiter_is_woken_by_a_grant_at_any_time",
    "modes",
    "record_store::each_call_agrees_with_a_model",
    "expiry",
    "sessions",
    "exclusion::requests_of_one_client_hold_the_lock_one_at_a_time",
    "cancellation",
    "extremes",
    "parking::each_call_sets_the_time_of_its_request",
    "parking::used_ticket_changes_nothing",
    "parking",
    "notes",
    "purge::scan_leaves_out_corrupt_records",
    "purge::scan_returns_unused_records_with_a_clock_reading",
    "purge",
    "auth",
    "basics::first_clients_set_the_store_up_together",
    "processes::release_notifies_a_waiter_in_another_process",
    "races",
    "outages::renewal_and_release_keep_their_own_time_limit",
    "outages",
    "lost_replies",
    "late_requests",
    "recovery",
    "local_queue",
    "settings",
    "batches",
    "sequences",
    "refusals",
    "processes",
    "pressure",
    "pieces",
    "any",
    "jobs",
];

/// A smaller rank is more basic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    place: usize,
    /// The cases of a group have the order of their documentation.
    row: usize,
}

impl Rank {
    pub(crate) const LAST: Self = Self { place: usize::MAX, row: usize::MAX };

    pub(crate) fn is_basic(self) -> bool {
        self.place < BASIC.len()
    }
}

/// Returns the rank of the case with this name.
pub(crate) fn rank(case: &str) -> Rank {
    let place_of = |name| BASIC.iter().chain(FURTHER).position(|other| *other == name);
    let group = case.split("::").next().unwrap_or_default();
    let place = place_of(case).or_else(|| place_of(group)).unwrap_or(usize::MAX);
    Rank { place, row: include_str!("cases.md").find(&format!("| `{case}`")).unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crowd_of_requests_comes_after_the_cases_that_name_its_usual_causes() {
        let crowd = rank("exclusion::requests_of_one_client_hold_the_lock_one_at_a_time");
        for cause in [
            "waiting::many_waits_do_not_delay_other_calls",
            "waiting::release_while_a_waiter_joins_is_noticed",
            "record_store::waiter_is_woken_by_a_grant_at_any_time",
            "sessions::watch_sees_a_deletion_since_the_read",
            "hand_over::watch_returns_the_present_queue",
        ] {
            assert!(rank(cause) < crowd, "{cause}");
        }
    }

    #[test]
    fn lists_name_each_group_and_only_cases_that_exist() {
        let rows = include_str!("cases.md").lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        let cases: Vec<_> = rows.collect();
        for case in &cases {
            assert_ne!(rank(case).place, usize::MAX, "{case}");
        }
        for name in BASIC.iter().chain(FURTHER) {
            assert!(cases.iter().any(|case| case == name || case.starts_with(&format!("{name}::"))), "{name}");
        }
    }
}
