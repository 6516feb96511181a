//! [`Life`]: months in the life of one job, with real replicas. The clock jumps from one event to the next.
//!
//! `DLOCK_SIMULATION_SEED`, `DLOCK_SIMULATION_SEEDS` and `DLOCK_SIMULATION_FIRST` select the seeds.

use super::model::{Kind, Model, Outcome, Retry, Start};
use super::times::{DAY, FIRST_DAY, MINUTE, SCHEDULES, Times};
use crate::jobs::crontab::{LineOptions, crontab_line};
use crate::jobs::internal::{self, End};
use crate::memory::Memory;
use crate::simulation::chance::{below, one_in, pick, with_seed};
use crate::simulation::seeds::{seeds, variable};
use crate::time::millis::{Millis, millis_at, time_at};
use crate::{Clock, Held, Job, Locks, SpawnedJob, locked};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const DEFAULT_SEEDS: u64 = 50;
const EVENTS: usize = 14;
/// The clock stops only at multiples of this, plus [`LAG`].
const STEP: Millis = 5 * MINUTE;
/// By then, a scheduled time has started or is missed.
const LAG: Millis = 2 * MINUTE;
/// Longer than each backoff, and than the interval at which a replica checks its plan.
const A_WHILE: Millis = 70 * MINUTE;

/// The error names the broken promise.
type Checked = Result<(), String>;

/// What the work will do, and what it has done since the last check.
#[derive(Default)]
struct Script {
    /// The last one comes first. After these, the work succeeds.
    outcomes: Vec<Outcome>,
    starts: Vec<Start>,
}

struct Life {
    clock: Clock,
    memory: Memory,
    key: &'static str,
    operator: Job,
    replicas: Vec<SpawnedJob>,
    script: Arc<Mutex<Script>>,
    model: Model,
    /// The schedule before the last change.
    earlier: &'static Times,
    steps: Vec<String>,
    met: Vec<&'static str>,
}

fn any_times() -> &'static Times {
    pick(&Vec::from_iter(SCHEDULES.iter()))
}

fn shown(time: Millis) -> String {
    humantime::format_rfc3339_seconds(time_at(time)).to_string()
}

/// Returns when no task can go on.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

impl Life {
    fn new() -> Self {
        let kind = pick(&[Kind::Service, Kind::Service, Kind::CrontabLine, Kind::Attempts(1), Kind::Attempts(2)]);
        let mut model = Model::new(kind, any_times(), FIRST_DAY + below(365 * DAY / STEP) * STEP + LAG);
        if kind != Kind::Service && one_in(2) {
            model.late = Some(pick(&[STEP, A_WHILE]));
        }
        let clock = Clock::manual();
        clock.set_wall(time_at(model.now));
        let memory = Memory::with_clock(clock.clone());
        let key = if kind == Kind::CrontabLine { "cron/job" } else { "job" };
        Self {
            operator: Locks::new(memory.another_client()).unwrap().job(key),
            earlier: model.times,
            steps: vec![format!("{kind:?}, late: {:?}", model.late)],
            clock,
            memory,
            key,
            model,
            replicas: Vec::new(),
            script: Arc::default(),
            met: Vec::new(),
        }
    }

    fn note(&mut self, event: &'static str, detail: &str) {
        self.met.push(event);
        self.steps.push(format!("{} {event} {detail}", shown(self.model.now)));
    }

    async fn live(&mut self) -> Checked {
        self.deploy().await?;
        for _ in 0..EVENTS {
            self.event().await?;
            let gap = self.model.next_time() - self.model.now;
            self.pass(pick(&[STEP, A_WHILE, (below(gap) / STEP + 1) * STEP, 100 * DAY, 100 * DAY])).await?;
        }
        Ok(())
    }

    async fn event(&mut self) -> Checked {
        if self.replicas.is_empty() && one_in(2) {
            return self.deploy().await;
        }
        if self.model.is_paused_at(self.model.now) && one_in(2) {
            self.note("resume", "");
            self.operator.resume().await.unwrap();
            self.model.pauses.last_mut().unwrap().end = self.model.now;
            return Ok(());
        }
        // If a schedule misses a time before its first run, the store takes it for that of a canary, until a replica is
        // back.
        let is_clear = self.model.is_confirmed() || self.model.missed.is_none() || !self.replicas.is_empty();
        match below(13) {
            0 | 1 if is_clear => self.change("change", any_times()).await?,
            2 if is_clear => self.change("rollback", self.earlier).await?,
            3 | 4 if is_clear => self.retry().await?,
            5 if is_clear => self.remove().await?,
            6 => self.pause().await,
            7 => {
                self.note("downtime", "");
                self.stop().await;
            }
            8 => self.canary().await?,
            9 => self.interrupt(),
            _ => self.fail().await?,
        }
        Ok(())
    }

