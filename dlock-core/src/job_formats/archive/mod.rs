//! [`Archive`]: the ids for which a job's own note has no room (rule N9).
//!
//! A hash of the id selects one of 256 pages, `KEY/dlock-done-XX`, so one read finds an id among ten thousand. A full
//! page keeps its ids, and passes new ones to the four pages below it, whose names have one more digit. No id ever
//! moves, so a crash between two writes loses nothing.
//!
//! The ids that have used attempts have pages of the same form, `KEY/dlock-done-tried-XX`. A client that knows only
//! successes never looks there, but still copies and merges these pages in a move.
//!
//! Each page is stored as a [`Ledger`] without runs, so that a listing can read every note as a ledger.

mod page;

pub(crate) use page::Page;

use super::ledger::{Ledger, Run};
use super::names::{name_beside, stable_hash};
use crate::types::note::{ARCHIVE_PAGES, Note, encode};
use crate::{Error, ErrorKind, LockKey, Result, RunState};
use async_trait::async_trait;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, try_join_all};
use page::Entry;

/// A name leaves this much room for the kind and the digits of a page.
const MAX_DIGITS: usize = 20;
const PAGES_BELOW: u64 = 4;
/// A walk through all pages works on this many at once. The client's limiter paces their requests.
const VISITED_AT_ONCE: usize = 256;

/// The requests that an archive needs. Each has a time limit.
#[async_trait]
pub(crate) trait Notes: Sync {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>>;
    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool>;
}

pub(crate) struct Archive<'a> {
    notes: &'a dyn Notes,
    job: &'a LockKey,
    /// The runs up to this number are forgotten, even if a page still has them.
    forgotten_until: u64,
}

/// What the entries of a page are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Successes,
    Attempts,
}

/// The name of a page, and how many pages lie above it.
#[derive(Clone)]
struct Place {
    name: LockKey,
    level: u32,
}

impl Place {
    fn top(job: &LockKey, kind: Kind, index: u8) -> Result<Self> {
        let start = name_beside(job, ARCHIVE_PAGES, MAX_DIGITS);
        let kind = if kind == Kind::Attempts { "tried-" } else { "" };
        Ok(Self { name: LockKey::new(format!("{start}{kind}{index:02x}"))?, level: 0 })
    }

    fn below(&self, digit: u64) -> Result<Self> {
        Ok(Self { name: LockKey::new(format!("{}{digit}", self.name))?, level: self.level.saturating_add(1) })
    }

    fn top_for(job: &LockKey, kind: Kind, id: &str) -> Result<Self> {
        Self::top(job, kind, spread(id).to_be_bytes()[0])
    }

    fn below_for(&self, id: &str) -> Result<Self> {
        self.below(spread(id).rotate_right(self.level.wrapping_mul(2)) % PAGES_BELOW)
    }
}

/// The hash after MurmurHash3's finalizer, without which ids that differ only in their end would share few pages. The
/// result selects stored notes, so it must never change.
fn spread(id: &str) -> u64 {
    let fold = |hash: u64| hash ^ (hash >> 33);
    fold(fold(fold(stable_hash(id)).wrapping_mul(0xff51_afd7_ed55_8ccd)).wrapping_mul(0xc4ce_b9fe_1a85_ec53))
}

impl<'a> Archive<'a> {
    /// `ledger` is the job's own note.
    pub(crate) fn of(notes: &'a dyn Notes, job: &'a LockKey, ledger: &Ledger) -> Self {
        Self { notes, job, forgotten_until: ledger.forgotten_until() }
    }

    pub(crate) async fn success(&self, id: &str) -> Result<Option<Run>> {
        Ok(self.find(Kind::Successes, id).await?.map(|entry| entry.into_success(id)))
    }

    /// See [`Ledger::archived_attempts`].
    pub(crate) async fn attempts(&self, id: &str) -> Result<Option<Run>> {
        Ok(self.find(Kind::Attempts, id).await?.map(|entry| entry.into_attempt(id)))
    }

    /// Any success will do, but only the newest count of attempts is right, and that may be in a lower page.
    async fn find(&self, kind: Kind, id: &str) -> Result<Option<Entry>> {
        let mut place = Place::top_for(self.job, kind, id)?;
        let mut found = None;
        loop {
            let (_, ledger) = self.read(&place).await?;
            let Some(mut page) = ledger.page else { return Ok(found) };
            page.forget_until(self.forgotten_until);
            found = found.max(page.get(id));
            if !page.has_overflow || (found.is_some() && kind == Kind::Successes) {
                return Ok(found);
            }
            place = place.below_for(id)?;
        }
    }

    /// Adds a success, or the last attempt of an id. Writes even if the archive has the run: only a confirmed write is
    /// in all replicas, and in both stores of a move.
    pub(crate) async fn add(&self, run: &Run) -> Result<()> {
        let Some(id) = run.id() else { return Ok(()) };
        let (kind, entry) = match run.state {
            RunState::Succeeded => (Kind::Successes, Entry::of_success(run)),
            _ => (Kind::Attempts, Entry::of_attempt(run)),
        };
        self.insert(Place::top_for(self.job, kind, id)?, id.to_owned(), entry).await
    }

    /// Records that the id's runs up to the number `after` use no attempt.
    pub(crate) async fn add_retry(&self, id: &str, after: u64) -> Result<()> {
        self.insert(Place::top_for(self.job, Kind::Attempts, id)?, id.to_owned(), Entry::of_retry(after)).await
    }

