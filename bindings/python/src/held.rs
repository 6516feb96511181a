//! [`Held`]: shows whether locks are still held.

use crate::call::{Call, within};
use crate::error::Raises;
use crate::process::ProcessBound;
use dlocks::__private::{Unfinished, with_loan};
use dlocks::backend::locked;
use dlocks::{Error, ErrorKind, LostCause};
use futures_util::future::{select, select_all};
use pyo3::prelude::*;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

/// One lock, or the locks of `all`.
#[pyclass(frozen)]
pub(crate) struct Held(ProcessBound<Vec<dlocks::Held>>);

impl Held {
    pub(crate) fn new(locks: Vec<dlocks::Held>) -> Self {
        Self(ProcessBound::new(locks))
    }

    /// In a forked child, each lock reports that it is lost.
    fn each(&self) -> impl Iterator<Item = &dlocks::Held> {
        self.0.in_any_process().iter()
    }

    pub(crate) fn first_loss(&self) -> impl Future<Output = &'static str> + Send + use<> {
        let losses: Vec<_> = self.each().map(|held| Box::pin(held.lost())).collect();
        async move {
            if losses.is_empty() {
                return std::future::pending().await;
            }
            select_all(losses).await.0.as_str()
        }
    }

    fn wait_unless_lost(&self, event: impl Future<Output = ()> + Send + 'static, limit: Option<Duration>) -> Call {
        let either = select(Box::pin(event), Box::pin(self.first_loss()));
        Call::new(async move { Ok(within(limit, either).await.is_some()) })
    }

    fn first(&self) -> dlocks::Result<&dlocks::Held> {
        self.each().next().ok_or_else(|| Error::new(ErrorKind::Unexpected, "no lock is held"))
    }
}

#[pymethods]
impl Held {
    fn parts(&self) -> Vec<Self> {
        self.each().map(|held| Self::new(vec![held.clone()])).collect()
    }

    fn key(&self) -> Raises<&str> {
        Ok(self.first()?.key().as_str())
    }

    fn name(&self) -> Raises<&str> {
        Ok(self.first()?.name())
    }

    fn token(&self) -> Raises<u64> {
        Ok(self.first()?.token().0)
    }

    fn fence_floor(&self) -> Raises<Option<u64>> {
        Ok(self.first()?.fence_floor().map(|floor| floor.0))
    }

    fn remaining(&self) -> Raises<Duration> {
        Ok(self.first()?.remaining())
    }

    fn scheduled_at(&self) -> Raises<Option<SystemTime>> {
        Ok(self.first()?.scheduled_at())
    }

    fn is_resigning(&self) -> bool {
        self.each().any(dlocks::Held::is_resigning)
    }

    /// Waits until the leader is asked to resign, or its lock has ended. The result is `false` if the time is up first.
    fn resigning(&self, limit: Option<Duration>) -> Raises<Call> {
        Ok(self.wait_unless_lost(self.first()?.resigning(), limit))
    }

    /// For the package's own code. It does not make a job's run an interruption.
    fn is_stopping(&self) -> bool {
        self.each().any(dlocks::__private::is_asked_to_stop)
    }

    /// Like `is_stopping`, for the work. After `true`, a job's run counts as interrupted.
    fn see_stop(&self) -> bool {
        self.each().any(dlocks::Held::is_stopping)
    }

    /// Like `resigning`, but also for a spawned job.
    fn stopping(&self, limit: Option<Duration>) -> Raises<Call> {
        Ok(self.wait_unless_lost(self.first()?.stopping(), limit))
    }

    fn lost_cause(&self) -> Option<&'static str> {
        self.each().find_map(dlocks::Held::lost_cause).map(LostCause::as_str)
    }

    fn check(&self) -> Raises<()> {
        Ok(self.each().try_for_each(dlocks::Held::check)?)
    }

    fn extend_max_hold(&self, limit: Duration) -> Raises<()> {
        Ok(self.each().try_for_each(|held| held.extend_max_hold(limit))?)
    }

    fn cancel_at_least(&self) {
        self.each().for_each(dlocks::Held::cancel_at_least);
    }

    /// Makes the release of a failed block wait for one of its threads (rule K9).
    fn lend(&self) -> Loan {
        Loan(ProcessBound::new(Mutex::new(self.each().map(|held| with_loan(held, Unfinished::Failed)).collect())))
    }

    fn lost(&self, limit: Option<Duration>) -> Call {
        let first = self.first_loss();
        Call::new(async move { Ok(within(limit, first).await) })
    }
}

/// Delays the release of some locks until it is ended or dropped, or until their leases end.
#[pyclass(frozen)]
pub(crate) struct Loan(ProcessBound<Mutex<Vec<dlocks::Held>>>);

#[pymethods]
impl Loan {
    /// It can be a callback.
    #[pyo3(signature = (_owner = None, /))]
    fn end(&self, _owner: Option<&Bound<'_, PyAny>>) {
        if let Ok(handles) = self.0.get() {
            locked(handles).clear();
        }
    }
}
