//! The timetable's answers for histories that a reader can check by eye, and for random ones.

use super::{Facts, State, Timetable, Wait};
use crate::job_formats::ledger::{Ledger, Run};
use crate::job_formats::orders::Orders;
use crate::jobs::attempts::Allowance;
use crate::jobs::outlook;
use crate::jobs::plan::{self, Check};
use crate::jobs::rules::{Replica, Rules, Target};
use crate::simulation::seeds::seeds;
use crate::time::millis::{Millis, millis_at, time_at};
use crate::{FencingToken, JobHistory, LockKey, Period, RunState};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

/// A job with the old schedule has existed since February. Its time on Monday, 1 March 2027 has ended as the second
/// column says. Then the new schedule is deployed. `once` is a failure with `attempts(1)`, and `new` means that the job
/// was added only on that day at noon.
const CHANGES: &str = "
    old          | 1 March     | new          | deployed    | state       | next        | missed
    0 3 * * *    | success     | 0 3 * * *    | 03-01 12:00 | done        | 03-02 03:00 | -
    0 3 * * *    | success     | 0 3 * * *    | 03-04 12:00 | due         | 03-05 03:00 | 03-02 03:00
    0 3 * * *    | failure     | 0 3 * * *    | 03-01 03:00 | backoff     | 03-02 03:00 | -
    0 3 * * *    | given up    | 0 3 * * *    | 03-01 12:00 | given up    | 03-02 03:00 | -
    0 3 * * *    | paused      | 0 3 * * *    | 03-01 11:00 | paused      | 03-02 03:00 | -
    0 3 * * *    | paused      | 0 3 * * *    | 03-01 13:00 | covered     | 03-02 03:00 | -
    # Another hour. The time in the middle counts as done, and a dropped night runs at its old time.
    0 3 * * *    | success     | 0 4 * * *    | 03-01 03:30 | done        | 03-02 04:00 | -
    0 3 * * *    | success     | 0 15 * * *   | 03-01 12:00 | done        | 03-02 15:00 | -
    0 3 * * *    | success     | 0 16 * * *   | 03-01 12:00 | done        | 03-01 16:00 | -
    0 4 * * *    | success     | 0 3 * * *    | 03-01 12:00 | done        | 03-02 03:00 | -
    0 4 * * *    | success     | 0 3 * * *    | 03-02 03:30 | not due     | 03-02 04:00 | -
    # One more weekday
    0 3 * * 1    | success     | 0 3 * * 1,2  | 03-01 12:00 | done        | 03-02 03:00 | -
    0 3 * * 1    | success     | 0 3 * * 1,2  | 03-02 12:00 | not due     | 03-08 03:00 | -
    # From `day` to a time of day
    day          | success     | 0 9 * * *    | 03-01 08:00 | done        | 03-02 09:00 | -
    day          | success     | 0 22 * * *   | 03-01 08:00 | done        | 03-01 22:00 | -
    # A rarer schedule. Half of March ends on the 16th at 15:00.
    0 3 1 * *    | success     | 0 3 16 3,6 * | 03-02 12:00 | done        | 06-16 03:00 | -
    0 3 1 * *    | success     | 0 3 17 3,6 * | 03-02 12:00 | done        | 03-17 03:00 | -
    0 3 * * *    | success     | 0 3 1 * *    | 03-04 12:00 | done        | 04-01 03:00 | 03-02 03:00
    # A change after failures
    0 3 1 * *    | given up    | 0 3 3 * *    | 03-01 15:00 | not due     | 03-03 03:00 | -
    0 3 1 * *    | given up    | 0 3 3 * *    | 03-20 12:00 | not due     | 04-03 03:00 | -
    0 3 1 * *    | once        | 0 3 3 * *    | 03-01 15:00 | not due     | 04-03 03:00 | -
    0 3 1 * *    | failure     | 0 2 1 * *    | 03-01 03:00 | due         | 04-01 02:00 | -
    # A time that was never due
    0 3 1 * *    | paused      | 0 3 2 * *    | 03-20 12:00 | not due     | 04-02 03:00 | -
    0 3 * * *    | new         | 0 3 * * 1    | 03-01 13:00 | not due     | 03-08 03:00 | -
