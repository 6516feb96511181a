//! [`ExitWarning`]: tells a program that has skipped `close` that it may have left a lock or a queue entry behind.
//!
//! A runtime that ends drops its tasks, and with them the releases and withdrawals that they carry out.

use crate::LockKey;
use crate::flow::status::Flag;
use crate::types::fork::Process;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Handle;

thread_local! {
    /// A runtime in a thread-local variable ends with its thread. Subscribers of `tracing` panic then, because their
    /// own variables are gone. This value is first used later than the runtime, so it is gone too.
    static THREAD_IS_ALIVE: Vec<()> = const { Vec::new() };
}

fn is_thread_alive() -> bool {
    THREAD_IS_ALIVE.try_with(|_| ()).is_ok()
}

/// A client logs this warning once at most.
pub(super) struct ExitWarning {
    /// The runtime of the client.
    runtime: Handle,
    process: Process,
    /// Set if the store keeps the locks of a process that has ended.
    pub(super) is_needed: Flag,
    /// Set by the warning, and by `close`, which reports its own failures.
    is_over: AtomicBool,
    /// Set if a client on its own thread has outlived the runtime in which it was created.
    pub(super) has_outlived_creator: Flag,
}

impl ExitWarning {
    pub(super) fn new(runtime: Handle) -> Self {
        let _first_use = is_thread_alive();
        Self {
            runtime,
            process: Process::current(),
            is_needed: Flag::default(),
            is_over: AtomicBool::new(false),
            has_outlived_creator: Flag::default(),
        }
    }

    pub(super) fn silence(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Call this when a cleanup ends without the store's confirmation.
    pub(super) fn cleanup_has_ended(&self, key: &LockKey) {
        self.warn_if_ended(&self.runtime, key);
    }

    /// Call this when a cleanup begins. A runtime drops its tasks in any order, so some of them start their cleanups
    /// after the client has noticed the end of its creator.
    pub(super) fn cleanup_has_begun(&self, key: &LockKey) {
        if self.has_outlived_creator.is_set()
            && let Ok(caller) = Handle::try_current()
        {
            self.warn_if_ended(&caller, key);
        }
    }

    /// Whether an unfinished cleanup deserves the warning. In a forked child, the cleanups belong to the parent.
    pub(super) fn is_due(&self) -> bool {
        self.is_needed.is_set() && !self.is_over.load(Ordering::Relaxed) && self.process.is_current()
    }

    pub(super) fn warn_if_ended(&self, runtime: &Handle, key: &LockKey) {
        if self.is_due() && is_thread_alive() && has_ended(runtime) && !self.is_over.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                %key,
                "the tokio runtime has ended before a release or withdrawal had finished, so others may wait until the \
                 lease expires; call `close` before the program exits"
            );
        }
    }
}

/// A runtime refuses new tasks before it drops the first old one. So unlike `ClientRuntime::check`, this test is
/// already right while the runtime shuts down.
fn has_ended(runtime: &Handle) -> bool {
    let probe = runtime.spawn(std::future::pending::<()>());
    let has_ended = probe.is_finished();
    probe.abort();
    has_ended
}
