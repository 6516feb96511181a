//! Bugs in the listing of records.

use super::{Flaw, Store};
use dlock_core::backend::record::Snapshot;
use dlock_core::{Clock, Error, ErrorKind, LockKey, LocksBuilder, Result};
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};

impl Store {
    pub(super) fn scan_with_flaw(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        let is_listed = |key: &str| match self.flaw {
            Some(Flaw::ListIgnoresPrefix) => true,
            Some(Flaw::ListPrefixIsAPattern) => begins_like(key, prefix),
            Some(Flaw::ListRangeEndsEarly) => (prefix..&format!("{prefix}\u{ffff}")).contains(&key),
            _ => key.starts_with(prefix),
        };
        if self.has(Flaw::ListPagesByOffset) || self.has(Flaw::ListEndsAtEmptyPage) {
            return self.pages(prefix.to_owned()).boxed();
        }
        let rows = self.with(|table| table.rows.clone());
        let unlisted = self.shared.unlisted.lock().unwrap();
        let found = rows.iter().filter(|(key, _)| is_listed(key) && !unlisted.contains(*key));
        let mut found: Vec<_> =
            found.map(|(key, row)| Ok((LockKey::new(key.as_str())?, self.snapshot(Some(row))?))).collect();
        if self.has(Flaw::ListCountsTheCallersTime) {
            let answer_by = Clock::system().now() + LocksBuilder::OP_TIMEOUT;
            let late = || Err(Error::new(ErrorKind::Unavailable, "no answer in time"));
            let in_time = move |row| if Clock::system().now() < answer_by { row } else { late() };
            return futures_util::stream::iter(found).map(in_time).boxed();
        }
        if self.has(Flaw::ListEndsAtGarbage) {
            let end = found.iter().position(Result::is_err).map_or(found.len(), |at| at + 1);
            found.truncate(end);
        } else if self.has(Flaw::ListStopsEarly) {
            found.truncate(100);
        } else if self.has(Flaw::ListEndsAtOneMegabyte) {
            let mut bytes = 0;
            found.retain(|row| {
                bytes += row.as_ref().map_or(0, |(_, snapshot)| snapshot.record.encode().len());
                bytes < 1 << 20
            });
        } else if self.has(Flaw::ListWithoutWaiters) {
            found.iter_mut().flatten().for_each(|(_, snapshot)| snapshot.record.queue.clear());
        } else if self.has(Flaw::ListCutsLongKeys) {
            for (key, _) in found.iter_mut().flatten() {
                *key = LockKey::new(key.as_str().chars().take(128).collect::<String>()).unwrap();
            }
        }
        futures_util::stream::iter(found).boxed()
    }

    /// Reads the records page by page, by offset. Skips some records if locks are released between page requests.
    fn pages(&self, prefix: String) -> impl Stream<Item = Result<(LockKey, Snapshot<u64>)>> + use<> {
        let store = self.clone();
        let pages = futures_util::stream::unfold(0, move |offset| {
            let rows = store.with(|table| table.rows.clone());
            let found = rows.iter().filter(|(key, _)| key.starts_with(&prefix));
            let found = found.map(|(key, row)| Ok((LockKey::new(key.as_str())?, store.snapshot(Some(row))?)));
            let is_used =
                |found: &Result<(_, Snapshot<u64>)>| !found.as_ref().is_ok_and(|(_, row)| row.record.is_idle());
            let page: Vec<_> = match store.flaw {
                // Remove unused records only after choosing the page. If no record is left, the empty page ends the
                // list.
                Some(Flaw::ListEndsAtEmptyPage) => found.skip(offset).take(50).filter(is_used).collect(),
                _ => found.filter(is_used).skip(offset).take(50).collect(),
            };
            std::future::ready((!page.is_empty()).then(|| (futures_util::stream::iter(page), offset + 50)))
        });
        pages.flatten()
    }
}

/// Whether `text` begins with `prefix`, treating `_` and `%` as SQL `LIKE` wildcards.
fn begins_like(text: &str, prefix: &str) -> bool {
    let mut letters = text.chars();
    for (at, wanted) in prefix.char_indices() {
        if wanted == '%' {
            let rest = &prefix[at + 1..];
            return letters.as_str().char_indices().any(|(at, _)| begins_like(&letters.as_str()[at..], rest));
        }
        match letters.next() {
            Some(letter) if wanted == '_' || letter == wanted => {}
            _ => return false,
        }
    }
    true
}
