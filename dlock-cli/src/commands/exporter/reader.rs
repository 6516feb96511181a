//! [`Reader`]: reads the store when a scrape needs it, and never twice at once.

use super::census::{Census, Count};
use super::format;
use super::pace::Pace;
use crate::exit::print_message;
use dlocks::{ErrorKind, Locks};
use futures_util::StreamExt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Notify, watch};

/// How long a scrape waits for a read. It then gets the previous result, before Prometheus gives up after 10 s.
const PATIENCE: Duration = Duration::from_secs(8);
/// After a failure, the exporter reads again this soon, even if its interval is longer.
const RETRY_AFTER: Duration = Duration::from_secs(60);
const SEARCHING: &str = "the store has many other keys, so locks appear only as a slow search finds them; give the \
                         locks a prefix, or a database of their own, but clients with different prefixes or databases \
                         don't exclude each other";

#[derive(Clone)]
pub(super) struct Reader {
    wanted: Arc<Notify>,
    latest: watch::Receiver<Option<Reading>>,
}

struct Reading {
    page: String,
    ended: Instant,
    lasts: Duration,
}

impl Reader {
    pub(super) fn start(locks: Locks, mut census: Census, pace: Pace) -> Self {
        let wanted = Arc::new(Notify::new());
        let (sender, latest) = watch::channel(None);
        let reader = Self { wanted: wanted.clone(), latest };
        tokio::spawn(async move {
            let mut was_up = true;
            loop {
                wanted.notified().await;
                // A scrape during the last read has also asked for one.
                if sender.borrow().as_ref().is_some_and(Reading::is_fresh) {
                    continue;
                }
                let started = Instant::now();
                let count = read(&locks, &mut census, &pace).await;
                match &count {
                    Err(error) if was_up => print_message(&error.chain()),
                    Ok(_) if !was_up => print_message("the store can be read again"),
                    Ok(count) if count.complete_as_of.is_none() && sender.borrow().is_none() => {
                        print_message(SEARCHING)
                    }
                    _ => {}
                }
                was_up = count.is_ok();
                let page = format::page(count.as_ref().ok(), started.elapsed());
                let interval = pace.interval();
                let lasts = if was_up { interval } else { interval.min(RETRY_AFTER) };
                sender.send_replace(Some(Reading { page, ended: Instant::now(), lasts }));
            }
        });
        reader
    }

    pub(super) async fn page(mut self) -> String {
        if !self.latest.borrow_and_update().as_ref().is_some_and(Reading::is_fresh) {
            self.wanted.notify_one();
            let _ = tokio::time::timeout(PATIENCE, self.latest.changed()).await;
        }
        self.latest.borrow().as_ref().map_or_else(|| format::page(None, PATIENCE), |reading| reading.page.clone())
    }
}

impl Reading {
    fn is_fresh(&self) -> bool {
        self.ended.elapsed() < self.lasts
    }
}

async fn read(locks: &Locks, census: &mut Census, pace: &Pace) -> dlocks::Result<Count> {
    let mut count = census.begin(SystemTime::now());
    let mut all = locks.list("");
    // Only the jobs tell which waiters are standbys. On Redis, the listing of locks must come first, because it finds
    // the jobs.
    let mut awaited = Vec::new();
    while let Some(lock) = all.next().await {
        match lock {
            Ok(lock) if lock.waiters.as_ref().is_some_and(|waiters| !waiters.is_empty()) => awaited.push(lock),
            Ok(lock) => census.add(&mut count, &lock, SystemTime::now()),
            Err(error) if is_unreadable(&error) => count.unreadable += 1,
            Err(error) => return Err(error),
        }
    }
    let mut jobs = locks.jobs("");
    while let Some(job) = jobs.next().await {
        match job {
            Ok(history) => count.jobs.add(&history),
            // This store keeps no jobs.
            Err(error) if error.kind() == ErrorKind::Unsupported && error.key().is_none() => {}
            Err(error) if is_unreadable(&error) => count.unreadable += 1,
            Err(error) => return Err(error),
        }
    }
    awaited.iter().for_each(|lock| census.add(&mut count, lock, SystemTime::now()));
    census.fleets.complete(&mut count.fleet_locks, locks).await?;
    count.complete_as_of = count.complete_as_of.min(pace.complete_as_of());
    census.finish(&mut count);
    Ok(count)
}

pub(super) fn is_unreadable(error: &dlocks::Error) -> bool {
    matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported) && error.operation() != Some("connect")
}
