//! [`Runs`]: passes the runs of a spawned job, or the terms of a leader or of shards, to the Python thread or task
//! that does the work.

use crate::call::{Call, within};
use crate::error::{Raises, without_panic};
use crate::process::ProcessBound;
use crate::slot::{Guard, Slot};
use dlocks::__private::{End, without_loan};
use dlocks::backend::locked;
use dlocks::{Held, Result, SpawnedJob, SpawnedShards};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either, select};
use pyo3::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};

/// One call of the work. Dropping it reports an interruption.
pub(crate) struct Run {
    pub(crate) held: Held,
    /// See [`Slot::keep_run`]. It is dropped before `end`, so that the release does not find it.
    pub(crate) loan: Option<Held>,
    end: oneshot::Sender<End>,
}

impl Run {
    pub(crate) fn end(self, end: End) -> Result<()> {
        let kept = self.held.check();
        drop(self.loan);
        let _ = self.end.send(end);
        kept
    }
}

pub(crate) fn failed(text: String) -> End {
    End::Failed { log: text.clone(), detail: text }
}

/// What a leader's work returns. The error is a text for the log.
pub(crate) fn end_of_term(end: End) -> std::result::Result<(), String> {
    match end {
        End::Succeeded => Ok(()),
        End::Failed { log, .. } => Err(log),
        End::Interrupted => Err("the work was interrupted".to_owned()),
    }
}

#[derive(Default)]
struct Offer {
    /// The runs that Python has not taken yet, by their shards. A job or a leader has only the shard 0.
    runs: BTreeMap<usize, Run>,
    /// The shards for which Python has a thread or a task.
    busy: BTreeSet<usize>,
    /// Fires when a shard is no longer busy.
    freed: Arc<Notify>,
    /// The token of the present run.
    token: u64,
    /// Ends the wait for the present run.
    abandon: Arc<Notify>,
    /// Python takes no further run.
    is_closed: bool,
}

impl Offer {
    fn begin_shard(&mut self) -> Option<usize> {
        let shard = *self.runs.keys().find(|shard| !self.busy.contains(shard))?;
        self.busy.insert(shard);
        Some(shard)
    }
}

/// The side of the client's task. It is dropped when that task ends.
pub(crate) struct Offering {
    offer: Arc<Mutex<Offer>>,
    changed: watch::Sender<()>,
}

impl Offering {
    /// Ends when Python has done the work.
    pub(crate) fn work(&self, held: Held) -> BoxFuture<'static, End> {
        self.work_on(0, held)
    }

    /// Like [`work`](Self::work), for one of several shards.
    pub(crate) fn work_on(&self, shard: usize, held: Held) -> BoxFuture<'static, End> {
        let held = without_loan(held);
        let patience = held.ttl();
        let (end, ended) = oneshot::channel();
        let mut offer = locked(&self.offer);
        offer.token = held.token().0;
        if !offer.is_closed {
            offer.runs.insert(shard, Run { held, loan: None, end });
        }
        let abandon = Arc::<Notify>::default();
        offer.abandon = abandon.clone();
        drop(offer);
        self.changed.send_replace(());
        let offer = self.offer.clone();
        Box::pin(async move {
            let abandoned = pin!(abandon.notified().map(|()| Ok(End::Interrupted)));
            let mut ended = select(ended, abandoned).map(|first| first.factor_first().0);
            let ended = match within(Some(patience), &mut ended).await {
                Some(ended) => ended,
                // Otherwise, an event loop that no longer runs would keep the other replicas waiting for ever.
                None if locked(&offer).runs.remove(&shard).is_some() => {
                    return failed(
                        "Python has not started the work within the TTL; keep its event loop running".to_owned(),
                    );
                }
                None => ended.await,
            };
            ended.unwrap_or(End::Interrupted)
        })
    }
}

#[derive(Clone)]
pub(crate) enum Task {
    Job(SpawnedJob),
    Leader(dlocks::Candidate),
    Shards(SpawnedShards),
}

impl Task {
    /// A job's run has no time limit, because a thread can't be stopped, and the run would be repeated beside it.
    pub(crate) async fn stop(self, leaders_limit: Duration) -> Result<()> {
        match self {
            Self::Job(job) => job.stop().await,
            Self::Leader(candidate) => candidate.resign_within(leaders_limit).await,
            Self::Shards(shards) => shards.resign_within(leaders_limit).await,
        }
    }

