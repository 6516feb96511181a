//! [`Engine`]: tells the conformance suite what a backend is built on.

use super::LockBackend;
use std::cell::Cell;

/// The part of dlock-core that turns a store into a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    /// `RecordBackend`
    Records,
    /// `SessionBackend`
    Sessions,
}

thread_local! {
    /// A field of `Capabilities` would break each author who lists all its fields.
    static ANSWERED: Cell<Option<Engine>> = const { Cell::new(None) };
}

impl Engine {
    /// Returns the engine that gives `backend` its capabilities. Unlike a method of the trait, this also finds an
    /// engine behind an author's wrapper.
    pub fn of(backend: &dyn LockBackend) -> Option<Self> {
        ANSWERED.set(None);
        backend.capabilities();
        ANSWERED.take()
    }

    /// An engine calls this when it is asked for its capabilities.
    pub(crate) fn answers(self) {
        ANSWERED.set(Some(self));
    }
}