";

fn time(text: &str) -> Millis {
    millis_at(humantime::parse_rfc3339_weak(&format!("2027-{text}:00")).unwrap())
}

fn text(time: Option<std::time::SystemTime>) -> String {
    let Some(time) = time else { return "-".to_owned() };
    humantime::format_rfc3339_seconds(time).to_string()[5..16].replace('T', " ")
}

/// The notes of a job, and the rules of its newest replica.
#[derive(Clone, Debug, Default)]
struct Story {
    ledger: Ledger,
    orders: Orders,
    rules: Rules,
    now: Millis,
}

impl Story {
    fn new(allowance: Allowance) -> Self {
        Self { rules: Rules { allowance, ..Rules::default() }, ..Self::default() }
    }

    fn timetable(&self) -> Timetable<'_> {
        let facts = Facts { ledger: &self.ledger, orders: &self.orders, now: self.now, may_be_running: false };
        Timetable { facts, rules: &self.rules }
    }

    fn present(&self) -> Target<'static> {
        Target::Time(self.rules.period.as_ref().unwrap().span_at(self.now).unwrap())
    }

    fn deploy(&mut self, times: &str, now: Millis) {
        let period = times.parse::<Period>().unwrap().in_time_zone("UTC").unwrap();
        self.now = now;
        self.rules.times = Some(period.to_text(now));
        self.rules.period = Some(period);
        self.rules.replica = Some(Replica { since: now, ..Replica::default() });
        if let Some(plan) = plan::to_announce(&self.timetable(), self.present().span(), Check::AtStart) {
            self.orders.announce(plan);
        }
    }

    fn run(&mut self, state: RunState) {
        self.ledger.begin(&Run {
            number: 0,
            attempt: u32::try_from(self.ledger.runs().len()).unwrap(),
            state,
            started: self.now,
            token: FencingToken(1),
            occasion: self.rules.period.as_ref().unwrap().occasion(self.present().span()).ok(),
            duration: Some(0),
            holder: None,
            label: None,
            detail: None,
            count: (self.rules.allowance == Allowance::Starts(1)).then_some(1),
            before: None,
            interrupted_after: None,
            times: self.rules.times.clone(),
        });
    }

    fn state(&self) -> &'static str {
        match self.timetable().decide(self.present()) {
            State::Due(_) => "due",
            State::Running(_) => "running",
            State::Done(_) => "done",
            State::Paused(_) => "paused",
            State::OutOfAttempts { .. } => "given up",
            State::Waiting(Wait::NotBefore(_)) => "not due",
            State::Waiting(Wait::Covered) => "covered",
            State::Waiting(Wait::TooLate) => "too late",
            State::Waiting(Wait::Backoff { .. }) => "backoff",
        }
    }

    fn history(&self) -> JobHistory {
        outlook::history(LockKey::new("job").unwrap(), self.timetable().facts)
    }
}

#[test]
fn each_change_has_the_result_in_the_table() {
    for row in CHANGES.trim().lines().skip(1).filter(|row| !row.contains('#')) {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        let [old, outcome, new, deployed, state, next, missed] = cells[..] else { panic!("{row}") };
        let mut story = Story::new(if outcome == "once" { Allowance::Starts(1) } else { Allowance::OF_SCHEDULE });
        story.deploy(old, time(if outcome == "new" { "03-01 12:00" } else { "02-28 23:00" }));
        story.now = story.present().span().end;
        match outcome {
            "success" => story.run(RunState::Succeeded),
            "failure" | "once" => story.run(RunState::Failed),
            "given up" => (0..6).for_each(|_| story.run(RunState::Failed)),
            "paused" => story.orders.pause(time("02-28 23:30"), Some(time("03-01 12:00")), None, String::new()),
            _ => assert_eq!(outcome, "new"),
        }
        story.deploy(new, time(deployed));
        let history = story.history();
        assert_eq!([story.state(), &text(history.next_at), &text(history.missed_at)], [state, next, missed], "{row}");
    }
}