    fn spawn(&self, times: &'static Times) -> SpawnedJob {
        let job = Locks::new(self.memory.another_client()).unwrap().job(self.key).schedule(times.period.clone());
        let late = self.model.late.map(Duration::from_millis);
        let line = LineOptions { late, ..LineOptions::default() };
        let job = match self.model.kind {
            Kind::Service => job,
            Kind::Attempts(limit) if late.is_none() => job.attempts(limit),
            Kind::Attempts(limit) => crontab_line(job.attempts(limit), line),
            Kind::CrontabLine => crontab_line(job, line),
        };
        let script = self.script.clone();
        let memory = self.memory.clone();
        let work = move |held: Held| {
            let mut script = locked(&script);
            let outcome = script.outcomes.pop().unwrap_or(Outcome::Success);
            let scheduled = millis_at(held.scheduled_at().unwrap());
            script.starts.push(Start { times, scheduled, at: millis_at(held.clock().wall()), outcome, attempt: 0 });
            if outcome == Outcome::Crash {
                memory.lose(held.name());
            }
            std::future::ready(match outcome {
                Outcome::Success => End::Succeeded,
                Outcome::Failure => End::Failed { log: String::new(), detail: String::new() },
                Outcome::Stop | Outcome::Crash => End::Interrupted,
            })
        };
        internal::spawn_reporting(&job, work).unwrap()
    }

    async fn stop(&mut self) {
        for replica in self.replicas.drain(..) {
            replica.stop().await.unwrap();
        }
    }

    async fn deploy(&mut self) -> Checked {
        let times = self.model.times;
        self.note("deployment", &times.name);
        self.stop().await;
        self.replicas = (0..pick(&[1, 1, 2])).map(|_| self.spawn(times)).collect();
        settle().await;
        self.check_starts()
    }

    async fn change(&mut self, event: &'static str, times: &'static Times) -> Checked {
        if times.name != self.model.times.name {
            self.note(event, "");
            self.earlier = self.model.times;
            self.model.change(times, Some(self.model.owed()));
        }
        self.deploy().await
    }

    async fn fail(&mut self) -> Checked {
        locked(&self.script).outcomes = vec![Outcome::Failure; pick(&[1, 2, 6])];
        self.pass(100 * DAY).await?;
        for _ in 0..pick(&[0, 5]) {
            if self.model.due_since().is_some() && !self.replicas.is_empty() {
                self.pass(A_WHILE).await?;
            }
        }
        Ok(())
    }

    fn interrupt(&mut self) {
        // With explicit attempts, a crash is a failure. After ten, the replicas slow down.
        let crashes = self.model.starts.iter().filter(|start| start.outcome == Outcome::Crash).count();
        let may_crash = crashes < 4 && !matches!(self.model.kind, Kind::Attempts(_));
        let outcome = |_| if may_crash && one_in(2) { Outcome::Crash } else { Outcome::Stop };
        locked(&self.script).outcomes = (0..pick(&[1, 1, 6])).map(outcome).collect();
    }

    async fn pause(&mut self) {
        let now = self.model.now;
        if !self.model.is_paused_at(now) {
            let until = pick(&[None, Some(now + STEP), Some(self.model.next_time() + LAG + STEP)]);
            self.note("pause", &until.map(shown).unwrap_or_default());
            self.operator.pause(None, until.map(time_at)).await.unwrap();
            self.model.pauses.push(now..until.unwrap_or(Millis::MAX));
        }
    }

