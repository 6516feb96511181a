//! What an operator does to a job on all its machines: pause, resume, retry and forget.

use super::notes::{Decision, JobNotes};
use super::outlook::can_retry;
use super::timetable::Facts;
use crate::job_formats::ledger::Ledger;
use crate::job_formats::orders::Orders;
use crate::time::millis::{Millis, millis_at};
use crate::types::mutex::locked;
use crate::{Error, ErrorKind, Job, Result, RunState};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

const MAX_REASON_BYTES: usize = 200;

impl Job {
    /// Pauses the job on all machines, so that no run starts until [`resume`](Self::resume) or the time `until`. A run
    /// in progress continues; [break](crate::Locks::break_lock) its lock to stop it at its next renewal. A second pause
    /// replaces the reason and the end of the first.
    ///
    /// A spawned job waits meanwhile. Other calls fail with [`Paused`](ErrorKind::Paused), unless they are
    /// [forced](Self::force) or the work is done.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// - [`InvalidKey`](ErrorKind::InvalidKey): the store knows no such job.
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig): `reason` has more than 200 bytes, or `until` has passed.
    /// - The errors of [`Locks::inspect`](crate::Locks::inspect).
    pub async fn pause(&self, reason: Option<&str>, until: Option<SystemTime>) -> Result<()> {
        let reason = reason.map(str::trim).filter(|reason| !reason.is_empty()).map(str::to_owned);
        if let Some(bytes) = reason.as_ref().map(String::len).filter(|bytes| *bytes > MAX_REASON_BYTES) {
            return Err(Error::invalid_config(format!("the reason has {bytes} bytes; use at most {MAX_REASON_BYTES}")));
        }
        if until.is_some_and(|until| until <= self.locks.clock().wall()) {
            return Err(Error::invalid_config("the end of the pause has passed; give a later time, or none"));
        }
        let by = self.stored_label();
        let pause = move |ledger: &Ledger, orders: &mut Orders, now| {
            check_known(ledger, orders, now)?;
            orders.pause(now, until.map(millis_at), reason.clone(), by.clone());
            Ok(true)
        };
        self.order("pause", pause).await.map(drop)
    }

    /// Ends a [pause](Self::pause). Returns `false` if there was none. A spawned job skips the runs that were scheduled
    /// during the pause, and a run whose lock was broken during it. To catch up, call [`retry`](Self::retry). A run
    /// that failed on its own keeps its remaining attempts.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`Locks::inspect`](crate::Locks::inspect).
    pub async fn resume(&self) -> Result<bool> {
        let history = self.history().await?;
        let stopped = history.runs.first().filter(|run| run.state == RunState::NeverEnded);
        let stopped = stopped.and_then(|run| run.period).map(millis_at);
        let resume = move |_: &Ledger, orders: &mut Orders, now| {
            let is_paused = orders.pause_at(now).is_some();
            if is_paused {
                orders.resume(now, stopped);
            }
            Ok(is_paused)
        };
        self.order("resume", resume).await
    }

    /// Resets the attempts of the current period and of each id, unless it has succeeded. With
    /// [`once_for`](Self::once_for), only that id is reset. A spawned job notices within a minute. Returns `false` if
    /// that would start nothing: the work is done, or the job is new, or has left its crontab.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// [`InvalidKey`](ErrorKind::InvalidKey) if the store knows no such job, and the errors of
    /// [`Locks::inspect`](crate::Locks::inspect).
    pub async fn retry(&self) -> Result<bool> {
        self.check()?;
        let id = self.id.clone();
        self.steer("retry", |notes| async move {
            match id {
                Some(id) => retry_id(notes, id).await,
                None => retry_all(notes).await,
            }
        })
        .await
    }

    /// Deletes the job's run history and all its ids, so that the next call runs the work and the job is no longer
    /// reported as missed or overdue. Returns `false` if the store has no such job.
    ///
    /// To repeat a single id, run it with [`force`](Self::force) instead.
    ///
    /// A run in progress continues, but its result is not recorded. A paused job stays paused.
    ///
    /// If this client has spawned the job, it sees the change immediately, and so may run the current period again.
    /// Other clients wait for their next scheduled time. To remove a job permanently, stop all its replicas first.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig): this value has an [id](Self::once_for), but other ids have
    ///   succeeded or have used their [`attempts`](Self::attempts), and would run again. Nothing is forgotten.
    /// - The errors of [`Locks::inspect`](crate::Locks::inspect).
    pub async fn forget(&self) -> Result<bool> {
        let id = self.id.clone();
        self.steer("forget", async move |notes| {
            let had_runs = AtomicBool::new(false);
            let forget = notes.change(|ledger| {
                if let Some(id) = &id {
                    check_only_id(ledger, id)?;
                }
                had_runs.fetch_or(!ledger.is_empty(), Ordering::Relaxed);
                ledger.forget();
                let ledger = ledger.clone();
                Ok(if had_runs.load(Ordering::Relaxed) { Decision::Write(ledger) } else { Decision::Leave(ledger) })
            });
            let forgotten = forget.await?;
            let retire = |ledger: &Ledger, orders: &mut Orders, now| {
                let has_plan = orders.active_plan().is_some() || orders.owed_by_retired().is_some();
                if has_plan {
                    orders.retire(now, ledger.last_number(), None);
                }
                Ok(has_plan)
            };
            let had_plan = give_order(&notes, retire).await;
            notes.store.jobs().start_afresh(&notes.name);
            let had_plan = had_plan?;
            // Also without runs, so that a second call finishes what an interrupted one has left.
            notes.clear_archive(&forgotten).await?;
            Ok(had_plan || had_runs.into_inner())
        })
        .await
    }

    /// Records that the last run has lost its lock during the present pause, if it can't say so itself. A pause may end
    /// without `resume`.
    pub(super) async fn keep_broken_run_stopped(&self) -> Result<()> {
        let started = match self.history().await?.runs.first() {
            Some(run) if run.state == RunState::NeverEnded && run.period.is_some() => millis_at(run.started),
            _ => return Ok(()),
        };
        let notes = self.notes()?;
        let cover = move |_: &Ledger, orders: &mut Orders, now| Ok(orders.cover(now, started));
        self.locks.0.store.calls.call(async move { give_order(&notes, cover).await.map(drop) }).await
    }

    async fn order(&self, operation: &'static str, change: impl Order) -> Result<bool> {
        self.steer(operation, move |notes| async move { give_order(&notes, change).await }).await
    }

    async fn steer<F>(&self, operation: &'static str, change: impl FnOnce(JobNotes) -> F) -> Result<bool>
    where
        F: Future<Output = Result<bool>> + Send + 'static,
    {
        let notes = self.notes()?;
        self.locks.0.connect().await?;
        let change = change(notes.clone());
        let steer = async move {
            let changed = change.await;
            notes.store.jobs().wake(&notes.name);
            changed.map_err(|error| notes.store.in_context(error, operation, &notes.name).with_operation(operation))
        };
        self.locks.0.store.calls.call(steer).await
    }
}

