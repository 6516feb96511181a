//! Values that a forked child or an exiting interpreter must leave alone.

use dlocks::backend::Process;
use dlocks::{Error, ErrorKind, Result};
use pyo3::prelude::*;

/// Keeps an object until the process ends. The interpreter's teardown would drop it, and release its lock.
#[pyfunction]
pub(crate) fn leak(value: Py<PyAny>) {
    std::mem::forget(value);
}

/// A child never drops the value. Its mutexes may be locked for ever there, and its descriptors may belong to other files.
pub(crate) struct ProcessBound<T> {
    process: Process,
    value: Option<T>,
}

impl<T> ProcessBound<T> {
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

impl<T> Drop for ProcessBound<T> {
    fn drop(&mut self) {
        if !self.process.is_current() {
            std::mem::forget(self.value.take());
        }
    }
}
