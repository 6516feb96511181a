//! [`Exit`]: ends a block, wherever a signal handler interrupts its `__exit__`.

use crate::slot::Slot;
use pyo3::prelude::*;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The result of one lookup of `__exit__`. If it was called, it abandons its slot when it is dropped.
#[pyclass(frozen, subclass)]
pub(crate) struct Exit {
    function: Py<PyAny>,
    slot: OnceLock<Slot>,
    was_called: AtomicBool,
}

#[pymethods]
impl Exit {
    #[new]
    fn new(function: Py<PyAny>) -> Self {
        Self { function, slot: OnceLock::new(), was_called: AtomicBool::new(false) }
    }

    fn own(&self, slot: Slot) {
        self.slot.get_or_init(|| slot);
    }

    /// Notes a call, and returns the function that Python must call. Rust can't call it: at exit, Python ends a daemon
    /// thread with an unwinding that must not pass a Rust frame.
    fn begin_call(&self, py: Python<'_>) -> Py<PyAny> {
        self.was_called.store(true, Ordering::Relaxed);
        self.function.clone_ref(py)
    }
}

impl Drop for Exit {
    fn drop(&mut self) {
        if let Some(slot) = self.slot.get().filter(|_| self.was_called.load(Ordering::Relaxed)) {
            slot.abandon(None);
        }
    }
}