    /// If `retry` says yes, the model expects a start.
    async fn retry(&mut self) -> Checked {
        let present = self.model.present();
        let is_done = self.model.is_done(present, self.model.times);
        let was_due = self.model.first <= self.model.now || self.model.has_begun(present);
        match self.operator.retry().await.unwrap() {
            true if is_done => Err("retry has promised to repeat a success".to_owned()),
            false if was_due && !is_done => Err("retry has refused a time that was due".to_owned()),
            false => Ok(()),
            true => {
                self.note(if self.model.is_given_up(present) { "retry after the last attempt" } else { "retry" }, "");
                self.model.retry = Some(Retry { at: self.model.now, earlier_starts: self.model.starts.len() });
                self.advance(STEP).await
            }
        }
    }

    /// Takes a line out of its crontab, perhaps across its time, and brings it back.
    async fn remove(&mut self) -> Checked {
        if self.model.kind != Kind::CrontabLine || self.replicas.is_empty() {
            return Ok(());
        }
        self.pass((self.model.next_time() - self.model.now).max(STEP) / STEP * STEP).await?;
        let away = pick(&[4 * STEP, 60 * DAY]);
        self.note("removal", "");
        self.stop().await;
        crate::jobs::crontab::retire(&self.operator).await.unwrap();
        let owed = if away < DAY { Some(self.model.owed()) } else { None };
        self.model.changed_at = self.model.now;
        self.model.now += away;
        self.clock.advance(Duration::from_millis(away));
        self.check_no_alarm().await?;
        if self.operator.retry().await.unwrap() {
            return Err("retry has promised to run a retired job".to_owned());
        }
        self.model.change(self.model.times, owed);
        self.deploy().await
    }

    /// Beside a healthy fleet, one replica has another schedule for a while. Then the fleet goes on until it has run
    /// again.
    async fn canary(&mut self) -> Checked {
        let model = &self.model;
        let is_healthy = model.is_confirmed() && model.is_done(model.present(), model.times) && !model.has_dropped;
        if self.replicas.is_empty() || !is_healthy || model.is_paused_at(model.now) {
            return Ok(());
        }
        let times = any_times();
        self.note("canary", &times.name);
        locked(&self.script).outcomes.clear();
        let canary = self.spawn(times);
        settle().await;
        for _ in 0..below(4) {
            self.advance(times.after(self.model.now) + LAG - self.model.now).await?;
            self.check_no_alarm().await?;
        }
        canary.stop().await.unwrap();
        self.advance(A_WHILE).await?;
        let left_at = self.model.now;
        let mut jump = 2 * DAY;
        while self.model.now < left_at + DAY || !self.model.is_confirmed() {
            self.check_no_alarm().await?;
            self.advance(jump).await?;
            jump *= 4;
        }
        self.deploy().await
    }

    /// Lets this much time pass, but stops at the next scheduled time.
    async fn advance(&mut self, longest: Millis) -> Checked {
        let time = longest.min(self.model.next_time() + LAG - self.model.now);
        self.model.now += time;
        self.clock.advance(Duration::from_millis(time));
        settle().await;
        self.check_starts()
    }

    /// Like [`advance`](Self::advance), and compares what the history has said with what then happens.
    async fn pass(&mut self, longest: Millis) -> Checked {
        let history = self.operator.history().await.unwrap();
        self.check_missed(history.missed_at.map(millis_at))?;
        let next_at = history.next_at.map(millis_at);
        let next_time = self.model.next_time();
        let scheduled = self.model.times.at_or_before(next_time);
        // The store does not know whether explicit attempts are left.
        let was_tried = self.model.has_begun(scheduled) || self.model.attempts(scheduled).next().is_some();
        let was_due = self.model.due_since().is_some() && scheduled == self.model.present();
        let earlier_starts = self.model.starts.len();
        self.advance(longest).await?;
        if self.replicas.is_empty() || was_due {
            return Ok(());
        }
        let has_started = self.model.now > next_time && self.model.starts.len() > earlier_starts;
        let is_right = match next_at {
            _ if has_started => next_at == Some(next_time) || was_tried,
            Some(next_at) => next_at > self.model.now,
            None => history.pause.is_some(),
        };
        if is_right { Ok(()) } else { Err(format!("next_at was {:?}", next_at.map(shown))) }
    }

