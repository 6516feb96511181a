//! [`Slot`]: the place of a guard.

use crate::call::Call;
use crate::candidate::Campaign;
use crate::error::{Raises, check_parking_time, without_panic};
use crate::held::Held;
use crate::process::ProcessBound;
use dlocks::backend::locked;
use dlocks::{AllGuard, Error, JobGuard, Leadership, LockGuard, LostCause, Result};
use pyo3::prelude::*;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(crate) enum Guard {
    One(LockGuard),
    All(AllGuard),
    Job(JobGuard),
    Leader(Leadership),
    Candidate(Campaign),
}

impl Guard {
    fn locks(&self) -> Vec<dlocks::Held> {
        match self {
            Self::One(guard) => vec![guard.held()],
            Self::All(guard) => guard.iter().map(|(_, held)| held.clone()).collect(),
            Self::Job(guard) => vec![guard.held()],
            Self::Leader(guard) => vec![guard.held()],
            // A candidate's block outlasts its terms.
            Self::Candidate(_) => Vec::new(),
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
            Self::Candidate(campaign) => campaign.0.resign().await,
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
pub(crate) struct Slot(Arc<ProcessBound<Mutex<Option<Guard>>>>);

impl Slot {
    pub(crate) fn fill(&self, guard: Guard) -> Result<()> {
        self.0.get().map(|place| *locked(place) = Some(guard))
    }

    pub(crate) async fn released(self) -> Result<()> {
        let Some(guard) = self.take()? else { return Ok(()) };
        guard.release().await
    }

    fn take(&self) -> Result<Option<Guard>> {
        Ok(locked(self.0.get().map_err(|_| Error::lost(LostCause::Forked))?).take())
    }
}

#[pymethods]
impl Slot {
    #[new]
    fn new() -> Self {
        Self(Arc::new(ProcessBound::new(Mutex::default())))
    }

    fn is_filled(&self) -> bool {
        self.0.get().is_ok_and(|place| locked(place).is_some())
    }

    fn held(&self) -> Raises<Held> {
        let locks = locked(self.0.get()?).as_ref().map(Guard::locks);
        Ok(Held::new(locks.ok_or_else(|| Error::lost(LostCause::Released))?))
    }

    /// Ends work that has succeeded.
    fn release(&self) -> Call {
        Call::new(self.clone().released())
    }

    /// Ends work that has failed, or that was cancelled if there is no `failure`.
    fn give_up(&self, failure: Option<String>) -> Call {
        let slot = self.clone();
        Call::new(async move {
            match (slot.take()?, failure) {
                (Some(Guard::Job(job)), Some(failure)) => job.fail(failure).await,
                (Some(Guard::Job(job)), None) => job.cancel().await,
                (Some(guard), _) => guard.unfinished().release().await,
                (None, _) => Ok(()),
            }
        })
    }

    /// Gives up in the background. As the callback of a weak reference, it runs no Python code that a signal could interrupt.
    #[pyo3(signature = (_owner = None, /))]
    fn abandon(&self, _owner: Option<&Bound<'_, PyAny>>) {
        let _ = without_panic(|| self.take().map(|guard| drop(guard.map(Guard::unfinished))));
    }

    fn make_ticket(&self, time: Duration) -> Raises<Call> {
        // `into_ticket` would release the lock before it refuses the time.
        check_parking_time("time", time)?;
        let slot = self.clone();
        Ok(Call::new(async move {
            match slot.take()? {
                Some(Guard::One(guard)) => guard.into_ticket(time).await,
                _ => Err(Error::lost(LostCause::Released)),
            }
        }))
    }
}
