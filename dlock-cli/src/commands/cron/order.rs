//! [`Order`]: lets lines that are late start in the order of their scheduled times.
//!
//! A line learns from the store how the earlier lines stand, so the order also holds if other replicas run them.

use super::run::{log, time_until};
use crate::crontab::CronJob;
use crate::text;
use dlocks::__private::{LIMITED_GROUP, OpenTime, in_groups, open_time};
use dlocks::{ErrorKind, Job, RunState};
use futures_util::StreamExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

/// A line that starts within this time waits for nothing.
const PUNCTUAL: Duration = Duration::from_secs(60);
/// A line stops waiting this long before it would lose its own time, because it must still get its lock.
const TIME_TO_START: Duration = Duration::from_secs(15);
/// A line polls after a tenth of the time that it has waited, but within these bounds.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// All jobs of the crontab, or `None` while it is being loaded.
type Peers = Option<Arc<[Arc<Peer>]>>;

#[derive(Clone, Default)]
pub(super) struct Order(watch::Sender<Peers>);

impl Order {
    pub(super) fn set_peers(&self, peers: Peers) {
        self.0.send_replace(peers);
    }

    /// Returns when the time `own` of this line may start. Cancel-safe.
    pub(super) async fn wait_for_earlier_lines(&self, line: &CronJob, own: OpenTime) {
        if own.scheduled_at.elapsed().unwrap_or_default() <= PUNCTUAL {
            return;
        }
        let left = time_until(own.closes_at);
        if timeout(left - TIME_TO_START.min(left / 2), self.wait(line, own.scheduled_at)).await.is_err() {
            log(line, "warning: the job stops waiting for earlier jobs, because it would otherwise miss its own run");
        }
    }

    async fn wait(&self, line: &CronJob, own: SystemTime) {
        let earlier = self.open_before(own, &line.key).await;
        let (Some((first, _)), Some((_, last))) = (earlier.first(), earlier.last()) else { return };
        log(
            line,
            &format!(
                "the run for {} is late, and waits for {}, which was scheduled earlier",
                text::time(own),
                last.key
            ),
        );
        let distance = |time: SystemTime| own.duration_since(time).unwrap_or_default();
        let end = Instant::now() + distance(*first);
        // The wait for each line begins when that line's own wait ends. Otherwise, two close lines would start together
        // behind a long one.
        for (time, peer) in &earlier {
            if !self.wait_for(peer, *time, distance(*time), end).await {
                log(line, &format!("warning: the job stops waiting for {}, which has not finished", peer.key));
            }
        }
    }

    /// The other late jobs that have yet to finish a time before `own`, earliest first.
    async fn open_before(&self, own: SystemTime, own_key: &str) -> Vec<(SystemTime, Arc<Peer>)> {
        let mut earlier = Vec::new();
        let others: Vec<_> = self.peers().await.iter().filter(|peer| peer.key != own_key).cloned().collect();
        let looks = others.into_iter().map(|peer| async move { (peer.look(LONGEST_PAUSE).await, peer) });
        let mut looks = in_groups(looks, LIMITED_GROUP).boxed();
        while let Some((open, peer)) = looks.next().await {
            if let Some(open) = open
                && open.scheduled_at < own
                && open.running_since.is_none_or(|started| started > open.scheduled_at + PUNCTUAL)
            {
                earlier.push((open.scheduled_at, peer));
            }
        }
        earlier.sort_by_key(|(time, _)| *time);
        earlier
    }

    /// Gives the peer's run for `time` a head start of at most `distance`. Returns `false` if that run is still open
    /// then, or at `end`.
    async fn wait_for(&self, peer: &Peer, time: SystemTime, distance: Duration, end: Instant) -> bool {
        let began = Instant::now();
        loop {
            let pause = (began.elapsed() / 10).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            let Some(open) = peer.look(pause).await else { return true };
            if open.scheduled_at != time || !self.peers().await.iter().any(|other| other.key == peer.key) {
                return true;
            }
            let head_start = match open.running_since {
                Some(started) => started.elapsed().unwrap_or_default(),
                None => began.elapsed(),
            };
            let left = distance.saturating_sub(head_start).min(end.saturating_duration_since(Instant::now()));
            if left.is_zero() {
                return false;
            }
            sleep(pause.min(left)).await;
        }
    }

    async fn peers(&self) -> Arc<[Arc<Peer>]> {
        match self.0.subscribe().wait_for(Option::is_some).await {
            Ok(peers) => peers.clone().unwrap_or_default(),
            Err(_) => Arc::default(),
        }
    }
}

/// A job for which other lines may wait.
pub(super) struct Peer {
    key: String,
    job: Job,
    spawned_at: SystemTime,
    /// The store's last answer. All waiting lines share it, so the requests don't grow with their number.
    seen: Mutex<Option<(Instant, Option<OpenTime>)>>,
}

impl Peer {
    pub(super) fn new(key: String, job: Job) -> Self {
        Self { key, job, spawned_at: SystemTime::now(), seen: Mutex::default() }
    }

    /// The time that this job is running or about to run, as of at most `age` ago. Waits through an outage.
    async fn look(&self, age: Duration) -> Option<OpenTime> {
        let mut seen = self.seen.lock().await;
        if let Some((at, open)) = *seen
            && at.elapsed() < age
        {
            return open;
        }
        let open = loop {
            match self.read().await {
                Ok(open) => break open,
                Err(error) if error.kind() == ErrorKind::Unavailable => sleep(LONGEST_PAUSE).await,
                // The job can't run, and its own task reports why.
                Err(_) => break None,
            }
        };
        *seen = Some((Instant::now(), open));
        open
    }

    async fn read(&self) -> dlocks::Result<Option<OpenTime>> {
        let Some(mut open) = Box::pin(open_time(&self.job, self.spawned_at)).await? else { return Ok(None) };
        if open.running_since.is_some() {
            // A run that has crashed starts anew, so it has no head start.
            open.running_since = match self.job.history().await?.runs.first() {
                Some(run) if run.state == RunState::Running => Some(run.started),
                _ => None,
            };
        }
        Ok(Some(open))
    }
}