    fn insert(&self, place: Place, id: String, entry: Entry) -> BoxFuture<'_, Result<()>> {
        let insert = async move {
            let (note, mut ledger) = self.read(&place).await?;
            let page = ledger.page.get_or_insert_with(|| Page::at_level(place.level));
            page.forget_until(self.forgotten_until);
            page.insert(id, entry);
            self.pass_down(&place.name, page).await?;
            self.write(&place, note, &ledger).await
        };
        insert.boxed()
    }

    /// Makes the page with this name fit into a note, by writing its newest ids to the pages below.
    pub(crate) async fn pass_down(&self, name: &LockKey, page: &mut Page) -> Result<()> {
        let place = Place { name: name.clone(), level: page.level };
        for (id, entry) in page.take_overflow() {
            self.insert(place.below_for(&id)?, id, entry).await?;
        }
        Ok(())
    }

    /// The ids that have used an attempt after the run with this number. They may have succeeded since.
    pub(crate) async fn tried_after(&self, number: u64) -> Result<Vec<String>> {
        let read = |place| async move {
            let mut page = self.read(&place).await?.1.page.unwrap_or_default();
            page.forget_until(number.max(self.forgotten_until));
            Ok((page.has_overflow, page.into_tried_ids()))
        };
        Ok(self.walk(Kind::Attempts, read).await?.concat())
    }

    /// Frees the space of the forgotten runs.
    pub(crate) async fn clear(&self, kind: Kind) -> Result<()> {
        self.walk(kind, |place| async move { Ok((self.clear_page(place).await?, ())) }).await.map(drop)
    }

    /// Returns whether the pages below this one may have ids.
    async fn clear_page(&self, place: Place) -> Result<bool> {
        let (note, mut ledger) = self.read(&place).await?;
        let Some(mut page) = ledger.page.take() else { return Ok(false) };
        let has_overflow = page.has_overflow;
        if page.forget_until(self.forgotten_until) {
            if !page.is_unused() {
                self.pass_down(&place.name, &mut page).await?;
                ledger.page = Some(page);
            }
            self.write(&place, note, &ledger).await?;
        }
        Ok(has_overflow)
    }

    /// Visits all pages without a listing, which is slow in a large store. Each visit says whether the pages below may
    /// have ids.
    async fn walk<T: Send, F>(&self, kind: Kind, visit: impl Fn(Place) -> F + Send + Sync) -> Result<Vec<T>>
    where
        F: Future<Output = Result<(bool, T)>> + Send,
    {
        let mut places = (0..=u8::MAX).map(|index| Place::top(self.job, kind, index)).collect::<Result<Vec<_>>>()?;
        let mut outputs = Vec::new();
        while !places.is_empty() {
            let group = places.split_off(places.len().saturating_sub(VISITED_AT_ONCE));
            let visits: Vec<_> = group.iter().cloned().map(&visit).collect();
            let visited = try_join_all(visits).await?;
            for (place, (has_overflow, output)) in group.iter().zip(visited) {
                outputs.push(output);
                if has_overflow {
                    places.extend((0..PAGES_BELOW).map(|digit| place.below(digit)).collect::<Result<Vec<_>>>()?);
                }
            }
        }
        Ok(outputs)
    }

    /// An unreadable page is not the fault of the job's own note, whose removal would repeat far more work.
    async fn read(&self, place: &Place) -> Result<(Option<Note>, Ledger)> {
        let read = self.notes.read_note(&place.name).await;
        match read.and_then(|note| Ledger::of(note.as_ref()).map(|ledger| (note, ledger))) {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                let message = "this page of the job's older ids is damaged; restore it from a backup, or remove only \
                               this entry, after which the ids that it had can run again";
                Err(Error::new(ErrorKind::Corrupt, message).during("read", Some(&place.name)))
            }
            Err(error) if error.concerns_one_lock() => Err(error.during("read", Some(&place.name))),
            read => read,
        }
    }

    /// The job's lock keeps most writers apart, so a conflict is left to the caller's retries.
    async fn write(&self, place: &Place, expected: Option<Note>, ledger: &Ledger) -> Result<()> {
        if self.notes.swap_note(&place.name, expected.as_ref(), &encode(ledger)).await? {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Unavailable, "another client has changed the job's history"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::note::decode;

    #[test]
    fn names_of_the_pages_never_change() {
        let names = |job: &str, id| {
            let top = Place::top_for(&LockKey::new(job).unwrap(), Kind::Successes, id).unwrap();
            let third = top.below_for(id).unwrap().below_for(id).unwrap();
            [top, third].map(|place| place.name.to_string())
        };
        assert_eq!(names("shop/migrate", "schema-42"), ["shop/migrate/dlock-done-c1", "shop/migrate/dlock-done-c131"]);
        let [top, _] = names(&"x".repeat(200), "schema-42");
        assert_eq!(top, format!("{}~6ee14c8caecd5c45/dlock-done-c1", "x".repeat(151)));
        let tried = Place::top_for(&LockKey::new("shop/migrate").unwrap(), Kind::Attempts, "schema-42").unwrap();
        assert_eq!(tried.name.as_str(), "shop/migrate/dlock-done-tried-c1");
    }

    #[test]
    fn text_of_a_page_never_changes() {
        let fields = r#""erased":[],"runs":[],"done":{"level":1,"overflow":true,"ids":{"v1":[1500,2,11,20]}}}"#;
        let ledger: Ledger = decode(&format!(r#"{{"v":1,"write":"9f",{fields}"#)).unwrap();
        assert!(encode(&ledger).ends_with(fields), "{}", encode(&ledger));
        let page = ledger.page.unwrap();
        let run = page.get("v1").unwrap().into_success("v1");
        assert_eq!((page.level, page.has_overflow), (1, true));
        assert_eq!((run.started, run.number, run.token.0, run.duration), (1500, 1502, 11, Some(20)));
        assert_eq!(page.get("v1").unwrap().into_attempt("v1").used_attempts(), 20);
    }
}
