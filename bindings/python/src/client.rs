//! [`Config`] survives a fork, and creates each process's [`Client`].

use crate::call::Call;
use crate::candidate::Candidate;
use crate::error::{Raises, in_argument, unexpected, without_panic};
use crate::process::ProcessBound;
use crate::runs::{Runs, Task, end_of_term};
use crate::settings::{JobSettings, LockSettings, Target};
use crate::shards::{ShardSettings, SpawnedShards};
use crate::slot::{Guard, Slot};
use dlocks::__private::{check_shards, spawn_reporting};
use dlocks::{Error, ErrorKind, HolderId, JobOutcome, Locks, Result, Ticket, Ttl};
use futures_util::future::{join_all, join3};
use futures_util::{FutureExt, TryStreamExt};
use pyo3::prelude::*;
use serde::Serialize;
use serde_json::json;
use std::time::{Duration, SystemTime};

#[pyclass(frozen)]
pub(crate) struct Config(dlocks::Config);

/// Checks settings with a lazy client that is never used, and so needs no request and no thread.
fn check(config: &dlocks::Config, also: impl FnOnce(&Locks) -> Result<()> + Send) -> Result<()> {
    without_panic(|| {
        let mut config = config.clone();
        config.own_thread = Some(false);
        let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(unexpected)?;
        also(&runtime.block_on(dlocks::registry().connect_with(&config))?)
    })
}

#[pymethods]
impl Config {
    #[new]
    fn new(
        url: &str,
        prefix: Option<String>,
        ttl: Option<Duration>,
        op_timeout: Option<Duration>,
        label: Option<String>,
        in_flight: Option<usize>,
    ) -> Raises<Self> {
        crate::log::collect();
        let wrong_url = |error: Error| Error::invalid_config(format!("url: {}", error.chain()));
        let mut config = dlocks::Config::new(without_panic(|| dlocks::registry().parse(url)).map_err(wrong_url)?);
        config.lazy = Some(true);
        check(&config, |_| Ok(())).map_err(wrong_url)?;
        ttl.map(Ttl::new).transpose().map_err(in_argument("ttl"))?;
        config.prefix = prefix;
        config.is_prefix_checked = true;
        config.ttl = ttl;
        config.op_timeout = op_timeout;
        config.in_flight = in_flight;
        config.label = label.or_else(|| config.url.param("label").map(str::to_owned));
        check(&config, |_| Ok(()))?;
        Ok(Self(config))
    }

    /// The URL without its secrets.
    fn shown_url(&self) -> String {
        self.0.url.to_string()
    }

    fn warnings(&self) -> Vec<String> {
        // The warning about `memory:` is for the command. A program chooses that store for its tests.
        let mut warnings = if self.0.url.scheme() == "memory" { Vec::new() } else { self.0.url.warnings() };
        warnings.extend(self.0.prefix.as_deref().and_then(dlocks::__private::prefix_warning));
        warnings
    }

    fn check_margin(&self, lock: &LockSettings) -> Raises<()> {
        Ok(check(&self.0, |locks| lock.check_margin(locks))?)
    }

    fn check_job(&self, job: &JobSettings) -> Raises<()> {
        Ok(check(&self.0, |locks| job.check(locks))?)
    }

    fn check_shards(&self, shards: &ShardSettings, name: &str) -> Raises<()> {
        Ok(check(&self.0, |locks| check_shards(&shards.shards(locks), name))?)
    }

    /// Starts the client's thread. The client connects at its first call.
    fn start(&self, default_label: String) -> Raises<Client> {
        let mut config = self.0.clone();
        config.label.get_or_insert(default_label);
        let locks = without_panic(|| dlocks::blocking::connect_with(&config))?;
        Ok(Client(ProcessBound::new(locks.as_async().clone())))
    }
}

