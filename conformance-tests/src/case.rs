//! [`Case`], and the list of all cases.

use crate::context::CaseContext;
use crate::hooks::NO_RECORDS;
use crate::step::Step;
use crate::unchecked::Gap;
use crate::{Fault, Harness};
use dlock_core::backend::{Capabilities, Lifetime, Wake};
use futures_util::future::LocalBoxFuture;
use std::time::Duration;

/// Stores whose clocks have a resolution of seconds stay below this limit.
const QUICK_EXPIRY: Duration = Duration::from_secs(12);

/// A test of one requirement. It panics if the backend does not meet the requirement.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    /// The case's group and requirement, for example `exclusion::second_try_names_the_holder`.
    pub name: &'static str,
    pub(crate) requirements: &'static [Requirement],
    pub(crate) flags: &'static [Flag],
    /// The shared steps that are this case's own assertion.
    pub(crate) own_steps: &'static [Step],
    pub(crate) run: fn(CaseContext) -> LocalBoxFuture<'static, ()>,
}

/// How a case must be run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flag {
    /// The case affects or floods the entire store, so no other case may run at the same time.
    Alone,
    /// The case takes more than two seconds. Quick mode skips it.
    Slow,
    /// The case sleeps for a long time. It starts first, so that the other cases run while it sleeps.
    First,
    /// The case writes data that does not expire, such as notes. A check of a live store runs it only on request.
    Lasting,
    /// The case connects the first clients of a run, so it gets no capabilities, and can have no requirements.
    Opening,
}

/// What a case requires of the backend or the harness.
///
/// Require a capability only if no assertion works without it. Otherwise, put the assertions that need it into an `if`,
/// because most backends of other authors have few capabilities. If only some assertions need a fault, put them into
/// `if context.can_check(…)`, which reports them if the harness lacks that fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement {
    Shared,
    Permits,
    NoShared,
    NoPermits,
    /// Waiters get the lock in order of arrival.
    Fifo,
    /// The store notifies waiters.
    Event,
    /// `inspect` shows the remaining time of leases.
    Remaining,
    /// Each lease expires after its own TTL.
    OwnTtl,
    /// Leases end together with their session.
    Session,
    /// The backend supports `Lease::fence_floor`. On other backends, that method returns `None`.
    Floor,
    LeasesSurviveRestart,
    RestartMayLoseLeases,
    /// The store frees the locks of a dead process before they expire.
    SeesDeath,
    TokensSurviveRestart,
    TokensSurviveLoss,
    /// The case waits for several expiries. Quick mode skips it if the store's shortest lease lasts longer than
    /// [`QUICK_EXPIRY`].
    QuickExpiry,
    /// The suite can make a client crash.
    Crash,
    /// The backend may be a `RecordBackend`. Only a connected client shows whether it is.
    Records,
    /// The harness supports this [`Fault`].
    Can(Fault),
}

impl Requirement {
    /// Returns why not all of these requirements are met, or `None` if they are.
    pub(crate) fn first_missing(
        requirements: &[Self],
        capabilities: &Capabilities,
        harness: &dyn Harness,
    ) -> Option<(Gap, String)> {
        // A check that does not apply needs no fault.
        let missing = requirements.iter().filter_map(|requirement| requirement.missing(capabilities, harness));
        missing.min_by_key(|(gap, _)| *gap)
    }

