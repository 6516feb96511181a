//! Shows the runs and the coming times of jobs.

use super::notes::{JobNotes, notes_of};
use super::outlook;
use super::timetable::Facts;
use crate::backend::SkippedTexts;
use crate::backend::listing::{LIMITED_GROUP, in_groups};
use crate::backend::note_scan::with_texts;
use crate::client::runtime::cooperate;
use crate::job_formats::ledger::Ledger;
use crate::job_formats::orders::Orders;
use crate::time::millis::millis_at;
use crate::types::note::{MOVE_KEYS, decode};
use crate::{Job, JobHistory, LockKey, Locks, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::future::ready;

impl Job {
    /// Reads the job's last runs, its next scheduled time, and whether it is paused.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`Locks::inspect`].
    pub async fn history(&self) -> Result<JobHistory> {
        let notes = self.notes()?;
        self.locks.0.connect().await?;
        let ledger = notes.read().await?;
        let history = history(&self.locks, &notes, ledger, &notes.read_orders().await?).await;
        cooperate().await;
        history
    }
}

impl Locks {
    /// Lists the jobs whose keys begin with `prefix`, in any order. A spawned job appears before its first run.
    ///
    /// # Cancel safety
    /// Dropping the stream stops the listing.
    ///
    /// # Errors
    /// The same errors as [`Locks::list`].
    pub fn jobs(&self, prefix: &str) -> BoxStream<'static, Result<JobHistory>> {
        let locks = self.clone();
        let jobs = stream::once(all_notes(self.clone(), prefix.to_owned())).map_ok(move |all| {
            let locks = locks.clone();
            in_groups(all.into_iter().map(move |found| listed(locks.clone(), found)), LIMITED_GROUP)
        });
        jobs.try_flatten().try_filter_map(|job| ready(Ok(job))).boxed()
    }
}

/// The two notes of a job.
#[derive(Default)]
struct Listed {
    ledger: Ledger,
    orders: Option<Orders>,
}

/// A store lists in any order, so no job is complete before the end of the listing.
async fn all_notes(locks: Locks, prefix: String) -> Result<Vec<Result<(LockKey, Listed)>>> {
    let client = &locks.0;
    client.connect().await?;
    let store = &client.store;
    let notes = notes_of(store)?;
    let skipped = SkippedTexts::Archives;
    // The filters come after the time limit, which must count each skipped name as an answer.
    let mut texts = with_texts(client.listing(&prefix, |prefix| notes.scan_notes(prefix, skipped)))
        .try_filter(|(name, _)| ready(!skipped.includes(name) && !name.as_str().starts_with(MOVE_KEYS)));
    let mut jobs = BTreeMap::<LockKey, Listed>::new();
    let mut errors = Vec::new();
    while let Some(text) = texts.next().await {
        let added = text.and_then(|(name, text)| {
            let mut ledger: Ledger =
                decode(&text).map_err(|error| store.in_context(error, "read the runs of", &name))?;
            let job = ledger.orders.as_ref().map(|orders| LockKey::new(&orders.job)).transpose()?;
            match job {
                Some(job) => jobs.entry(job).or_default().orders = ledger.orders.take(),
                None => jobs.entry(name).or_default().ledger = ledger,
            }
            Ok(())
        });
        match added {
            // The job might look missed or unpaused, because one of its notes is not listed.
            Err(error) if !error.concerns_one_lock() => return Err(error),
            added => errors.extend(added.err()),
        }
    }
    // The orders of the job `a` are listed under `a/`.
    let has_prefix = |name: &LockKey| {
        let own = store.name_of(name);
        own.starts_with(&prefix) && (store.settings.prefix.is_empty() || own != name.as_str())
    };
    Ok(jobs.into_iter().filter(|(name, _)| has_prefix(name)).map(Ok).chain(errors.into_iter().map(Err)).collect())
}

async fn listed(locks: Locks, found: Result<(LockKey, Listed)>) -> Result<Option<JobHistory>> {
    let (name, found) = found?;
    let notes = JobNotes::new(locks.0.store.clone(), name);
    let orders = match found.orders {
        None if notes.has_long_name() => notes.read_orders().await?,
        orders => orders.unwrap_or_default(),
    };
    let history = history(&locks, &notes, found.ledger, &orders).await?;
    let is_known = !history.runs.is_empty() || history.pause.is_some() || orders.active_plan().is_some();
    Ok(is_known.then_some(history))
}

/// A run without an end is still running only if it holds the lock.
async fn history(locks: &Locks, notes: &JobNotes, ledger: Ledger, orders: &Orders) -> Result<JobHistory> {
    let key = LockKey::new(notes.store.name_of(&notes.name))?;
    let now = millis_at(notes.store.clock.wall());
    let facts = Facts { ledger: &ledger, orders, now, may_be_running: false };
    let Some(holder) = ledger.running() else { return Ok(outlook::history(key, facts)) };
    if locks.inspect(key.as_str()).await?.holders.iter().any(|other| other.id == *holder) {
        return Ok(outlook::history(key, Facts { may_be_running: true, ..facts }));
    }
    // The run may have ended between the two reads.
    let later = notes.read().await?;
    Ok(outlook::history(key, Facts { ledger: &later, may_be_running: later.running() != Some(holder), ..facts }))
}
