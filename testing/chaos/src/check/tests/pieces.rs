//! Tests the rules for what is built on a lock.

use super::*;

impl Script {
    /// A job that gets its lock at 10 ms, and must keep it for two seconds.
    fn job(&mut self) -> Holder {
        let job = self.acquire(10, 0, Exclusive, 5, 1_000);
        self.event(10, job.id, WorkerEvent::KeptAtLeast { ms: 2_000 });
        job
    }

    /// A ticket with the token 6 that is made at 100 ms, and lasts for two seconds.
    fn ticket(&mut self) {
        let maker = self.acquire(10, 0, Exclusive, 5, 1_000);
        self.release(100, maker);
        self.event(100, maker.id, WorkerEvent::TicketMade { ticket: "t".into(), token: 6, ms: 2_000 });
    }

    fn renew_ticket(&mut self, worker: u32, started: u64, succeeded: Option<u64>) {
        let id = AcquisitionId { worker, task: 9, ..AcquisitionId::default() };
        self.event(started, id, WorkerEvent::TicketRenewalStarted { ticket: "t".into() });
        succeeded.into_iter().for_each(|at| self.event(at, id, WorkerEvent::TicketRenewed));
    }

    fn hold_briefly(&mut self, at: u64, worker: u32, token: u64) -> Holder {
        let holder = self.acquire(at, worker, Exclusive, token, at + 1_000);
        self.release(at + 10, holder);
        holder
    }

    fn adopt(&mut self, at: u64, worker: u32, token: u64) {
        let adopter = self.hold_briefly(at, worker, token);
        self.event(at, adopter.id, WorkerEvent::Adopts { ticket: "t".into() });
    }

    fn lose_all_leases(&mut self, at: u64) {
        self.0.info.loses_leases = LosesLeases::WhenKilled;
        let fault = Fault::KillServer { member: 0, ms: 10 };
        self.fault(at, NemesisEvent::Started { fault, restarts: None });
        self.fault(at + 10, NemesisEvent::Ended { fault });
    }

    fn run_for_period(&mut self, at: u64, turn: u64, token: u64, succeeds: bool) {
        let id = self.hold_briefly(at, 0, token).id;
        self.event(at, id, WorkerEvent::JobCalled { turn, is_period: true });
        if succeeds {
            self.event(at + 10, id, WorkerEvent::JobSucceeds);
            self.event(at + 11, id, WorkerEvent::JobDone { token });
        }
    }

    /// A body that returns at 500 ms, with this deadline.
    fn body(&mut self, until: u64) -> AcquisitionId {
        let id = AcquisitionId::default();
        self.event(10, id, WorkerEvent::BodyStarted);
        self.event(500, id, WorkerEvent::BodyReturned { until: until * MS });
        id
    }
}

const JOB_ENDED_EARLY: &[&str] = &["finished job ended early"];

fn warning(key: &str) -> WorkerEvent {
    WorkerEvent::Warned { text: key.into() }
}

#[test]
fn finished_job_must_last_for_its_time() {
    for (next, violations) in [(1_500, JOB_ENDED_EARLY), (2_010, &[])] {
        let mut script = Script::new();
        let job = script.job();
        script.release(100, job);
        script.hold_briefly(next, 1, 6);
        script.expect_violations(violations);
    }
}

#[test]
fn successful_release_of_a_job_holds_despite_a_warning_and_a_crash() {
    let mut script = Script::new();
    let job = script.job();
    script.release(100, job);
    script.event(200, job.id, warning("a"));
    script.fault(300, NemesisEvent::Started { fault: Fault::KillWorker { worker: 0 }, restarts: Some(0) });
    script.hold_briefly(1_500, 1, 6);
    script.expect_violations(JOB_ENDED_EARLY);
}

#[test]
fn dropped_job_may_end_early_only_with_a_reason() {
    type Change = fn(&mut Script, Holder);
    let killed = |worker| NemesisEvent::Started { fault: Fault::KillWorker { worker }, restarts: Some(0) };
    let reasons: [Change; 4] = [
        |script, job| script.event(900, job.id, warning("a")),
        |script, job| {
            script.event(900, job.id, WorkerEvent::ReleaseFinished { how: "Unavailable".into(), error: None })
        },
        |script, job| script.lose(1_000, job, "expired", 1_000),
        |script, _| script.lose_all_leases(900),
    ];
    let no_reasons: [Change; 4] = [
        |script, job| script.event(900, job.id, warning("z")),
        |script, job| script.event(50, job.id, warning("a")),
        |script, job| script.event(60_000, job.id, warning("a")),
        |script, job| script.event(900, AcquisitionId { worker: 2, ..job.id }, warning("a")),
    ];
    let dropped = || {
        let mut script = Script::new();
        let job = script.job();
        script.event(100, job.id, WorkerEvent::ReleaseStarted);
        script.hold_briefly(1_500, 1, 6);
        (script, job)
    };
    for (changes, violations) in [(reasons, &[][..]), (no_reasons, JOB_ENDED_EARLY)] {
        for change in changes {
            let (mut script, job) = dropped();
            change(&mut script, job);
            script.expect_violations(violations);
        }
    }
    for (worker, violations) in [(0, &[][..]), (2, JOB_ENDED_EARLY)] {
        let (mut script, _) = dropped();
        script.fault(101, killed(worker));
        script.expect_violations(violations);
    }
}