/// Changes the orders at a time of the wall clock, and returns whether it has done so.
pub(super) trait Order: Fn(&Ledger, &mut Orders, Millis) -> Result<bool> + Send + Sync + 'static {}

impl<F: Fn(&Ledger, &mut Orders, Millis) -> Result<bool> + Send + Sync + 'static> Order for F {}

/// Returns whether the orders were changed. The caller must not drop this future.
pub(super) async fn give_order(notes: &JobNotes, change: impl Order) -> Result<bool> {
    let ledger = notes.read().await?;
    let was_tried = AtomicBool::new(false);
    let decide = |orders: &mut Orders| {
        let is_changed = change(&ledger, orders, millis_at(notes.store.clock.wall()))?;
        // After a lost reply, only a confirmed write shows that the change is in all replicas, and in both stores of a
        // move.
        let must_write = was_tried.fetch_or(is_changed, Ordering::Relaxed) || is_changed;
        Ok(if must_write { Decision::Write(true) } else { Decision::Leave(false) })
    };
    notes.change_orders(decide).await
}

async fn retry_all(notes: JobNotes) -> Result<bool> {
    let retry = |has_archived_failure: bool| {
        move |ledger: &Ledger, orders: &mut Orders, now| {
            check_known(ledger, orders, now)?;
            let is_open = has_archived_failure || can_retry(Facts { ledger, orders, now, may_be_running: true }, None);
            if is_open {
                orders.retry(None, now, ledger.last_number());
            }
            Ok(is_open)
        }
    };
    if give_order(&notes, retry(false)).await? {
        return Ok(true);
    }
    Ok(notes.has_archived_failure().await? && give_order(&notes, retry(true)).await?)
}

async fn retry_id(notes: JobNotes, id: String) -> Result<bool> {
    let notes_of_id = notes.clone().for_id(&id);
    // These include the retries that a try with a lost reply has removed.
    let removed = Arc::<Mutex<BTreeMap<_, _>>>::default();
    let collected = removed.clone();
    let retry = move |ledger: &Ledger, orders: &mut Orders, now| {
        check_known(ledger, orders, now)?;
        let is_open = can_retry(Facts { ledger, orders, now, may_be_running: true }, Some(&id));
        if is_open {
            locked(&collected).extend(orders.retry(Some(&id), now, ledger.last_number()));
        }
        Ok(is_open)
    };
    let is_retried = give_order(&notes_of_id, retry).await?;
    let removed = std::mem::take(&mut *locked(&removed));
    for (id, retry) in removed {
        notes.archive_retry(&id, retry.after).await?;
    }
    Ok(is_retried)
}

/// A caller that names an id does not expect that other ids run again.
fn check_only_id(ledger: &Ledger, id: &str) -> Result<()> {
    let mut others = ledger.runs().iter().filter(|run| run.id().is_some_and(|other| other != id));
    if others.any(|run| run.state == RunState::Succeeded || (run.count.is_some() && run.has_started())) {
        return Err(Error::invalid_config(format!(
            "forget deletes all ids of a job, so the others would run again too; to repeat only {id:?}, run it with \
             force, or call forget without once_for to delete all"
        )));
    }
    Ok(())
}

fn check_known(ledger: &Ledger, orders: &Orders, now: Millis) -> Result<()> {
    let has_plan = orders.active_plan().is_some() || orders.owed_by_retired().is_some();
    if ledger.is_empty() && !has_plan && orders.pause_at(now).is_none() {
        let message =
            "the store knows no job with this key; check the key, the prefix and the URL against `dlock jobs`";
        return Err(Error::new(ErrorKind::InvalidKey, message));
    }
    Ok(())
}