    /// Each start must be due, and no due time may be left.
    fn check_starts(&mut self) -> Checked {
        let now = self.model.now;
        let is_paused = self.model.is_paused_at(now);
        let starts = std::mem::take(&mut locked(&self.script).starts);
        for start in starts {
            let detail = format!("for {} of {}: {:?}", shown(start.scheduled), start.times.name, start.outcome);
            let is_made_up = start.scheduled < self.model.changed_at;
            self.note(if is_made_up { "start for a time before the change" } else { "start" }, &detail);
            if self.model.is_done(start.scheduled, start.times) {
                return Err("a success was repeated".to_owned());
            }
            let is_due = !is_paused && start.scheduled == self.model.present() && self.model.due_since().is_some();
            if !is_due && start.times.name == self.model.times.name {
                return Err("a time has started that was not due".to_owned());
            }
            if self.model.is_too_late() && start.times.name == self.model.times.name {
                return Err("a time has started too late".to_owned());
            }
            let attempt = self.model.used(start.scheduled) + 1;
            self.model.starts.push(Start { attempt, ..start });
            self.model.missed = None;
            self.model.has_dropped = false;
        }
        let Some(due) = self.model.due_since() else { return Ok(()) };
        let present = self.model.present();
        let is_recent = |last: &Start| last.outcome == Outcome::Failure && now < last.at + A_WHILE;
        let can_start = !self.replicas.is_empty() && !is_paused;
        if can_start && self.model.is_too_late() {
            self.note("too late", &shown(present));
        } else if can_start && !self.model.attempts(present).last().is_some_and(is_recent) {
            return Err(format!("{} was due, and has not started", shown(present)));
        }
        // A retry makes no time missed.
        let due = due.max(self.model.first);
        let is_scheduled = due <= now && !self.model.is_paused_at(due);
        if is_scheduled && !self.model.has_begun(present) && self.model.starts.iter().all(|start| start.scheduled < due)
        {
            self.model.missed.get_or_insert(due);
        }
        Ok(())
    }

    fn check_missed(&mut self, reported: Option<Millis>) -> Checked {
        let model = &self.model;
        let is_right = match reported {
            _ if model.is_paused_at(model.now) => reported.is_none(),
            _ if model.has_dropped => true,
            // The store has no limit of attempts. So it takes a time for given up if a failure under another schedule
            // counts for it.
            Some(_) if model.missed.is_some_and(|time| model.used(model.times.at_or_before(time)) > 0) => {
                reported >= model.missed
            }
            Some(_) => reported == model.missed,
            None => model.missed.is_none() || !model.is_confirmed(),
        };
        if !is_right {
            return Err(format!("missed_at is {:?} instead of {:?}", reported.map(shown), model.missed.map(shown)));
        }
        if let Some(time) = reported {
            self.note("alarm", &shown(time));
        }
        Ok(())
    }

    async fn check_no_alarm(&self) -> Checked {
        let history = self.operator.history().await.unwrap();
        match (history.missed_at, history.overdue_at) {
            (Some(time), _) => Err(format!("a healthy job has missed {}", shown(millis_at(time)))),
            (_, Some(time)) if time <= self.clock.wall() => Err("a healthy job is overdue".to_owned()),
            _ => Ok(()),
        }
    }
}

#[test]
fn schedules_keep_their_promises() {
    let count = if variable("SEED").is_some() { 1 } else { variable("SEEDS").unwrap_or(DEFAULT_SEEDS) };
    let mut met = BTreeMap::<_, u64>::new();
    let mut failed = Vec::new();
    for seed in seeds(count) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let live = async {
            let mut life = Life::new();
            let lived = tokio::time::timeout(Duration::from_secs(60), Box::pin(life.live())).await;
            for event in life.met {
                *met.entry(event).or_default() += 1;
            }
            if let Err(broken) = lived.unwrap_or_else(|_| Err("a call hangs".to_owned())) {
                println!("{}\n{} seed {seed}: {broken}\n", life.steps.join("\n"), shown(life.model.now));
                failed.push(seed);
            }
        };
        with_seed(seed, || runtime.block_on(live));
        if failed.len() == 10 {
            break;
        }
    }
    println!("{met:#?}");
    assert!(failed.is_empty(), "the seeds {failed:?} fail; DLOCK_SIMULATION_SEED={} repeats the first", failed[0]);
    for rare in
        ["alarm", "canary", "removal", "rollback", "retry after the last attempt", "start for a time before the change"]
    {
        assert!(count < DEFAULT_SEEDS || met.contains_key(rare), "no seed has had the event {rare:?}");
    }
}
