//! [`ExitWarning`]: tells a program that has skipped `close` that it may have left a lock or a queue entry behind.
//!
//! It concerns only a client without a thread of its own. A runtime that ends drops its tasks, and with them the
//! releases and withdrawals of such a client.

use super::destructors::with_thread_locals;
use super::runtime::{ClientRuntime, has_ended};
use crate::LockKey;
use crate::flow::status::Flag;
use crate::types::fork::Process;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Handle;

/// A client logs this warning once at most.
pub(super) struct ExitWarning {
    /// The runtime of the client, unless it has its own thread.
    runtime: Option<Handle>,
    process: Process,
    /// Set if the client has no thread of its own, and the store keeps the locks of a process that has ended.
    pub(super) is_needed: Flag,
    /// Set by the warning, and by `close`, which reports its own failures.
    is_over: AtomicBool,
}

impl ExitWarning {
    pub(super) fn new(runtime: &ClientRuntime) -> Self {
        let runtime = (!runtime.has_own_thread()).then(|| runtime.running().handle.clone());
        Self { runtime, process: Process::current(), is_needed: Flag::default(), is_over: AtomicBool::new(false) }
    }

    pub(super) fn silence(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Call this when a cleanup ends without the store's confirmation. In a forked child, it belongs to the parent.
    pub(super) fn cleanup_has_ended(&self, key: &LockKey) {
        let is_due = self.is_needed.is_set() && !self.is_over.load(Ordering::Relaxed) && self.process.is_current();
        if is_due && self.runtime.as_ref().is_some_and(has_ended) && !self.is_over.swap(true, Ordering::Relaxed) {
            let key = key.clone();
            with_thread_locals(move || {
                tracing::warn!(
                    %key,
                    "the tokio runtime has ended before a release or withdrawal had finished, so others may wait until \
                     the lease expires; call `close` before the program exits"
                );
            });
        }
    }
}
