//! [`Candidate`]: takes part in an election on the client's thread.

use crate::call::{Call, within};
use crate::error::Raises;
use crate::held::Held;
use crate::process::ProcessBound;
use crate::runs::Task;
use crate::slot::{Guard, Slot};
use pyo3::prelude::*;
use std::time::Duration;

#[pyclass(frozen, weakref)]
pub(crate) struct Candidate(pub(crate) ProcessBound<dlocks::Candidate>);

/// Resigns in the background when it is dropped, even if the candidate has other handles.
pub(crate) struct Campaign {
    pub(crate) task: Task,
    /// How long a release waits for the leader's work.
    pub(crate) within: Duration,
}

impl Drop for Campaign {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[pymethods]
impl Candidate {
    /// Makes the candidate resign when the slot is released or abandoned.
    fn fill(&self, slot: &Slot, within: Duration) -> Raises<()> {
        Ok(slot.fill(Guard::Candidate(Campaign { task: Task::Leader(self.0.get()?.clone()), within }))?)
    }

    fn held(&self) -> Raises<Option<Held>> {
        Ok(self.0.get()?.held().map(|held| Held::new(vec![held])))
    }

    /// Waits until the token is no longer `seen`, or until the time is up. The result is the current token.
    fn changed(&self, seen: Option<u64>, limit: Option<Duration>) -> Raises<Call> {
        let mut candidate = self.0.get()?.clone();
        Ok(Call::new(async move {
            if seen.is_none() {
                return within(limit, candidate.changed()).await.unwrap_or(Ok(None));
            }
            if let Some(term) = candidate.held().filter(|held| Some(held.token().0) == seen) {
                within(limit, term.lost()).await;
            }
            Ok(candidate.token())
        }))
    }

    fn resign(&self, limit: Duration) -> Call {
        // A forked child has nothing to resign from.
        let candidate = self.0.get().cloned();
        Call::new(
            async move { if let Ok(candidate) = candidate { candidate.resign_within(limit).await } else { Ok(()) } },
        )
    }
}
