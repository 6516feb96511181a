//! [`Slot`]: the place of a guard.

use crate::call::Call;
use crate::candidate::Campaign;
use crate::error::{Raises, check_parking_time, without_panic};
use crate::held::Held;
use crate::process::ProcessBound;
use crate::runs::{Run, failed};
use crate::settings::Target;
use dlocks::__private::{End, Unfinished, with_loan};
use dlocks::backend::locked;
use dlocks::{AllGuard, Error, JobGuard, Leadership, LockGuard, LostCause, Result};
use pyo3::prelude::*;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

pub(crate) enum Guard {
    One(LockGuard),
    All(AllGuard),
    Job(JobGuard),
    Leader(Leadership),
    Candidate(Campaign),
    /// The client's task holds the lock, and ends it when it learns the outcome.
    Run(Run),
    /// Replaces a guard until its ticket exists. If `into_ticket` fails, it stays, and reports the loss to the guard's
    /// block.
    AwaitingTicket(dlocks::Held),
}

impl Guard {
    fn locks(&self) -> Vec<dlocks::Held> {
        match self {
            Self::One(guard) => vec![guard.held()],
            Self::All(guard) => guard.iter().map(|(_, held)| held.clone()).collect(),
            Self::Job(guard) => vec![guard.held()],
            Self::Leader(guard) => vec![guard.held()],
            Self::Run(run) => vec![run.held.clone()],
            // A candidate's block outlasts its terms.
            Self::Candidate(_) => Vec::new(),
            Self::AwaitingTicket(held) => vec![held.clone()],
        }
    }

    /// Unfinished work must not count as done.
    fn unfinished(self) -> Self {
        self.locks().iter().for_each(dlocks::Held::cancel_at_least);
        self
    }

    async fn release(self) -> Result<()> {
        match self {
            Self::One(guard) => guard.release().await,
            Self::All(guard) => guard.release().await,
            Self::Leader(guard) => guard.resign().await,
            Self::Candidate(campaign) => campaign.task.clone().stop(campaign.within).await,
            Self::Run(run) => run.end(End::Succeeded),
            Self::AwaitingTicket(held) => held.check().and(Err(Error::lost(LostCause::Released))),
            Self::Job(guard) => {
                // As in `Job::run`, a success that can't be recorded is a warning.
                let kept = guard.check();
                let _logged = guard.succeed().await;
                kept
            }
        }
    }
}

/// Python gives a slot an owner before a call fills it. So a guard has an owner wherever a signal handler raises.
#[pyclass(frozen, from_py_object)]
#[derive(Clone)]
pub(crate) struct Slot(Arc<ProcessBound<Place>>);

#[derive(Default)]
struct Place {
    guard: Mutex<Option<Guard>>,
    making_ticket: tokio::sync::Mutex<()>,
    was_abandoned: AtomicBool,
    target: OnceLock<Target>,
}

impl Slot {
    /// Returns a handle for the call that will fill the slot with `target`.
    pub(crate) fn for_target(&self, target: &Target) -> Result<Self> {
        self.0.get()?.target.get_or_init(|| target.clone());
        Ok(self.clone())
    }

    pub(crate) fn fill(&self, guard: Guard) -> Result<()> {
        self.0.get().map(|place| *locked(&place.guard) = Some(guard))
    }

    pub(crate) async fn released(self) -> Result<()> {
        let Some(guard) = self.take()? else { return Ok(()) };
        guard.release().await
    }

    fn take(&self) -> Result<Option<Guard>> {
        Ok(locked(&self.place()?.guard).take())
    }

    fn take_for_ticket(&self) -> Result<LockGuard> {
        let mut current = locked(&self.place()?.guard);
        let Some(Guard::One(guard)) = current.take_if(|guard| matches!(guard, Guard::One(_))) else {
            return Err(Error::lost(LostCause::Released));
        };
        *current = Some(Guard::AwaitingTicket(guard.held()));
        Ok(guard)
    }

