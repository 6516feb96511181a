//! Tests the checker with hand-written histories.
#![allow(clippy::unwrap_used)]

mod pieces;

use super::{History, check_history};
use crate::history::{
    AcquisitionId, LosesLeases, Mode, Nanos, NemesisEvent, ProbeEvent, ResourceRecord, RunInfo, Timed, WorkerEvent,
    WorkerRecord,
};
use crate::schedule::Fault;
use crate::worker::keys;
use Mode::{Exclusive, Permit, Shared};

const MS: Nanos = 1_000_000;

/// Builds a history. All times are milliseconds.
struct Script(History);

#[derive(Clone, Copy)]
struct Holder {
    id: AcquisitionId,
    mode: Mode,
    token: u64,
}

impl Script {
    fn new() -> Self {
        let info = RunInfo {
            store: "test".into(),
            seed: 1,
            seconds: 60,
            checks: true,
            loses_leases: LosesLeases::Never,
            own_ttl: true,
        };
        let probes = keys().into_iter().map(|(key, _)| Timed {
            at: 90_000 * MS,
            event: ProbeEvent::Acquired { key: key.into(), took_ms: 10, limit_ms: 5_000 },
        });
        let probes = probes.collect();
        let mut script = Self(History { info, faults: vec![], workers: vec![vec![]; 4], requests: vec![], probes });
        script.fault(80_000, NemesisEvent::AllEnded);
        script
    }

    fn fault(&mut self, at: u64, event: NemesisEvent) {
        self.0.faults.push(Timed { at: at * MS, event });
    }

    fn event(&mut self, at: u64, id: AcquisitionId, event: WorkerEvent) {
        self.0.workers[id.worker as usize].push(Timed { at: at * MS, event: WorkerRecord { id, event } });
    }

    fn start(&mut self, at: u64, worker: u32, mode: Mode) -> Holder {
        let number = u32::try_from(self.0.workers.iter().flatten().count()).unwrap();
        let id = AcquisitionId { worker, restarts: 0, task: 0, number };
        self.event(at, id, WorkerEvent::AcquireStarted { key: "a".into(), mode, ttl_ms: 1_000, limit_ms: Some(500) });
        Holder { id, mode, token: 0 }
    }

    fn finish(&mut self, holder: &mut Holder, at: u64, token: u64, until: u64) {
        holder.token = token;
        let event = WorkerEvent::Acquired { token, floor: Some(token), holder: "h".into(), until: until * MS };
        self.event(at, holder.id, event);
    }

    /// Records that the lock was acquired at `at`, with a lease that ends at `until`.
    fn acquire(&mut self, at: u64, worker: u32, mode: Mode, token: u64, until: u64) -> Holder {
        let mut holder = self.start(at - 1, worker, mode);
        self.finish(&mut holder, at, token, until);
        holder
    }

    fn validity_check(&mut self, at: u64, holder: Holder, valid: bool, until: u64) {
        self.event(at, holder.id, WorkerEvent::ValidityChecked { valid, until: until * MS });
    }

    fn lose(&mut self, at: u64, holder: Holder, cause: &str, until: u64) {
        self.event(at, holder.id, WorkerEvent::Lost { cause: cause.into(), until: until * MS });
    }

    fn release(&mut self, at: u64, holder: Holder) {
        self.event(at, holder.id, WorkerEvent::ReleaseStarted);
        self.event(at + 1, holder.id, WorkerEvent::ReleaseFinished { how: "released".into(), error: None });
    }

    /// Records a request to the resource. The request is a write if `base` is set, and a read otherwise.
    fn request(&mut self, at: u64, holder: Holder, base: Option<u64>, value: u64, accepted: bool) {
        let Holder { id, mode, token } = holder;
        let event = ResourceRecord { id, key: "a".into(), mode, token, floor: Some(token), base, value, accepted };
        self.0.requests.push(Timed { at: at * MS, event });
        self.event(at, id, WorkerEvent::ResponseReceived { accepted });
    }