    /// Like [`stop`](Self::stop), but drops a leader's work, and does not wait.
    pub(crate) fn abort(&self) {
        let _started = match self {
            Self::Job(job) => job.stop().now_or_never(),
            Self::Leader(candidate) => candidate.resign().now_or_never(),
            Self::Shards(shards) => shards.resign().now_or_never(),
        };
    }
}

/// Python's side.
#[pyclass(frozen)]
pub(crate) struct Runs(ProcessBound<Taking>);

struct Taking {
    offer: Arc<Mutex<Offer>>,
    changed: watch::Receiver<()>,
    task: Task,
}

impl Runs {
    pub(crate) fn start(spawn: impl FnOnce(Offering) -> Result<Task> + Send) -> Result<Self> {
        let offer = Arc::<Mutex<Offer>>::default();
        let (sender, changed) = watch::channel(());
        let offering = Offering { offer: offer.clone(), changed: sender };
        let task = without_panic(|| spawn(offering))?;
        Ok(Self(ProcessBound::new(Taking { offer, changed, task })))
    }

    fn task(&self) -> Result<&Task> {
        Ok(&self.0.get()?.task)
    }
}

#[pymethods]
impl Runs {
    /// Waits for a run. The result is `false` once the task has ended.
    fn next(&self) -> Raises<Call> {
        let offer = self.0.get()?.offer.clone();
        let mut changed = self.0.get()?.changed.clone();
        Ok(Call::new(async move {
            while locked(&offer).runs.is_empty() {
                if changed.changed().await.is_err() {
                    return Ok(false);
                }
            }
            Ok(true)
        }))
    }

    /// Waits for a run of a shard that is not busy, and marks that shard as busy. The result is the shard, or `None`
    /// once the task has ended.
    fn next_shard(&self) -> Raises<Call> {
        let offer = self.0.get()?.offer.clone();
        let freed = locked(&offer).freed.clone();
        let mut changed = self.0.get()?.changed.clone();
        Ok(Call::new(async move {
            loop {
                if let Some(shard) = locked(&offer).begin_shard() {
                    return Ok(Some(shard));
                }
                if let Either::Left((Err(_), _)) = select(pin!(changed.changed()), pin!(freed.notified())).await {
                    return Ok(None);
                }
            }
        }))
    }

    /// Says that the thread or task for a result of `next_shard` has ended.
    fn end_shard(&self, shard: usize) {
        if let Ok(taking) = self.0.get() {
            let mut offer = locked(&taking.offer);
            offer.busy.remove(&shard);
            offer.freed.notify_one();
        }
    }

    /// Leaves the slot empty if the run's lock has ended in the meantime.
    fn fill(&self, slot: &Slot, shard: Option<usize>) -> Raises<()> {
        let run = locked(&self.0.get()?.offer).runs.remove(&shard.unwrap_or(0));
        Ok(run.filter(|run| run.held.is_valid()).map_or(Ok(()), |run| slot.fill(Guard::Run(run)))?)
    }

    /// Lets the job go on without the run that has this token, and has lost its lock. That run may have just ended.
    fn abandon(&self, token: u64) -> Raises<()> {
        let offer = locked(&self.0.get()?.offer);
        if offer.token == token {
            offer.abandon.notify_one();
        }
        Ok(())
    }

    /// Starts no further run, and waits for the present one. A forked child has nothing to stop.
    fn stop(&self, leaders_limit: Duration) -> Call {
        let task = self.task().cloned();
        Call::new(async move { if let Ok(task) = task { task.stop(leaders_limit).await } else { Ok(()) } })
    }

    /// Like `stop`, but does not wait.
    fn ask_to_stop(&self) {
        let _started = without_panic(|| Ok(self.task()?.clone().stop(Duration::MAX).now_or_never()));
    }

    /// Says that Python takes no further run. It can be a callback.
    #[pyo3(signature = (_owner = None, /))]
    fn close(&self, _owner: Option<&Bound<'_, PyAny>>) {
        self.ask_to_stop();
        if let Ok(taking) = self.0.get() {
            let mut offer = locked(&taking.offer);
            offer.runs.clear();
            offer.is_closed = true;
        }
    }
}
