//! [`FakeGate`]: a gate in front of a memory store, which lets each client pass at once.

use super::SECRET;
use async_trait::async_trait;
use dlock_core::__private::gate::{Entered, Gate, Gates, Take, Then, Visit};
use dlock_core::backend::record::{Change, RecordStore, SwapOutcome};
use dlock_core::memory::Memory;
use dlock_core::{Moment, Result};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Clone)]
pub(crate) struct FakeGate {
    memory: Memory,
    writes: Arc<AtomicUsize>,
}

impl FakeGate {
    pub(crate) fn over(memory: &Memory) -> Self {
        Self { memory: memory.clone(), writes: Arc::default() }
    }

    /// The successful writes through this gate and its clones.
    pub(crate) fn writes(&self) -> usize {
        self.writes.load(Ordering::SeqCst)
    }
}

impl fmt::Debug for FakeGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(SECRET)
    }
}

#[async_trait]
impl Gates<u64> for FakeGate {
    async fn enter(&self, _: &Take, visit: &Visit) -> Result<Option<Entered<u64>>> {
        let snapshot = self.memory.store().read(&visit.key, visit.answer_by).await?;
        Ok(Some(Entered::new(Some(Box::new(self.clone())), snapshot)))
    }
}

#[async_trait]
impl Gate<u64> for FakeGate {
    fn keep_until(&self, _: Moment) {}

    async fn swap(&self, change: &Change<u64>, _: Option<&str>, _: Then) -> Option<Result<SwapOutcome<u64>>> {
        let outcome = self.memory.store().swap(change).await;
        self.writes.fetch_add(usize::from(matches!(outcome, Ok(SwapOutcome::Written { .. }))), Ordering::SeqCst);
        Some(outcome)
    }
}
