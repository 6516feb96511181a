//! [`Catalog`]: remembers the names of locks and notes, and searches for new ones within a share of the server's time.

use super::scan::{Found, Scan};
use crate::connection::Connection;
use dlock_core::backend::locked;
use dlock_core::{Moment, Result};
use std::collections::HashSet;
use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

/// The search gets this share of the server's time. The rest of one percent is for reading what it has found.
const SHARE: f64 = 0.006;
/// The most time that the search saves up. It gets as much in advance for its first minute, so that the first listing
/// is complete unless the database is large.
const MOST_CREDIT: Duration = Duration::from_millis(450);
const FIRST_MINUTE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Catalog {
    search: tokio::sync::Mutex<Option<Search>>,
    progress: Mutex<Progress>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// When the last complete scan began.
    pub(crate) searched_at: Option<SystemTime>,
    pub(crate) names: usize,
}

struct Search {
    prefix: String,
    scan: Scan,
    budget: Budget,
    /// When the current scan read its first page.
    began: Option<SystemTime>,
    current: HashSet<Found>,
    /// What the last complete scan has found.
    last: HashSet<Found>,
}

impl Catalog {
    pub(crate) fn progress(&self) -> Progress {
        *locked(&self.progress)
    }

    /// Returns the known names. A listing of locks first continues the search, which also finds the notes.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(crate) async fn names(&self, connection: &Connection, prefix: &str, of_notes: bool) -> Result<Vec<Found>> {
        let mut search = self.search.lock().await;
        let narrower = search.take_if(|search| !prefix.starts_with(&search.prefix));
        let is_new = search.is_none();
        let search = search.get_or_insert_with(|| {
            *locked(&self.progress) = Progress::default();
            Search {
                prefix: prefix.to_owned(),
                scan: Scan::for_all(prefix),
                budget: narrower.map_or_else(|| Budget::new(connection.clock().now()), |search| search.budget),
                began: None,
                current: HashSet::new(),
                last: HashSet::new(),
            }
        });
        if (is_new || !of_notes)
            && let Some(began) = search.advance(connection).await?
        {
            locked(&self.progress).searched_at = Some(began);
        }
        let names = search.current.union(&search.last);
        locked(&self.progress).names = names.clone().count();
        Ok(names.filter(|(name, _)| name.as_str().starts_with(prefix)).cloned().collect())
    }
}

impl Search {
    /// Scans until the budget is used up. If the scan is complete, returns when it began.
    async fn advance(&mut self, connection: &Connection) -> Result<Option<SystemTime>> {
        let clock = connection.clock();
        // The listing's first lock is due within `op_timeout`.
        let end = clock.now() + connection.context.op_timeout / 2;
        self.scan.resume(connection).await?;
        while self.budget.settle(std::mem::take(&mut self.scan.cost), clock.now()) && clock.now() < end {
            self.began.get_or_insert_with(SystemTime::now);
            let Some(page) = self.scan.next_page(connection).await? else {
                self.last = std::mem::take(&mut self.current);
                self.scan = Scan::for_all(&self.prefix);
                return Ok(self.began.take());
            };
            self.current.extend(page);
        }
        Ok(None)
    }
}

struct Budget {
    /// Seconds of the server's time. Negative after a page that cost more than was left.
    credit: f64,
    earned_until: Moment,
}

impl Budget {
    fn new(now: Moment) -> Self {
        Self { credit: MOST_CREDIT.as_secs_f64(), earned_until: now + FIRST_MINUTE }
    }

    /// Pays for past work, and returns whether credit is left.
    fn settle(&mut self, cost: Duration, now: Moment) -> bool {
        let most = MOST_CREDIT.as_secs_f64();
        let earned = now.since(self.earned_until).as_secs_f64() * SHARE;
        self.earned_until = self.earned_until.max(now);
        // A larger debt comes from a stall of the server or the network, and must not stop the search for long.
        self.credit = (self.credit + earned - cost.as_secs_f64()).clamp(-most, most);
        self.credit > 0.0
    }
}

impl fmt::Debug for Catalog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.progress().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_search_keeps_its_share_at_any_rate_of_listings() {
        let page = Duration::from_millis(3);
        for interval in [1, 15, 60] {
            let mut budget = Budget::new(Moment::MIN);
            let mut used = Duration::ZERO;
            for elapsed in (0..3_600).step_by(interval).map(Duration::from_secs) {
                while budget.settle(Duration::ZERO, Moment::MIN + elapsed) {
                    budget.settle(page, Moment::MIN + elapsed);
                    used += page;
                }
                assert!(used < elapsed.max(FIRST_MINUTE) / 125, "{used:?} of {elapsed:?}");
            }
            assert!(used > Duration::from_secs(20), "the search has starved: {used:?}");
        }
    }
}
