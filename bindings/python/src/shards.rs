//! [`SpawnedShards`]: follows the plan of some shards on the client's thread.

use crate::call::{Call, within};
use crate::candidate::Campaign;
use crate::error::Raises;
use crate::held::Held;
use crate::process::ProcessBound;
use crate::runs::Task;
use crate::settings::LockSettings;
use crate::slot::{Guard, Slot};
use dlocks::{Locks, Shards};
use futures_util::FutureExt;
use pyo3::prelude::*;
use std::time::Duration;

#[pyclass(frozen)]
pub(crate) struct ShardSettings {
    lock: LockSettings,
    count: usize,
    move_within: Option<Duration>,
}

#[pymethods]
impl ShardSettings {
    #[classattr]
    const MAX_COUNT: usize = Shards::MAX_COUNT;

    #[new]
    fn new(lock: LockSettings, count: usize, move_within: Option<Duration>) -> Self {
        Self { lock, count, move_within }
    }
}

impl ShardSettings {
    pub(crate) fn shards(&self, locks: &Locks) -> Shards {
        self.lock.shards(locks, self.count).move_within(self.move_within.unwrap_or(Shards::MOVE_WITHIN))
    }
}

#[pyclass(frozen, weakref)]
pub(crate) struct SpawnedShards(pub(crate) ProcessBound<dlocks::SpawnedShards>);

#[pymethods]
impl SpawnedShards {
    /// Makes the replica resign when the slot is released or abandoned.
    fn fill(&self, slot: &Slot, within: Duration) -> Raises<()> {
        Ok(slot.fill(Guard::Candidate(Campaign { task: Task::Shards(self.0.get()?.clone()), within }))?)
    }

    fn owned(&self) -> Raises<Vec<usize>> {
        Ok(self.0.get()?.owned())
    }

    fn held(&self, shard: usize) -> Raises<Option<Held>> {
        Ok(self.0.get()?.held(shard).map(|held| Held::new(vec![held])))
    }

    /// Waits until the owned shards are no longer `seen`, or until the time is up. The result is the owned shards.
    fn changed(&self, seen: Vec<usize>, limit: Option<Duration>) -> Raises<Call> {
        let mut shards = self.0.get()?.clone();
        Ok(Call::new(async move {
            let changed = async {
                // This clone has seen no shard yet, so its first call returns immediately unless it owns none.
                let mut owned = shards.changed().now_or_never().transpose()?.unwrap_or_default();
                while owned == seen {
                    owned = shards.changed().await?;
                }
                Ok(owned)
            };
            within(limit, changed).await.unwrap_or(Ok(seen))
        }))
    }
}