    fn place(&self) -> Result<&Place> {
        self.0.get().map_err(|_| Error::lost(LostCause::Forked))
    }
}

#[pymethods]
impl Slot {
    #[new]
    fn new() -> Self {
        Self(Arc::new(ProcessBound::new(Place::default())))
    }

    fn is_filled(&self) -> bool {
        self.0.get().is_ok_and(|place| locked(&place.guard).is_some())
    }

    fn was_abandoned(&self) -> bool {
        self.0.in_any_process().was_abandoned.load(Ordering::Relaxed)
    }

    /// How many holders the slot's valid lock with this name allows. `None` if an exclusive or a `shared` request would
    /// not wait for it.
    fn limit_for(&self, name: &str, shared: bool) -> Option<u32> {
        let place = self.0.get().ok()?;
        let locks = locked(&place.guard).as_ref().map(Guard::locks).unwrap_or_default();
        let target = place.target.get();
        let are_both_readers = shared && target.is_some_and(|target| target.shares(name));
        let is_in_the_way = !are_both_readers && locks.iter().any(|held| held.name() == name && held.is_valid());
        is_in_the_way.then(|| target.and_then(|target| target.permits(name)).unwrap_or(1))
    }

    fn held(&self) -> Raises<Held> {
        let locks = locked(&self.0.get()?.guard).as_ref().map(Guard::locks);
        Ok(Held::new(locks.ok_or_else(|| Error::lost(LostCause::Released))?))
    }

    /// Waits until the lock has ended, and no ticket is in flight. If the slot is still filled then, the lock was lost.
    fn ended(&self) -> Raises<Call> {
        let lost = self.held()?.first_loss();
        let slot = self.clone();
        Ok(Call::new(async move {
            lost.await;
            drop(slot.place()?.making_ticket.lock().await);
            Ok(())
        }))
    }

    /// Sets whether the lock of a run stays until the slot is emptied. The client's task may end that lock first, and
    /// only the end of the run's block shows whether a thread still works (rule K9).
    fn keep_run(&self, is_kept: bool) {
        if let Ok(place) = self.0.get()
            && let Some(Guard::Run(run)) = &mut *locked(&place.guard)
        {
            run.loan = is_kept.then(|| with_loan(&run.held, Unfinished::Dropped));
        }
    }

    /// Ends work that has succeeded.
    fn release(&self) -> Call {
        Call::new(self.clone().released())
    }

    /// Ends work that has raised an exception of this class. Without `is_failure`, the class also stands for a
    /// cancellation.
    fn give_up(&self, exception: String, is_failure: bool) -> Call {
        let slot = self.clone();
        Call::new(async move {
            match slot.take()? {
                Some(Guard::Job(job)) if is_failure => job.fail(exception).await,
                Some(Guard::Job(job)) => job.cancel().await,
                Some(Guard::Run(run)) if !is_failure && run.held.is_stopping() => run.end(End::Interrupted),
                // As an interruption, the run would be repeated without a pause.
                Some(Guard::Run(run)) => run.end(failed(exception)),
                Some(guard) => guard.unfinished().release().await,
                None => Ok(()),
            }
        })
    }

    /// Gives up in the background. As the callback of a weak reference, it runs no Python code that a signal could
    /// interrupt.
    #[pyo3(signature = (_owner = None, /))]
    pub(crate) fn abandon(&self, _owner: Option<&Bound<'_, PyAny>>) {
        self.0.in_any_process().was_abandoned.store(true, Ordering::Relaxed);
        let _ = without_panic(|| self.take().map(|guard| drop(guard.map(Guard::unfinished))));
    }

    fn make_ticket(&self, time: Duration) -> Raises<Call> {
        // `into_ticket` would release the lock before it refuses the time.
        check_parking_time("time", time)?;
        let slot = self.clone();
        Ok(Call::new(async move {
            let _in_flight = slot.place()?.making_ticket.lock().await;
            let ticket = slot.take_for_ticket()?.into_ticket(time).await?;
            slot.take()?;
            Ok(ticket)
        }))
    }
}