    #[track_caller]
    fn expect_violations(&self, kinds: &[&str]) {
        let report = check_history(&self.0);
        let found: Vec<_> = report.violations.iter().map(|violation| violation.kind).collect();
        assert_eq!(found, kinds, "{:#?}", report.violations);
    }
}

#[test]
fn a_correct_history_has_no_violations() {
    let mut script = Script::new();
    let one = script.acquire(10, 0, Exclusive, 5, 1_000);
    script.validity_check(20, one, true, 1_000);
    script.request(21, one, None, 0, true);
    script.request(22, one, Some(0), 0, true);
    // The first holder is paused after checking its lock but before writing. Meanwhile, the next holder reads the
    // value.
    script.validity_check(900, one, true, 1_000);
    let two = script.acquire(1_100, 1, Exclusive, 7, 2_000);
    script.request(1_110, two, None, 1, true);
    script.request(1_120, one, Some(1), 1, false);
    script.event(1_121, one.id, WorkerEvent::Suspended { from: 901 * MS });
    script.lose(1_130, one, "expired", 1_000);
    script.release(1_140, one);
    script.release(1_200, two);
    let three = script.acquire(1_300, 2, Shared, 8, 2_000);
    let four = script.acquire(1_310, 3, Shared, 9, 2_000);
    script.release(1_400, three);
    script.release(1_410, four);
    script.expect_violations(&[]);
    let report = check_history(&script.0);
    assert_eq!((report.acquisitions, report.accepted_writes, report.refused_requests), (4, 1, 1));
    assert_eq!(report.longest_notification_delay.as_millis(), 9);
}

#[test]
fn two_exclusive_holders_violate_exclusion() {
    let mut script = Script::new();
    let one = script.acquire(10, 0, Exclusive, 5, 1_000);
    let two = script.acquire(500, 1, Exclusive, 6, 1_500);
    script.release(510, two);
    script.release(600, one);
    script.expect_violations(&["two holders at the same time"]);
}

#[test]
fn a_reader_may_follow_a_writer_but_not_join_it() {
    for (acquired, violations) in [(500, &["two holders at the same time"][..]), (601, &[])] {
        let mut script = Script::new();
        let one = script.acquire(10, 0, Exclusive, 5, 1_000);
        let two = script.acquire(acquired, 1, Shared, 6, 1_500);
        script.release(600, one);
        script.release(700, two);
        script.expect_violations(violations);
    }
}

#[test]
fn a_silent_holder_is_valid_until_its_deadline_but_a_killed_one_is_not() {
    for (killed, violations) in [(false, &["two holders at the same time"][..]), (true, &[])] {
        let mut script = Script::new();
        script.acquire(10, 0, Exclusive, 5, 1_000);
        if killed {
            script.fault(400, NemesisEvent::Started { fault: Fault::KillWorker { worker: 0 }, restarts: Some(0) });
        }
        let two = script.acquire(500, 1, Exclusive, 6, 1_500);
        script.release(510, two);
        script.expect_violations(violations);
    }
}

#[test]
fn a_renewal_extends_the_time_in_which_a_holder_is_valid() {
    let mut script = Script::new();
    let one = script.acquire(10, 0, Exclusive, 5, 1_000);
    script.event(300, one.id, WorkerEvent::Renewed { until: 1_300 * MS });
    let two = script.acquire(1_200, 1, Exclusive, 6, 2_000);
    script.release(1_210, two);
    script.expect_violations(&["two holders at the same time"]);
}

#[test]
fn a_third_holder_of_two_permits_is_a_violation() {
    let mut script = Script::new();
    for worker in 0..3 {
        script.acquire(10 + u64::from(worker), worker, Permit(2), u64::from(worker) + 1, 1_000);
    }
    script.expect_violations(&["too many permit holders"]);
}