/// What resigns when its client is closed.
#[derive(FromPyObject)]
enum AnyCandidate<'py> {
    Leader(Bound<'py, Candidate>),
    Shards(Bound<'py, SpawnedShards>),
}

impl AnyCandidate<'_> {
    /// `None` in a forked child.
    fn task(&self) -> Option<Task> {
        match self {
            Self::Leader(candidate) => candidate.get().0.get().ok().cloned().map(Task::Leader),
            Self::Shards(shards) => shards.get().0.get().ok().cloned().map(Task::Shards),
        }
    }
}

#[pyclass(frozen)]
pub(crate) struct Client(ProcessBound<Locks>);

impl Client {
    fn call<T: Serialize, F>(&self, future: impl FnOnce(Locks) -> F) -> Raises<Call>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        Ok(Call::new(future(self.0.get()?.clone())))
    }
}

#[pymethods]
impl Client {
    /// With the message `deadlock`, the caller holds the lock itself. It gets one attempt, because that hold may have
    /// been broken.
    fn acquire(&self, target: &Target, slot: &Slot, deadlock: Option<String>) -> Raises<Call> {
        let slot = slot.for_target(target)?;
        let target = target.clone();
        self.call(|locks| async move {
            let Some(message) = deadlock else { return slot.fill(target.acquire(&locks).await?) };
            slot.fill(target.try_acquire(&locks).await?.ok_or_else(|| Error::new(ErrorKind::Deadlock, message))?)
        })
    }

    fn try_acquire(&self, target: &Target, slot: &Slot) -> Raises<Call> {
        let slot = slot.for_target(target)?;
        let target = target.clone();
        self.call(|locks| async move { target.try_acquire(&locks).await?.map_or(Ok(()), |guard| slot.fill(guard)) })
    }

    fn adopt(&self, ticket: &str, slot: &Slot) -> Raises<Call> {
        let ticket: Ticket = without_panic(|| ticket.parse())?;
        let slot = slot.clone();
        self.call(|locks| async move { slot.fill(Guard::One(locks.adopt(&ticket).await?)) })
    }

    fn renew_ticket(&self, ticket: &str, time: Duration) -> Raises<Call> {
        let ticket: Ticket = without_panic(|| ticket.parse())?;
        self.call(|locks| async move { locks.renew_ticket(&ticket, time).await })
    }

    fn inspect(&self, key: String) -> Raises<Call> {
        self.call(|locks| async move { locks.inspect(&key).await })
    }

    fn list(&self, prefix: String) -> Raises<Call> {
        self.call(|locks| async move { locks.list(&prefix).try_collect::<Vec<_>>().await })
    }

    fn break_lock(&self, key: String, holder: &str) -> Raises<Call> {
        let holder = HolderId::from_store(holder);
        self.call(|locks| async move { locks.break_lock(&key, &holder).await })
    }

    /// Fills the slot, or says why the job is skipped. `deadlock` is as for `acquire`. With `takes_over`, the call
    /// waits to see whether a run elsewhere has died.
    fn begin_job(&self, job: JobSettings, slot: &Slot, deadlock: Option<String>, takes_over: bool) -> Raises<Call> {
        let slot = slot.clone();
        self.call(|locks| async move {
            let begun = match deadlock {
                Some(message) => job.begin_in_own_block(&locks, message).await,
                None if takes_over => Box::pin(job.begin_or_take_over(&locks)).await,
                None => job.job(&locks).begin().await,
            };
            match begun? {
                JobOutcome::Ran(guard) => slot.fill(Guard::Job(guard)).map(|()| json!({})),
                JobOutcome::AlreadyDone(run) => Ok(json!({ "already_done": run })),
                JobOutcome::RunningElsewhere(info) => Ok(json!({ "running_elsewhere": info })),
                _ => Err(Error::new(ErrorKind::Unexpected, "the job has an outcome that this package does not know")),
            }
        })
    }

    fn spawn_job(&self, job: &JobSettings) -> Raises<Runs> {
        let job = job.job(self.0.get()?);
        Ok(Runs::start(|offering| spawn_reporting(&job, move |held| offering.work(held)).map(Task::Job))?)
    }

