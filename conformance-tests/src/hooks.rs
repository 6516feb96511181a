//! [`Optional`]: how a case uses what a harness may lack.
//!
//! A case can't ask whether the harness has a fault or a hook. It gets an [`Optional`], and must name the check that
//! depends on it. So the run reports each check that is left out.

use crate::any_sessions::AnySessionStore;
use crate::any_store::{AnyPurge, AnyRecordStore};
use crate::case::Requirement;
use crate::context::{CaseContext, Must, OrFail, PATIENCE, answered, now, retry};
use crate::unchecked::{Gap, does_not_apply, not_checked, stop};
use crate::{Fault, Proxy};
use dlock_core::__private::Engine;
use dlock_core::backend::record::{Change, Record, SwapOutcome};
use dlock_core::{ErrorKind, LockKey};
use std::time::Duration;

pub(crate) const NO_RECORDS: &str = "no record store";
const ADD_THE_RECORD_STORE: &str = "add Fault::RecordStore to the harness";
const ADD_A_PROXY: &str =
    "add Fault::Proxy, return Proxy::any_protocol from Harness::proxy, and implement Harness::proxied_client";
/// What is not checked if the harness of a store on a server has no proxy.
pub(crate) const CONNECTION_FAULTS: &str = "faults in the store's connection";

/// Something that a harness may lack.
#[must_use = "call `or_stop` or `or_leave_out`, so that the run reports the missing check"]
pub(crate) struct Optional<T>(Result<T, Lack>);

enum Lack {
    /// The store can't have it, for this reason.
    OfTheStore(String),
    /// The harness does not offer it. The text says what to add.
    OfTheHarness(String),
}

impl<T> Optional<T> {
    fn impossible(reason: &str) -> Self {
        Self(Err(Lack::OfTheStore(reason.to_owned())))
    }

    fn missing(remedy: &str) -> Self {
        Self(Err(Lack::OfTheHarness(remedy.to_owned())))
    }

    /// Returns the value, or ends the case. `check` names what the case tests.
    pub(crate) fn or_stop(self, check: &str) -> T {
        match self.0 {
            Ok(value) => value,
            Err(Lack::OfTheStore(reason)) => does_not_apply(&reason),
            Err(Lack::OfTheHarness(remedy)) => stop(&format!("{check}; {remedy}")),
        }
    }

    /// Returns the value for one part of a case. Without it, the run reports that `check` was left out, unless that
    /// check can't apply to the store.
    pub(crate) fn or_leave_out(self, check: &str) -> Option<T> {
        if let Err(Lack::OfTheHarness(remedy)) = &self.0 {
            not_checked(format!("{check}; {remedy}"));
        }
        self.0.ok()
    }
}

/// Reports that the suite's own proxy stands in for one in front of the store's server.
pub(crate) fn note_missing_proxy() {
    Optional::<()>::missing(ADD_A_PROXY).or_leave_out(CONNECTION_FAULTS);
}

impl CaseContext {
    fn offers(&self, fault: Fault) -> bool {
        fault.is_offered_by(self.harness.faults())
    }

    fn rules_out(&self, fault: Fault) -> bool {
        self.harness.impossible_faults().contains(&fault)
    }

    /// Whether the store can only have clients in this process.
    pub(crate) fn is_in_one_process(&self) -> bool {
        self.rules_out(Fault::Processes)
    }

    /// Whether the requirements of one part of a case are met. See [`Optional::or_leave_out`].
    pub(crate) fn can_check(&self, check: &str, requirements: &[Requirement]) -> bool {
        let met = match Requirement::first_missing(requirements, &self.capabilities, &*self.harness) {
            None => Optional(Ok(())),
            Some((Gap::NotChecked, remedy)) => Optional::missing(&remedy),
            Some((_, reason)) => Optional::impossible(&reason),
        };
        met.or_leave_out(check).is_some()
    }

    /// A backend from scratch can have the same capabilities as one that is built on an engine.
    async fn is_built_on(&self, engine: Engine) -> bool {
        Engine::of(&*self.client().await) == Some(engine)
    }