#[test]
fn holders_may_overlap_if_a_killed_server_lost_a_lease_but_tokens_stay_unique() {
    let mut script = Script::new();
    script.0.info.loses_leases = LosesLeases::WhenKilled;
    let one = script.acquire(10, 0, Exclusive, 5, 1_000);
    let fault = Fault::KillServer { member: 0, ms: 10 };
    script.fault(400, NemesisEvent::Started { fault, restarts: None });
    script.fault(450, NemesisEvent::Ended { fault });
    let two = script.acquire(500, 1, Exclusive, 6, 1_500);
    script.release(510, two);
    script.release(600, one);
    script.expect_violations(&[]);
    let three = script.acquire(700, 2, Exclusive, 6, 1_500);
    let four = script.acquire(800, 3, Exclusive, 9, 1_500);
    script.release(900, three);
    script.release(910, four);
    script.expect_violations(&["two holders at the same time", "duplicate token"]);
}

#[test]
fn a_lease_that_is_recorded_after_a_kill_may_be_lost_only_if_it_has_the_older_token() {
    for (token, overlaps) in [(5, 0), (7, 1)] {
        let mut script = Script::new();
        script.0.info.loses_leases = LosesLeases::WhenKilled;
        let mut one = script.start(300, 0, Exclusive);
        let fault = Fault::KillServer { member: 0, ms: 10 };
        script.fault(400, NemesisEvent::Started { fault, restarts: None });
        script.fault(450, NemesisEvent::Ended { fault });
        let two = script.acquire(500, 1, Exclusive, 6, 1_500);
        script.finish(&mut one, 510, token, 1_300);
        script.release(520, one);
        script.release(530, two);
        script.expect_violations(&vec!["two holders at the same time"; overlaps]);
    }
}

#[test]
fn holders_may_overlap_shortly_after_a_server_was_resumed() {
    let mut script = Script::new();
    script.0.info.loses_leases = LosesLeases::WhenResumed;
    script.fault(500, NemesisEvent::Ended { fault: Fault::PauseServer { member: 1, ms: 400 } });
    let one = script.acquire(10, 0, Exclusive, 5, 9_000);
    let two = script.acquire(520, 1, Exclusive, 6, 9_000);
    script.validity_check(540, one, true, 9_000);
    script.lose(550, one, "session_ended", 9_000);
    script.release(560, two);
    script.expect_violations(&[]);
    let three = script.acquire(4_000, 2, Exclusive, 7, 9_000);
    let four = script.acquire(4_010, 3, Exclusive, 8, 9_000);
    script.release(4_020, three);
    script.release(4_030, four);
    script.expect_violations(&["two holders at the same time"]);
}

#[test]
fn an_accepted_stale_write_is_a_violation_and_a_lost_update() {
    let mut script = Script::new();
    let one = script.acquire(10, 0, Exclusive, 5, 100);
    script.request(20, one, None, 0, true);
    script.lose(101, one, "expired", 100);
    let two = script.acquire(200, 1, Exclusive, 6, 1_000);
    script.request(210, two, None, 0, true);
    script.request(220, two, Some(0), 0, true);
    script.request(230, one, Some(0), 1, true);
    script.release(240, two);
    script.expect_violations(&["fence accepted a stale token", "lost update"]);
}

#[test]
fn a_stale_write_after_a_newer_reader_is_a_violation() {
    let mut script = Script::new();
    let one = script.acquire(10, 0, Exclusive, 5, 100);
    script.request(20, one, None, 0, true);
    script.lose(101, one, "expired", 100);
    let two = script.acquire(200, 1, Shared, 6, 1_000);
    script.request(210, two, None, 0, true);
    script.request(220, one, Some(0), 0, true);
    script.release(230, two);
    script.expect_violations(&["fence accepted a stale token"]);
}

#[test]
fn refusing_a_valid_holder_is_a_violation() {
    let mut script = Script::new();
    let one = script.acquire(10, 0, Exclusive, 5, 1_000);
    script.request(20, one, None, 0, false);
    script.release(30, one);
    script.expect_violations(&["fence refused a valid holder", "fence refused a current token"]);
}