#[test]
fn ticket_is_adopted_at_most_once() {
    let mut script = Script::new();
    script.ticket();
    script.adopt(200, 1, 7);
    script.hold_briefly(300, 3, 8);
    script.expect_violations(&[]);
    script.adopt(400, 2, 9);
    script.expect_violations(&["ticket adopted twice"]);
}

#[test]
fn adopter_must_get_a_larger_token_than_the_ticket() {
    let mut script = Script::new();
    script.ticket();
    script.adopt(200, 1, 6);
    script.expect_violations(&["token decreased"]);
}

#[test]
fn ticket_must_last_even_if_its_maker_crashes_but_not_if_the_store_loses_it() {
    let mut script = Script::new();
    script.ticket();
    script.fault(150, NemesisEvent::Started { fault: Fault::KillWorker { worker: 0 }, restarts: Some(0) });
    script.hold_briefly(2_099, 1, 7);
    script.expect_violations(&["ticket ended early"]);
    script.lose_all_leases(500);
    script.expect_violations(&[]);
}

#[test]
fn failed_adoption_may_use_up_a_ticket() {
    let mut script = Script::new();
    script.ticket();
    let adopter = script.start(200, 2, Exclusive);
    script.event(200, adopter.id, WorkerEvent::Adopts { ticket: "t".into() });
    script.event(210, adopter.id, WorkerEvent::NotAcquired { why: "cancelled".into(), error: None });
    script.hold_briefly(300, 1, 8);
    script.expect_violations(&[]);
}

#[test]
fn renewed_ticket_must_last_unless_an_earlier_renewal_came_late() {
    for (earlier_ended, violations) in [(Some(210), &["ticket ended early"][..]), (Some(950), &[]), (None, &[])] {
        let mut script = Script::new();
        script.ticket();
        script.renew_ticket(2, 200, earlier_ended);
        script.renew_ticket(3, 900, Some(910));
        script.hold_briefly(2_500, 1, 7);
        script.expect_violations(violations);
    }
}

#[test]
fn body_runs_again_only_if_its_lock_was_lost() {
    for (until, violations) in [(1_000, &["finished body ran again"][..]), (0, &[])] {
        let mut script = Script::new();
        let id = script.body(until);
        script.event(5_000, id, WorkerEvent::BodyStarted);
        script.expect_violations(violations);
    }
}

#[test]
fn caller_must_get_the_output_of_a_finished_body() {
    let finished = |how: &str| {
        let mut script = Script::new();
        let id = script.body(1_000);
        script.event(3_000, id, WorkerEvent::RunFinished { how: how.into(), error: None });
        script
    };
    finished("output").expect_violations(&[]);
    finished("LeaseLost").expect_violations(&["output of a finished body was dropped"]);
    let mut paused = finished("LeaseLost");
    paused.event(2_900, AcquisitionId::default(), WorkerEvent::Suspended { from: 501 * MS });
    paused.expect_violations(&[]);
    let mut broken = finished("LeaseLost");
    broken.lose_all_leases(400);
    broken.expect_violations(&[]);
}

#[test]
fn waiter_must_be_served_after_the_last_fault() {
    let mut script = Script::new();
    script.event(125_000, AcquisitionId::default(), WorkerEvent::NotServed { what: "Scope".into() });
    script.expect_violations(&["waiter not served"]);
}

#[test]
fn lease_that_ended_before_its_task_saw_it_is_no_second_holder() {
    let mut script = Script::new();
    let late = script.acquire(2_000, 0, Exclusive, 5, 1_000);
    script.lose(2_001, late, "expired", 1_000);
    script.hold_briefly(1_995, 1, 6);
    script.0.workers[0][0].at = 1_900 * MS;
    script.expect_violations(&[]);
}

#[test]
fn job_must_not_run_again_after_its_success_unless_the_store_loses_data() {
    let again: &[&str] = &["job ran again after its success"];
    for (succeeds, next_turn, loses_data, violations) in [
        (true, 7, false, again),
        (true, 6, false, again),
        (true, 8, false, &[]),
        (false, 7, false, &[]),
        (true, 7, true, &[]),
    ] {
        let mut script = Script::new();
        script.run_for_period(10, 7, 5, succeeds);
        if loses_data {
            script.lose_all_leases(100);
        }
        script.run_for_period(200, next_turn, 6, false);
        script.expect_violations(violations);
    }
}

#[test]
fn job_is_done_only_after_a_success_for_its_period() {
    let early: &[&str] = &["job done without a success"];
    for (succeeds, turn, violations) in [(false, 7, early), (true, 8, early), (true, 7, &[])] {
        let mut script = Script::new();
        script.run_for_period(10, 7, 5, succeeds);
        let id = script.start(100, 1, Exclusive).id;
        script.event(100, id, WorkerEvent::JobCalled { turn, is_period: true });
        script.event(110, id, WorkerEvent::JobDone { token: 5 });
        script.expect_violations(violations);
    }
}