    fn missing(self, capabilities: &Capabilities, harness: &dyn Harness) -> Option<(Gap, String)> {
        let faults = harness.faults();
        let has_session = capabilities.lifetime == Lifetime::Session;
        let token_survives = capabilities.token_survives;
        let (is_met, reason) = match self {
            Requirement::Shared => (capabilities.shared, "no shared locks"),
            Requirement::Permits => (capabilities.permits, "no permit locks"),
            Requirement::NoShared => (!capabilities.shared, "it has shared locks"),
            Requirement::NoPermits => (!capabilities.permits, "it has permit locks"),
            Requirement::Fifo => (capabilities.fifo, "not FIFO"),
            Requirement::Event => (matches!(capabilities.wake, Wake::Event), "waiters poll"),
            Requirement::Remaining => (capabilities.shows.remaining, "inspect shows no remaining time"),
            Requirement::OwnTtl => (!has_session, "leases end with their session"),
            Requirement::Session => (has_session, "no sessions"),
            Requirement::Floor => (capabilities.fence_floor, "no fence floors"),
            Requirement::LeasesSurviveRestart => {
                (capabilities.leases_survive_restart, "leases do not survive a restart")
            }
            Requirement::RestartMayLoseLeases => (!capabilities.leases_survive_restart, "leases survive a restart"),
            Requirement::SeesDeath => (capabilities.death_seen_within.is_some(), "dead processes are not detected"),
            Requirement::TokensSurviveRestart => (token_survives.restart, "tokens do not survive a restart"),
            Requirement::TokensSurviveLoss => (token_survives.data_loss, "tokens do not survive the loss of all data"),
            Requirement::QuickExpiry => return None,
            Requirement::Crash if has_session => return Requirement::Can(Fault::Death).missing(capabilities, harness),
            Requirement::Crash => return None,
            Requirement::Records => (!has_session, NO_RECORDS),
            Requirement::Can(fault) if fault.is_offered_by(faults) => return None,
            // `start` decides whether the harness lacks this fault, or can't have it.
            Requirement::Can(Fault::RecordStore) => (!has_session, NO_RECORDS),
            Requirement::Can(fault) if harness.impossible_faults().contains(&fault) => {
                return Some((Gap::NotApplicable, format!("the store can't have Fault::{fault:?}")));
            }
            Requirement::Can(Fault::LateRequests) => {
                let advice = "add Fault::Proxy to the harness; without a server, add Fault::LateRequests if a request \
                              can outlast its caller";
                return Some((Gap::NotChecked, advice.to_owned()));
            }
            Requirement::Can(Fault::Twice) => {
                let advice = "add Fault::Twice to the harness, if Framing::can_repeat is true for its proxy";
                return Some((Gap::NotChecked, advice.to_owned()));
            }
            Requirement::Can(fault) => return Some((Gap::NotChecked, format!("add Fault::{fault:?} to the harness"))),
        };
        (!is_met).then(|| (Gap::NotApplicable, reason.to_owned()))
    }
}

/// Runs a case, unless it needs a record store that the harness does not offer.
pub(crate) fn start(
    context: CaseContext,
    requirements: &'static [Requirement],
    run: fn(CaseContext) -> LocalBoxFuture<'static, ()>,
) -> LocalBoxFuture<'static, ()> {
    if !requirements.contains(&Requirement::Can(Fault::RecordStore)) {
        return run(context);
    }
    Box::pin(async move {
        context.stop_without_record_store().await;
        run(context).await;
    })
}

impl Case {
    /// Returns why the case can't run, or `None` if it can.
    pub(crate) fn missing(&self, capabilities: &Capabilities, harness: &dyn Harness) -> Option<(Gap, String)> {
        Requirement::first_missing(self.requirements, capabilities, harness)
    }

    /// Whether the case takes minutes on a store with these capabilities.
    pub(crate) fn waits_long(&self, capabilities: &Capabilities) -> bool {
        self.requirements.contains(&Requirement::QuickExpiry)
            && capabilities.expires_within(capabilities.ttl.min) > QUICK_EXPIRY
    }

    /// Whether the case restarts the server or deletes its data, after which a store may pause its grants.
    pub(crate) fn may_cause_a_pause(&self, harness: &dyn Harness) -> bool {
        let is_used = |fault| self.requirements.contains(&Requirement::Can(fault)) && harness.faults().contains(&fault);
        is_used(Fault::Restart) || is_used(Fault::LoseData)
    }

    pub(crate) fn group(&self) -> &'static str {
        self.name.split("::").next().unwrap_or_default()
    }

    pub(crate) fn runs_alone(&self) -> bool {
        self.flags.contains(&Flag::Alone)
    }

    /// Whether the case takes more than two seconds. Quick mode skips it.
    pub fn is_slow(&self) -> bool {
        self.flags.contains(&Flag::Slow)
    }

    pub(crate) fn leaves_data(&self) -> bool {
        self.flags.contains(&Flag::Lasting)
    }

    pub(crate) fn opens_the_run(&self) -> bool {
        self.flags.contains(&Flag::Opening)
    }

    pub(crate) fn starts_first(&self) -> bool {
        self.flags.contains(&Flag::First)
    }

    /// Returns the requirement that this case tests, and the usual cause of a failure.
    pub fn explanation(&self) -> (&'static str, &'static str) {
        self.row().map_or(("", ""), |[_, requirement, cause]| (requirement, cause))
    }

    /// Returns the calls that this case tests.
    pub(crate) fn calls(&self) -> &'static str {
        self.row().map_or("", |[calls, ..]| calls)
    }

    /// Returns the cells of the case in `cases.md`. A table without a column for the calls names them in a line above
    /// it.
    fn row(&self) -> Option<[&'static str; 3]> {
        let mut of_table = "";
        include_str!("cases.md").lines().find_map(|line| {
            of_table = line.strip_prefix("Calls under test: ").map_or(of_table, |calls| calls.trim_end_matches('.'));
            let cells = line.strip_prefix("| `")?.strip_prefix(self.name)?.strip_prefix("` | ")?.strip_suffix(" |")?;
            match cells.split(" | ").collect::<Vec<_>>()[..] {
                [calls, requirement, cause] => Some([calls, requirement, cause]),
                [requirement, cause] => Some([of_table, requirement, cause]),
                _ => None,
            }
        })
    }
}

