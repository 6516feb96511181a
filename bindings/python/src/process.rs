//! Values that a forked child or an exiting interpreter must leave alone.

use dlocks::backend::Process;
use dlocks::{Error, ErrorKind, Result};
use pyo3::prelude::*;
use std::panic::resume_unwind;

/// Keeps an object until the process ends. The interpreter's teardown would drop it, and release its lock.
#[pyfunction]
pub(crate) fn leak(value: Py<PyAny>) {
    std::mem::forget(value);
}

/// Runs `work` on this thread, or on a new one if this thread has lost its thread-local variables, which tokio needs.
///
/// uWSGI ends Python from a C exit handler. So Python's exit handlers and its teardown run after the destructors of
/// those variables.
pub(crate) fn with_thread_locals<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    if tokio::runtime::Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) {
        std::thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| resume_unwind(panic))
    } else {
        work()
    }
}

/// A child never drops the value. Its mutexes may be locked for ever there, and its descriptors may belong to other
/// files.
pub(crate) struct ProcessBound<T: Send> {
    process: Process,
    value: Option<T>,
}

impl<T: Send> ProcessBound<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { process: Process::current(), value: Some(value) }
    }

    /// Fails in a forked child.
    pub(crate) fn get(&self) -> Result<&T> {
        let message = "this object belongs to the process from which this one was forked; create it after the fork";
        self.process.is_current().then(|| self.in_any_process()).ok_or_else(|| Error::new(ErrorKind::Closed, message))
    }

    /// For methods that are safe to call in a child.
    pub(crate) fn in_any_process(&self) -> &T {
        self.value.as_ref().expect("only `drop` takes the value")
    }
}

impl<T: Send> Drop for ProcessBound<T> {
    fn drop(&mut self) {
        let value = self.value.take();
        if self.process.is_current() {
            with_thread_locals(|| drop(value));
        } else {
            std::mem::forget(value);
        }
    }
}