#[test]
fn false_alarm_that_release_6_has_stored_ends() {
    let mut story = Story::new(Allowance::OF_SCHEDULE);
    story.deploy("0 3 1 * *", time("03-01 03:00"));
    story.run(RunState::Succeeded);
    story.deploy("0 3 * * *", time("03-05 12:00"));
    story.deploy("0 3 1 * *", time("03-10 12:00"));
    story.orders.plan.as_mut().unwrap().dropped = Some(time("03-06 03:00"));
    assert_eq!(story.history().missed_at, None);
}

#[test]
fn client_that_cannot_read_the_schedule_still_reports_a_missed_time() {
    let mut story = Story::new(Allowance::OF_SCHEDULE);
    story.deploy("0 3 * * *", time("03-01 12:00"));
    story.rules.times = Some("0 0 3 * * *|Mars/Olympus".to_owned());
    story.orders.plan.as_mut().unwrap().times.clone_from(&story.rules.times);
    for day in ["03-02 03:00", "03-03 03:00"] {
        assert_eq!([story.history().next_at, story.history().missed_at].map(text), [day, "-"]);
        story.now = time(day) + 60_000;
        assert_eq!(text(story.history().missed_at), day);
        story.run(RunState::Succeeded);
    }
}

/// Calls `check` after each event of many random histories, in which a replica starts whatever is due.
fn for_random_stories(check: impl Fn(&Story, &str) -> bool) {
    let schedules = ["0 3 * * *", "0 4 * * *", "day", "0 3 * * 1-5", "0 9 * * 1", "0 3 1 * *", "0 3 3 * *"];
    for seed in seeds(40) {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut story = Story::new(*[Allowance::OF_CRONTAB, Allowance::Starts(1)].choose(&mut random).unwrap());
        let mut times = schedules[0];
        story.deploy(times, time("03-01 12:00"));
        for _ in 0..12 {
            let next = story.history().next_at.map(millis_at).unwrap();
            story.now = next.min(story.now + random.random_range(1..=2 * (next - story.now)));
            if story.state() != "due" && random.random_ratio(1, 3) {
                story.orders.pause(story.now, Some(next + 1_000), None, String::new());
            } else if random.random_ratio(1, 3) {
                times = schedules.choose(&mut random).unwrap();
                story.deploy(times, story.now);
            }
            if story.state() == "due" {
                story.run(*[RunState::Succeeded, RunState::Failed].choose(&mut random).unwrap());
            }
            assert!(check(&story, times), "at {}: {story:?}", text(Some(time_at(story.now))));
        }
    }
}

#[test]
fn next_time_is_due_and_the_moment_before_it_is_not() {
    for_random_stories(|story, _| {
        let next = story.history().next_at.map(millis_at).unwrap();
        let is_due_at = |now| Story { now, ..story.clone() }.state() == "due";
        is_due_at(next) && !is_due_at(next - 1)
    });
}

#[test]
fn restart_changes_nothing_and_a_served_job_misses_nothing() {
    for_random_stories(|story, times| {
        let mut restarted = story.clone();
        restarted.deploy(times, story.now);
        restarted.state() == story.state() && restarted.orders == story.orders && story.history().missed_at.is_none()
    });
}

#[test]
fn accepted_retry_makes_the_time_due() {
    for_random_stories(|story, _| {
        let mut retried = story.clone();
        retried.orders.retry(None, story.now, story.ledger.last_number());
        !outlook::can_retry(story.timetable().facts, None) || ["due", "paused"].contains(&retried.state())
    });
}
