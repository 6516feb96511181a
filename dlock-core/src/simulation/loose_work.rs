//! Bodies that fail, panic or are cancelled while their work goes on. Nobody else may get the lock until that work has
//! dropped its handle, or the lease has ended (rule K9).

use super::call::{Call, dropped};
use super::chance::{one_in, pick, up_to};
use super::model::{Model, Rule};
use super::work::KEYS;
use super::world::World;
use crate::{AllHeld, Error, ErrorKind, Held, HolderId, Lock, LockKey, Mode, Moment, Result, locked};
use futures_util::FutureExt;
use std::future::pending;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The histories of [`KEYS`] belong to the programs in `jobs`.
const JOB_KEY: &str = "failing";

/// Work that has outlived its body.
pub(super) struct LooseWork {
    call: usize,
    process: usize,
    key: LockKey,
    holder: HolderId,
    mode: Mode,
    /// The end of the lock's validity when the body ended.
    until: Moment,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Lock,
    All,
    Any,
    Scope,
    Job,
    Leader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Error,
    Panic,
    Cancellation,
}

/// A body, and the handles that it has given to its work.
#[derive(Clone)]
struct Body {
    call: Call,
    lock: Lock,
    end: End,
    handles: Arc<Mutex<Vec<Held>>>,
}

/// Tells the model when a body ends, however it does.
struct Running(Body, Held);

impl Drop for Running {
    fn drop(&mut self) {
        let Self(Body { call, lock, .. }, held) = self;
        call.note("has left its work behind");
        call.world.model().loose_work.push(LooseWork {
            call: call.number,
            process: call.process.id,
            key: held.key().clone(),
            holder: held.holder(),
            mode: lock.0.mode.unwrap(),
            until: held.valid_until(),
        });
    }
}

impl Body {
    async fn run(self, held: Held) -> Result<()> {
        self.call.acquired(&self.lock, &held);
        locked(&self.handles).push(held.clone());
        let _running = Running(self.clone(), held);
        self.call.work().await;
        match self.end {
            End::Error => Err(Error::new(ErrorKind::Unexpected, "the body has failed")),
            // Unlike `panic!`, this prints nothing.
            End::Panic => resume_unwind(Box::new(self.end)),
            End::Cancellation => pending().await,
        }
    }

    async fn call_as(&self, form: Form) -> Result<()> {
        let Self { call, lock, .. } = self;
        let locks = &call.process.locks;
        let work = |held| self.clone().run(held);
        match form {
            Form::Lock if self.end != End::Error && one_in(2) => lock.run(work).await?,
            Form::Lock => lock.run_fallible(work).await,
            Form::All => {
                let of_all = |all: AllHeld| work(all.get(&lock.0.key).unwrap().clone());
                locks.all([lock]).run_fallible(of_all).await
            }
            Form::Any => locks.any([lock]).run_fallible(work).await,
            Form::Scope => locks.scope().run_fallible(lock, work).await,
            Form::Job => locks.job(lock).wait().run(work).await.map(drop),
            Form::Leader => {
                let body = self.clone();
                let _candidate =
                    locks.election(&lock.0.key).spawn_fallible(call.label(), move |held| body.clone().run(held));
                pending().await
            }
        }
    }
}

impl Call {
    pub(super) async fn leave_work_behind(&self) -> Result<()> {
        let form = pick(&[Form::Lock, Form::Lock, Form::All, Form::Any, Form::Scope, Form::Job, Form::Leader]);
        let key = if form == Form::Job { JOB_KEY } else { pick(KEYS) };
        self.name(key);
        let lock = match form {
            Form::Leader => self.process.locks.lock(key),
            Form::Lock if one_in(4) => self.lock(key).shared(),
            _ => self.lock(key),
        };
        let end = pick(&[End::Error, End::Panic, End::Cancellation]);
        self.note(format_args!("wants {key} as {form:?}, for a body that ends in {end:?}"));
        let body = Body { call: self.clone(), lock, end, handles: Arc::default() };
        let clock = self.clock();
        let ran = AssertUnwindSafe(Box::pin(body.call_as(form))).catch_unwind();
        let ran = match clock.timeout_at(clock.now() + up_to(pick(&[1_000, 6_000])), ran).await {
            Some(Ok(ran)) => ran,
            Some(Err(panic)) if !panic.is::<End>() => resume_unwind(panic),
            Some(Err(_)) | None => Err(dropped()),
        };
        // A candidate drops its work in its own task.
        clock.sleep(Duration::from_millis(1)).await;
        if !locked(&body.handles).is_empty() {
            let process = pick(&locked(&self.world.processes));
            self.start_rival(process, move |rival| async move { rival.guard(rival.lock(key)).await });
            let past_the_lease = one_in(8).then_some(self.world.settings.ttl);
            clock.sleep(past_the_lease.unwrap_or_else(|| up_to(pick(&[20, 3_000])))).await;
        }
        self.note("has ended its work");
        self.world.model().loose_work.retain(|work| work.call != self.number);
        locked(&body.handles).clear();
        ran
    }
}

impl Model {
    /// The work whose lock the store must still have.
    fn covered_work(&self) -> impl Iterator<Item = &LooseWork> {
        self.loose_work.iter().filter(|work| {
            self.now() < work.until && !self.dead.contains(&work.process) && !self.broken.contains(&work.holder)
        })
    }

    /// A call has just got `key`.
    pub(super) fn check_loose_work(&mut self, call: usize, key: &LockKey, mode: Mode) {
        let is_in_the_way = |work: &&LooseWork| work.key == *key && !mode.is_compatible_with(work.mode);
        let other = self.covered_work().find(is_in_the_way).map(|work| work.call);
        if let Some(other) = other {
            let what = format_args!("call {call} holds {key} beside the work of call {other}");
            self.violation(Rule::LooseWorkKeepsItsLock, what);
        }
    }
}

impl World {
    pub(super) fn audit_loose_work(&self, model: &mut Model) {
        let is_wanted =
            |work: &LooseWork| model.waits.values().flat_map(|wait| &wait.keys).any(|one| one.key == work.key);
        let is_met = model.covered_work().any(is_wanted);
        model.meet_if(Rule::LooseWorkKeepsItsLock, is_met);
        let is_bare = |work: &&LooseWork| self.last_end(&work.key, &work.holder) < work.until;
        let bare = model.covered_work().find(is_bare).map(|work| work.call);
        if let Some(call) = bare {
            model.violation(Rule::LooseWorkKeepsItsLock, format_args!("the lease of call {call} ends before its work"));
        }
    }
}
