//! The gates of [`Records`], as a SQL server has them.

use super::chance::one_in;
use super::records::{Records, Table, Version};
use crate::record::gate::{Entered, Gate, Gates, LONGEST_HOLD, Take, Then, Visit};
use crate::record::{Change, Record, Snapshot, SwapOutcome};
use crate::{Effect, Error, HolderId, LockKey, Moment, Result, locked};
use async_trait::async_trait;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::sync::oneshot;

/// The server ends a session that has a gate and stays idle for this long.
const IDLE: Duration = Duration::from_secs(1);

/// How often a waiting request looks at its gate.
const STEP: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct GateLocks(BTreeMap<LockKey, GateLock>);

#[derive(Debug, Default)]
struct GateLock {
    /// Who has the gate, and until when.
    owner: Option<(HolderId, Moment)>,
    queue: VecDeque<HolderId>,
}

impl GateLocks {
    /// Returns whether `id` has passed. If not, it keeps a place in the queue while it `waits`.
    fn pass(&mut self, key: &LockKey, id: &HolderId, waits: bool, now: Moment) -> bool {
        let GateLock { owner, queue } = self.0.entry(key.clone()).or_default();
        owner.take_if(|(_, until)| *until <= now);
        let has_passed = owner.is_none() && queue.front().is_none_or(|first| first == id);
        if has_passed {
            *owner = Some((id.clone(), now + IDLE));
        }
        if has_passed || !waits {
            queue.retain(|other| other != id);
        } else if !queue.contains(id) {
            queue.push_back(id.clone());
        }
        has_passed
    }

    fn until(&mut self, key: &LockKey, id: &HolderId) -> Option<&mut Moment> {
        self.0.get_mut(key)?.owner.as_mut().filter(|(owner, _)| owner == id).map(|(_, until)| until)
    }
}

/// Whether the request has passed the gate, and the row afterwards.
type Answer = (bool, Option<(Version, Record)>);

/// Runs the request in the server, whether or not its client still waits.
async fn serve(records: Records, take: Take, visit: Visit) -> Answer {
    let clock = &records.link.network().clock;
    let give_up = clock.now() + visit.wait;
    loop {
        {
            let now = clock.now();
            let mut table = locked(&records.table);
            let has_passed = table.gates.pass(&visit.key, &take.entry.id, now < give_up, now);
            if has_passed {
                table.take(&visit.key, &take, now);
            }
            if has_passed || now >= give_up {
                return (has_passed, table.row(&visit.key));
            }
        }
        clock.sleep(STEP).await;
    }
}

#[async_trait]
impl Gates<Version> for Records {
    async fn enter(&self, take: &Take, visit: &Visit) -> Result<Option<Entered<Version>>> {
        // The client has no connection to spare.
        if one_in(8) {
            return Ok(None);
        }
        let clock = self.link.clock();
        let sent = clock.now();
        let (sender, answer) = oneshot::channel();
        let served = serve(self.clone(), take.clone(), visit.clone());
        let network = self.link.network().clone();
        let (records, key, id) = (self.clone(), visit.key.clone(), take.entry.id.clone());
        let reply = async move {
            // The driver waits for the answer to a dropped request, and then opens the gate.
            if sender.send(served.await).is_err() && records.link.is_healthy() {
                drop(Passed { records, key, id });
            }
        };
        let start = move || drop(network.runtime.spawn(reply));
        let request = async {
            self.link.write(start).await?;
            let answer = answer.await.map_err(|_| Error::no_answer(Effect::Unknown))?;
            // A long wait can outlast the link's health.
            match visit.wait.is_zero() {
                true => Ok(answer),
                false => self.link.read(move || answer).await.map_err(|error| error.with_effect(Effect::Unknown)),
            }
        };
        let answer = clock.timeout_at(visit.answer_by, request).await;
        let (has_passed, row) = answer.unwrap_or_else(|| Err(Error::no_answer(Effect::Unknown)))?;
        let gate = has_passed.then(|| {
            let passed = Passed { records: self.clone(), key: visit.key.clone(), id: take.entry.id.clone() };
            passed.keep_until(clock.now() + LONGEST_HOLD);
            Box::new(passed) as Box<dyn Gate<Version>>
        });
        Ok(Some(Entered::new(gate, Snapshot::new(row, self.reading(sent)))))
    }
}

#[derive(Debug)]
struct Passed {
    records: Records,
    key: LockKey,
    id: HolderId,
}

impl Drop for Passed {
    fn drop(&mut self) {
        self.keep_until(Moment::MIN);
    }
}

#[async_trait]
impl Gate<Version> for Passed {
    fn keep_until(&self, until: Moment) {
        let now = self.records.link.clock().now();
        let mut table = locked(&self.records.table);
        table.gates.until(&self.key, &self.id).filter(|end| now < **end).into_iter().for_each(|end| *end = until);
    }

    async fn swap(
        &self,
        change: &Change<Version>,
        kept: Option<&str>,
        then: Then,
    ) -> Option<Result<SwapOutcome<Version>>> {
        let now = self.records.link.clock().now();
        locked(&self.records.table).gates.until(&self.key, &self.id).filter(|end| now < **end)?;
        assert!(then != Then::OpenUnflushed || change.next.is_idle(), "a crash could undo a grant");
        let (own, id, kept) = (change.clone(), self.id.clone(), kept.map(str::to_owned));
        let swap = move |table: &mut Table| {
            let version = table.swap_at_gate(&own, kept.as_deref())?;
            table
                .gates
                .until(&own.key, &id)
                .filter(|_| then != Then::Keep)
                .into_iter()
                .for_each(|end| *end = Moment::MIN);
            Some(version)
        };
        Some(self.records.write(change.answer_by, swap).await)
    }
}