/// All cases, ordered by group. The most basic groups come first.
pub fn cases() -> Vec<Case> {
    [
        crate::cases::harness::CASES,
        crate::cases::basics::CASES,
        crate::cases::first_causes::CASES,
        crate::cases::first_start::CASES,
        crate::cases::record_store::CASES,
        crate::cases::clock_readings::CASES,
        crate::cases::other_writes::CASES,
        crate::cases::record_model::CASES,
        crate::cases::inboxes::CASES,
        crate::cases::similar::CASES,
        crate::cases::atomicity::CASES,
        crate::cases::exclusion::CASES,
        crate::cases::lease::CASES,
        crate::cases::validity::CASES,
        crate::cases::expiry::CASES,
        crate::cases::holder_expiry::CASES,
        crate::cases::sessions::CASES,
        crate::cases::hand_over::CASES,
        crate::cases::watches::CASES,
        crate::cases::tokens::CASES,
        crate::cases::ranges::CASES,
        crate::cases::waiting::CASES,
        crate::cases::crowds::CASES,
        crate::cases::spinning::CASES,
        crate::cases::pressure::CASES,
        crate::cases::settings::CASES,
        crate::cases::local_queue::CASES,
        crate::cases::cancellation::CASES,
        crate::cases::modes::CASES,
        crate::cases::permits::CASES,
        crate::cases::inspect::CASES,
        crate::cases::busy_reads::CASES,
        crate::cases::extremes::CASES,
        crate::cases::sequences::CASES,
        crate::cases::parking::CASES,
        crate::cases::parked_states::CASES,
        crate::cases::steps::CASES,
        crate::cases::pieces::CASES,
        crate::cases::notes::CASES,
        crate::cases::note_versions::CASES,
        crate::cases::note_faults::CASES,
        crate::cases::purge_deletions::CASES,
        crate::cases::purge_scans::CASES,
        crate::cases::purge_faults::CASES,
        crate::cases::jobs::CASES,
        crate::cases::any::CASES,
        crate::cases::batches::CASES,
        crate::cases::races::CASES,
        crate::cases::lost_replies::CASES,
        crate::cases::late_grants::CASES,
        crate::cases::repeats::CASES,
        crate::cases::answers::CASES,
        crate::cases::late_requests::CASES,
        crate::cases::outages::CASES,
        crate::cases::failovers::CASES,
        crate::cases::subscriptions::CASES,
        crate::cases::recovery::CASES,
        crate::cases::refusals::CASES,
        crate::cases::processes::CASES,
        crate::cases::auth::CASES,
    ]
    .concat()
}

/// Declares the cases of a group. Each `name Flags [Requirements];` refers to an `async fn name(context: CaseContext)`.
///
/// If a case checks its requirement with a shared [`Step`], name that step after `=>`. The report then gives the case's
/// cause for a failure of the step.
macro_rules! declare {
    ($group:ident: $(
        $(#[$attribute:meta])* $name:ident $($flag:ident)* [$($requirement:expr),*] $(=> $($step:ident),+)?;
    )*) => {
        pub(crate) const CASES: &[crate::Case] = {
            #[allow(unused_imports)]
            use crate::{Fault::*, case::Requirement::*};
            &[$($(#[$attribute])* crate::Case {
                name: concat!(stringify!($group), "::", stringify!($name)),
                requirements: &[$($requirement),*],
                flags: &[$(crate::case::Flag::$flag),*],
                own_steps: &[$($(crate::step::Step::$step),+)?],
                run: |context| crate::case::start(context, &[$($requirement),*], |context| Box::pin($name(context))),
            }),*]
        };
    };
}
pub(crate) use declare;
