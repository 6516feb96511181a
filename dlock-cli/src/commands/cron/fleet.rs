//! [`Fleet`]: retires the jobs that no living replica has, so that they raise no alarm.
//!
//! Each replica holds the shared lock [`REPLICAS`], whose label begins with a fingerprint of the replica's keys. While
//! the fingerprints differ, as in a rollout, nothing is retired. Once they agree, a job that this replica lacks has
//! left the whole fleet.

use crate::commands::jobs::REPLICAS;
use crate::crontab::KEYS;
use crate::{messages, text};
use dlocks::__private::{LIMITED_GROUP, Retired, in_groups, reinstate, retire};
use dlocks::{ErrorKind, HolderInfo, Job, LockGuard, Locks, Moment};
use futures_util::StreamExt;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;

const LOOK_EVERY: Duration = Duration::from_secs(15);
/// The last replica with a removed job may leave at any moment, and the job must be retired before it shows as missed.
const LOOK_IN_ROLLOUT: Duration = Duration::from_secs(2);
/// A replica replaces its hold this often, so that no alert takes it for a holder that hangs.
const LONGEST_HOLD: Duration = Duration::from_secs(600);

/// The jobs that this replica shares with others, by their keys.
type Jobs = BTreeMap<String, Job>;

/// Dropping this value takes the replica out of the fleet.
pub(super) struct Fleet(watch::Sender<Jobs>);

impl Fleet {
    /// The replica joins when it gets its first jobs.
    pub(super) fn new(locks: Locks) -> Self {
        let (sender, jobs) = watch::channel(Jobs::new());
        let member = Member {
            locks,
            jobs: Jobs::new(),
            hold: None,
            join_at: Moment::MIN,
            reinstate_at: Moment::MAX,
            others: Others::Unknown,
        };
        tokio::spawn(member.serve(jobs));
        Self(sender)
    }

    pub(super) fn set_jobs(&self, jobs: Jobs) {
        self.0.send_replace(jobs);
    }
}

struct Member {
    locks: Locks,
    jobs: Jobs,
    hold: Option<LockGuard>,
    /// When the hold is replaced.
    join_at: Moment,
    /// When this replica checks its own jobs. Another one may have retired them just before it could see this one's
    /// hold.
    reinstate_at: Moment,
    others: Others,
}

/// How the keys of the other replicas compare with this one's.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Others {
    Unknown,
    Differ,
    /// All have the same keys, and the store's other jobs are retired.
    Agree,
}

impl Member {
    async fn serve(mut self, mut jobs: watch::Receiver<Jobs>) {
        let mut changed = jobs.changed().await;
        while changed.is_ok() {
            let earlier = self.fingerprint();
            self.jobs = jobs.borrow_and_update().clone();
            if self.fingerprint() != earlier {
                self.join_at = Moment::MIN;
            }
            self.reinstate_at = self.locks.clock().now() + LOOK_EVERY;
            self.others = Others::Unknown;
            changed = tokio::select! {
                biased;
                changed = jobs.changed() => changed,
                never = Box::pin(self.keep_looking()) => match never {},
            };
        }
    }

    async fn keep_looking(&mut self) -> std::convert::Infallible {
        loop {
            if let Err(error) = self.join().await {
                tracing::warn!(
                    error = %error.chain(),
                    "could not tell the other replicas which jobs this one has; trying again"
                );
            }
            if let Err(error) = self.look().await {
                tracing::warn!(
                    error = %error.chain(),
                    "could not check which jobs have left the crontab; trying again"
                );
            }
            tokio::time::sleep(if self.others == Others::Differ { LOOK_IN_ROLLOUT } else { LOOK_EVERY }).await;
        }
    }

