//! Checks that a run names each check that a harness leaves out, where a bug would otherwise pass.

use super::{Flaw, Queues, Remote, WithoutProxy};
use async_trait::async_trait;
use dlock_conformance::{Case, Fault, Harness, Outcome, run_case};
use dlock_core::backend::LockBackend;
use dlock_core::{LockKey, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

const COMPACTION: &str = "sessions::holder_notices_a_break_after_a_compaction";

/// A harness without `Harness::compact`. With `Fault::Purge`, it compacts in `Harness::purge`.
#[derive(Debug)]
struct WithoutCompact(Queues, &'static [Fault]);

#[async_trait]
impl Harness for WithoutCompact {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        self.0.client().await
    }

    fn faults(&self) -> &'static [Fault] {
        self.1
    }

    async fn purge(&self, _key: &LockKey) -> Result<()> {
        self.0.compact().await
    }
}

/// Returns the cases that pass, or that lack their advice, although they have not reached some code.
pub(crate) fn false_passes(cases: &BTreeMap<&str, Case>) -> Vec<String> {
    let lost_reply = "lost_replies::unanswered_try_succeeds_or_frees_the_lock";
    let hanging_watch = |faults| Arc::new(WithoutCompact(Queues::new(Some(Flaw::WatchHangsAfterACompaction)), faults));
    let without_proxy = |flaw| Arc::new(WithoutProxy(Remote::new(flaw)));
    let runs: [(_, Arc<dyn Harness>, _); 6] = [
        (lost_reply, without_proxy(Some(Flaw::NoTimeLimits)), "return Proxy::any_protocol from Harness::proxy"),
        (lost_reply, Arc::new(Remote::with_hidden_keys()), "no request shows its key"),
        (COMPACTION, hanging_watch(&[]), "discarded its history; implement Harness::compact"),
        ("purge::deletion_needs_the_current_version", without_proxy(None), "implement Harness::purging_store"),
        ("waiting::waiter_pauses_between_its_requests", without_proxy(None), "how many requests a waiter sends"),
        (
            "record_store::bulk_calls_accept_their_largest_size",
            Arc::new(Remote::new(None)),
            "read_many with a corrupt record; add Fault::Garbage",
        ),
    ];
    let check = |(case, harness, advice): (&str, Arc<dyn Harness>, &str)| match run_case(&cases[case], &harness) {
        Outcome::Ignored(why) if why.starts_with("not checked: ") && why.contains(advice) => None,
        outcome => Some(format!("{case} must count as not checked and say {advice:?}, but it gave {outcome:?}")),
    };
    let mut wrong: Vec<_> = runs.into_iter().filter_map(check).collect();
    let compacts_in_purge: Arc<dyn Harness> = hanging_watch(&[Fault::Purge]);
    let outcome = run_case(&cases[COMPACTION], &compacts_in_purge);
    if !matches!(outcome, Outcome::Failed(_)) {
        wrong.push(format!("a compaction by Harness::purge must show a watch that hangs, but it gave {outcome:?}"));
    }
    wrong
}