#[test]
fn a_response_that_was_never_sent_is_a_violation() {
    let mut script = Script::new();
    let one = script.acquire(10, 0, Exclusive, 5, 1_000);
    script.event(20, one.id, WorkerEvent::ResponseReceived { accepted: true });
    script.release(30, one);
    script.expect_violations(&["wrong response"]);
}

#[test]
fn tokens_must_grow_unless_the_calls_overlapped() {
    let mut script = Script::new();
    let mut overlapping = script.start(5, 3, Exclusive);
    let one = script.acquire(10, 0, Exclusive, 5, 1_000);
    script.release(20, one);
    script.finish(&mut overlapping, 30, 4, 1_000);
    script.release(40, overlapping);
    script.expect_violations(&[]);
    let two = script.acquire(50, 1, Exclusive, 3, 1_000);
    script.release(60, two);
    script.expect_violations(&["token decreased"]);
}

#[test]
fn a_loss_must_be_reported_within_50_ms() {
    let mut script = Script::new();
    let one = script.acquire(10, 0, Exclusive, 5, 1_000);
    script.lose(1_051, one, "expired", 1_000);
    script.expect_violations(&["loss reported late"]);
    let mut script = Script::new();
    let one = script.acquire(10, 0, Exclusive, 5, 1_000);
    // The process resumes after the deadline. Another 51 ms pass, and it still has not reported the loss.
    script.event(1_200, one.id, WorkerEvent::Suspended { from: 900 * MS });
    script.event(1_251, AcquisitionId { number: 99, ..one.id }, WorkerEvent::Idle);
    script.expect_violations(&["loss not reported"]);
}

#[test]
fn lease_may_end_before_a_paused_worker_reads_its_deadline() {
    let mut script = Script::new();
    let one = script.acquire(1_000, 0, Exclusive, 5, 0);
    script.event(3_000, one.id, WorkerEvent::Suspended { from: 1_000 * MS });
    script.lose(3_010, one, "expired", 0);
    script.expect_violations(&[]);
}

#[test]
fn a_lease_must_not_end_early_and_a_lost_lock_must_stay_lost() {
    let mut script = Script::new();
    let one = script.acquire(10, 0, Exclusive, 5, 1_000);
    script.lose(500, one, "revoked", 1_000);
    script.expect_violations(&["lease ended early"]);
    script.validity_check(600, one, true, 1_000);
    script.validity_check(700, one, true, 690);
    script.expect_violations(&[
        "lost lock reported as valid",
        "lock valid after its deadline",
        "lost lock reported as valid",
        "lease ended early",
    ]);
}

#[test]
fn a_wait_must_end_at_its_limit_and_only_fail_with_expected_errors() {
    let mut script = Script::new();
    let one = script.start(10, 0, Exclusive);
    let failure = |why: &str| WorkerEvent::NotAcquired { why: why.into(), error: Some("text".into()) };
    script.event(861, one.id, failure("TimedOut"));
    let two = script.start(900, 1, Exclusive);
    script.event(910, two.id, failure("Corrupt"));
    script.event(920, two.id, WorkerEvent::Failed { error: "panic".into() });
    script.expect_violations(&["wait exceeded its limit", "unexpected error", "unexpected error"]);
}

#[test]
fn keys_must_be_free_and_workers_must_stop_after_the_run() {
    let mut script = Script::new();
    script.0.faults.clear();
    script.0.probes[0].event = ProbeEvent::Acquired { key: "a".into(), took_ms: 5_001, limit_ms: 5_000 };
    script.0.probes[1].event = ProbeEvent::NotAcquired { key: "b/c".into(), error: "held".into() };
    script.0.probes[2].event = ProbeEvent::WorkerStuck { worker: 1, what: "exit".into() };
    script.expect_violations(&[
        "run did not finish",
        "key not free after the run",
        "key not free after the run",
        "worker stuck",
        "key not probed",
    ]);
}