    fn job_history(&self, job: &JobSettings) -> Raises<Call> {
        let job = job.job(self.0.get()?);
        Ok(Call::new(async move { job.history().await }))
    }

    fn forget_job(&self, job: &JobSettings) -> Raises<Call> {
        let job = job.job(self.0.get()?);
        Ok(Call::new(async move { job.forget().await }))
    }

    fn pause_job(&self, job: &JobSettings, reason: Option<String>, until: Option<SystemTime>) -> Raises<Call> {
        let job = job.job(self.0.get()?);
        Ok(Call::new(async move { job.pause(reason.as_deref(), until).await }))
    }

    fn resume_job(&self, job: &JobSettings) -> Raises<Call> {
        let job = job.job(self.0.get()?);
        Ok(Call::new(async move { job.resume().await }))
    }

    fn retry_job(&self, job: &JobSettings) -> Raises<Call> {
        let job = job.job(self.0.get()?);
        Ok(Call::new(async move { job.retry().await }))
    }

    fn campaign(&self, lock: LockSettings, address: String, slot: &Slot) -> Raises<Call> {
        let slot = slot.clone();
        self.call(|locks| async move { slot.fill(Guard::Leader(lock.election(&locks).campaign(address).await?)) })
    }

    fn leader(&self, lock: LockSettings) -> Raises<Call> {
        self.call(|locks| async move { lock.election(&locks).leader().await })
    }

    fn spawn(&self, lock: &LockSettings, address: String) -> Raises<Candidate> {
        let election = lock.election(self.0.get()?);
        let candidate = without_panic(|| Ok(election.spawn(address, |held| held.resigning())))?;
        Ok(Candidate(ProcessBound::new(candidate)))
    }

    fn spawn_leader(&self, lock: &LockSettings, address: String) -> Raises<(Candidate, Runs)> {
        let election = lock.election(self.0.get()?);
        let mut handle = None;
        let runs = Runs::start(|offering| {
            let candidate = election.spawn_fallible(address, move |held| offering.work(held).map(end_of_term));
            Ok(Task::Leader(handle.insert(candidate).clone()))
        })?;
        Ok((Candidate(ProcessBound::new(handle.expect("`start` has called the closure"))), runs))
    }

    fn spawn_shards(&self, shards: &ShardSettings, name: String) -> Raises<(SpawnedShards, Runs)> {
        let shards = shards.shards(self.0.get()?);
        let mut handle = None;
        let runs = Runs::start(|offering| {
            let spawned =
                shards.spawn_fallible(name, move |shard, held| offering.work_on(shard, held).map(end_of_term));
            Ok(Task::Shards(handle.insert(spawned).clone()))
        })?;
        Ok((SpawnedShards(ProcessBound::new(handle.expect("`start` has called the closure"))), runs))
    }

    /// Ends these guards and candidates, and leaves all other locks to their blocks.
    fn close(&self, slots: Vec<Slot>, candidates: Vec<AnyCandidate<'_>>, within: Duration) -> Raises<Call> {
        let candidates: Vec<_> = candidates.iter().filter_map(AnyCandidate::task).collect();
        self.call(|locks| async move {
            if slots.is_empty() && candidates.is_empty() {
                return locks.close_keeping_held().await;
            }
            let releases = join_all(slots.into_iter().map(Slot::released));
            let resignations = join_all(candidates.into_iter().map(|candidate| candidate.stop(within)));
            // The first close refuses the waiters, which would otherwise get these locks. The second ends the
            // connections.
            let (refused, released, _logged) = join3(locks.close_keeping_held(), releases, resignations).await;
            let results = released.into_iter().chain([refused, locks.close_keeping_held().await]);
            results.filter_map(Result::err).find(|error| error.kind() != ErrorKind::LeaseLost).map_or(Ok(()), Err)
        })
    }
}