    async fn has_records(&self) -> bool {
        self.offers(Fault::RecordStore)
            || !self.rules_out(Fault::RecordStore) && self.is_built_on(Engine::Records).await
    }

    /// Ends the case unless the harness offers a record store.
    pub(crate) async fn stop_without_record_store(&self) {
        if !self.has_records().await {
            does_not_apply(NO_RECORDS);
        }
        if !self.offers(Fault::RecordStore) {
            stop(ADD_THE_RECORD_STORE);
        }
    }

    pub(crate) async fn record_store(&self) -> Optional<AnyRecordStore> {
        if self.offers(Fault::RecordStore) {
            Optional(Ok(self.harness.record_store().or_fail("Harness::record_store").await))
        } else if self.has_records().await {
            Optional::missing(ADD_THE_RECORD_STORE)
        } else {
            Optional::impossible(NO_RECORDS)
        }
    }

    pub(crate) async fn purging_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Optional<AnyPurge> {
        let call = "Harness::purging_store";
        let connect = || answered(call, || self.harness.purging_store(proxy, op_timeout));
        let store = match op_timeout < PATIENCE {
            true => retry(call, async || connect().await).await,
            false => connect().or_fail(call).await,
        };
        match store {
            Some(store) => Optional(Ok(store)),
            None if !self.has_records().await => Optional::impossible(NO_RECORDS),
            None if self.removes_idle_records().await => Optional::impossible("the store keeps no records to purge"),
            None => Optional::missing("if your store implements Purge, implement Harness::purging_store"),
        }
    }

    async fn removes_idle_records(&self) -> bool {
        if !self.offers(Fault::RecordStore) {
            return false;
        }
        let store = self.harness.record_store().or_fail("Harness::record_store").await;
        let change = Change {
            key: self.key("idle"),
            expected: None,
            next: Record::default(),
            granted: Vec::new(),
            answer_by: now() + PATIENCE,
        };
        matches!(store.swap(&change).await, Ok(SwapOutcome::Written { version: None, .. }))
    }

    pub(crate) async fn session_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Optional<AnySessionStore> {
        match retry("Harness::session_store", async || self.harness.session_store(proxy, op_timeout).await).await {
            Some(store) => Optional(Ok(store)),
            None if !self.is_built_on(Engine::Sessions).await => Optional::impossible("no session store"),
            None => Optional::missing("if your store has it, implement Harness::session_store"),
        }
    }

    /// Returns a proxy in front of the store's own connections. The suite's in-process proxy does not count.
    /// `is_on_this_machine` says whether the store has `RecordStore::read_clock`.
    pub(crate) async fn own_proxy(&self, is_on_this_machine: bool) -> Optional<Proxy> {
        if self.harness.faults().contains(&Fault::Proxy) {
            Optional(Ok(self.proxy().await))
        } else if self.rules_out(Fault::Proxy) || is_on_this_machine && !self.offers(Fault::LateRequests) {
            Optional::impossible("the store has no connection")
        } else {
            Optional::missing(ADD_A_PROXY)
        }
    }

    /// Counts the server's watches.
    pub(crate) async fn watches(&self) -> Optional<usize> {
        match self.harness.watches().or_fail("Harness::watches").await {
            Some(count) => Optional(Ok(count)),
            None => Optional::missing("implement Harness::watches"),
        }
    }

    /// Makes the store discard its history. `unused` is a lock that nobody holds or waits for.
    pub(crate) async fn compact(&self, unused: &LockKey) -> Optional<()> {
        // Some harnesses compact only in `purge`. Their stores can fail the case, but nothing says that they have
        // passed it.
        if self.offers(Fault::Purge) {
            self.harness.purge(unused).or_fail("Harness::purge").await;
        }
        match self.harness.compact().await {
            Err(error) if error.kind() == ErrorKind::Unsupported => Optional::missing("implement Harness::compact"),
            compacted => {
                compacted.must("Harness::compact");
                Optional(Ok(()))
            }
        }
    }
}