    /// Takes a new hold if one is due. The earlier hold ends only afterwards, so that the others never miss this
    /// replica.
    async fn join(&mut self) -> dlocks::Result<()> {
        let clock = self.locks.clock();
        let is_valid = |hold: &Option<LockGuard>| hold.as_ref().is_some_and(|hold| hold.is_valid());
        if is_valid(&self.hold) && clock.now() < self.join_at {
            return Ok(());
        }
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let label = format!("{} {host} pid {}", self.fingerprint(), std::process::id());
        let hold = self.locks.lock(REPLICAS).shared().label(label).wait_at_most(LOOK_EVERY).acquire().await?;
        self.join_at = clock.now() + LONGEST_HOLD;
        if !is_valid(&self.hold) {
            self.reinstate_at = clock.now() + LOOK_EVERY;
        }
        if let Some(earlier) = self.hold.replace(hold) {
            // After an error, the hold ends with its TTL.
            let _ = earlier.release().await;
        }
        Ok(())
    }

    /// FNV-1a of the sorted keys. Replicas of different releases compare it, so it must never change.
    fn fingerprint(&self) -> String {
        let bytes = self.jobs.keys().flat_map(|key| key.bytes().chain(std::iter::once(b'\n')));
        let hash =
            bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
        format!("{hash:016x}")
    }

    async fn look(&mut self) -> dlocks::Result<()> {
        if self.locks.clock().now() >= self.reinstate_at {
            self.reinstate_own_jobs().await?;
            self.reinstate_at = Moment::MAX;
        }
        match (self.replica_with_other_jobs().await?, self.others) {
            (Some(_), Others::Differ) => {}
            (Some(replica), _) => {
                self.others = Others::Differ;
                messages::queue(&format!(
                    "the replica {} has other jobs, so none is retired for now; unless this is a rollout, give each \
                     crontab its own prefix",
                    text::holder_name(&replica)
                ));
            }
            (None, Others::Agree) => {}
            (None, _) => self.retire_other_jobs().await?,
        }
        Ok(())
    }

    async fn replica_with_other_jobs(&self) -> dlocks::Result<Option<HolderInfo>> {
        let own = self.fingerprint();
        let replicas = self.locks.inspect(REPLICAS).await?.holders;
        Ok(replicas.into_iter().find(|replica| replica.label.as_ref().is_some_and(|label| !label.starts_with(&own))))
    }

    async fn reinstate_own_jobs(&self) -> dlocks::Result<()> {
        let checks = self.jobs.clone().into_iter().map(|(key, job)| async move { (key, reinstate(&job).await) });
        let mut checks = in_groups(checks, LIMITED_GROUP).boxed();
        while let Some((key, was_retired)) = checks.next().await {
            if unless_damaged(was_retired)? == Some(true) {
                messages::queue(&format!("{key}: no longer retired, because this replica has it"));
            }
        }
        Ok(())
    }

    async fn retire_other_jobs(&mut self) -> dlocks::Result<()> {
        let mut stored = self.locks.jobs(KEYS);
        while let Some(job) = stored.next().await {
            let Some(job) = unless_damaged(job)? else { continue };
            let key = job.key.as_str();
            let is_expected = job.next_at.is_some() || job.overdue_at.is_some() || job.pause.is_some();
            if !is_expected || self.jobs.contains_key(key) {
                continue;
            }
            // A listing may take long, and a replica may have joined meanwhile.
            if self.replica_with_other_jobs().await?.is_some() {
                return Ok(());
            }
            if let Some(Some(retired)) = unless_damaged(Box::pin(retire(&self.locks.job(key))).await)? {
                messages::queue(&format!(
                    "{key}: retired, because it has left the crontab; it leaves {} behind",
                    remains(&retired)
                ));
            }
        }
        self.others = Others::Agree;
        Ok(())
    }
}

/// One job that this replica can't read must not hold up the others. `dlock jobs` and the exporter report it.
fn unless_damaged<T>(result: dlocks::Result<T>) -> dlocks::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported) => Ok(None),
        Err(error) => Err(error),
    }
}

fn remains(retired: &Retired) -> &'static str {
    match (retired.has_open_work, retired.is_paused) {
        (true, true) => "unfinished work and a pause",
        (true, false) => "unfinished work",
        (false, true) => "a pause",
        (false, false) => "no work and no pause",
    }
}
