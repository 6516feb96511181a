//! [`Archive`]: the successful ids for which a job's own note has no room (rule N9).
//!
//! A hash of the id selects one of 256 pages, `KEY/dlock-done-XX`, so one read finds an id among ten thousand. A full
//! page keeps its ids, and passes new ones to the four pages below it, whose names have one more digit. No id ever
//! moves, so a crash between two writes loses nothing.
//!
//! Each page is stored as a [`Ledger`] without runs, so that a listing can read every note as a ledger.

mod page;

pub(crate) use page::Page;

use super::ledger::{Ledger, Run};
use super::note::{Note, encode, name_beside, stable_hash};
use crate::{Error, ErrorKind, LockKey, Result};
use async_trait::async_trait;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, try_join_all};
use page::Success;

const PAGES: &str = "/dlock-done-";
/// A name leaves this much room for the digits of a page.
const MAX_DIGITS: usize = 20;
const PAGES_BELOW: u64 = 4;
/// [`Archive::clear`] works on this many pages at once.
const CLEARED_AT_ONCE: usize = 16;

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

/// The name of a page, and how many pages lie above it.
#[derive(Clone)]
struct Place {
    name: LockKey,
    level: u32,
}

impl Place {
    fn top(job: &LockKey, index: u8) -> Result<Self> {
        let start = name_beside(job, PAGES, MAX_DIGITS);
        Ok(Self { name: LockKey::new(format!("{start}{index:02x}"))?, level: 0 })
    }

    fn below(&self, digit: u64) -> Result<Self> {
        Ok(Self { name: LockKey::new(format!("{}{digit}", self.name))?, level: self.level.saturating_add(1) })
    }

    fn top_for(job: &LockKey, id: &str) -> Result<Self> {
        Self::top(job, spread(id).to_be_bytes()[0])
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

    /// The success for this id.
    pub(crate) async fn find(&self, id: &str) -> Result<Option<Run>> {
        let mut place = Place::top_for(self.job, id)?;
        loop {
            let ledger = Ledger::of(self.notes.read_note(&place.name).await?.as_ref())?;
            let Some(mut page) = ledger.page else { return Ok(None) };
            page.forget_until(self.forgotten_until);
            match page.get(id) {
                Some(success) => return Ok(Some(success.into_run(id))),
                None if page.has_overflow => place = place.below_for(id)?,
                None => return Ok(None),
            }
        }
    }

    /// Writes even if the archive has the run: only a confirmed write is in all replicas, and in both stores of a move.
    pub(crate) async fn add(&self, run: &Run) -> Result<()> {
        let Some(id) = run.id() else { return Ok(()) };
        self.insert(Place::top_for(self.job, id)?, id.to_owned(), Success::of(run)).await
    }

    fn insert(&self, place: Place, id: String, success: Success) -> BoxFuture<'_, Result<()>> {
        let insert = async move {
            let note = self.notes.read_note(&place.name).await?;
            let mut ledger = Ledger::of(note.as_ref())?;
            let page = ledger.page.get_or_insert_with(|| Page::at_level(place.level));
            page.forget_until(self.forgotten_until);
            page.insert(id, success);
            self.pass_down(&place.name, page).await?;
            self.write(&place, note, &ledger).await
        };
        insert.boxed()
    }

    /// Makes the page with this name fit into a note, by writing its newest ids to the pages below.
    pub(crate) async fn pass_down(&self, name: &LockKey, page: &mut Page) -> Result<()> {
        let place = Place { name: name.clone(), level: page.level };
        for (id, success) in page.take_overflow() {
            self.insert(place.below_for(&id)?, id, success).await?;
        }
        Ok(())
    }

    /// Frees the space of the forgotten runs. It needs no listing, which is slow in a large store.
    pub(crate) async fn clear(&self) -> Result<()> {
        let mut places = (0..=u8::MAX).map(|index| Place::top(self.job, index)).collect::<Result<Vec<_>>>()?;
        while !places.is_empty() {
            let group = places.split_off(places.len().saturating_sub(CLEARED_AT_ONCE));
            let below = try_join_all(group.into_iter().map(|place| self.clear_page(place))).await?;
            places.extend(below.into_iter().flatten());
        }
        Ok(())
    }

    /// Returns the pages below this one that may have ids.
    async fn clear_page(&self, place: Place) -> Result<Vec<Place>> {
        let note = self.notes.read_note(&place.name).await?;
        let mut ledger = Ledger::of(note.as_ref())?;
        let Some(mut page) = ledger.page.take() else { return Ok(Vec::new()) };
        let below = if page.has_overflow { PAGES_BELOW } else { 0 };
        if page.forget_until(self.forgotten_until) {
            if !page.is_unused() {
                self.pass_down(&place.name, &mut page).await?;
                ledger.page = Some(page);
            }
            self.write(&place, note, &ledger).await?;
        }
        (0..below).map(|digit| place.below(digit)).collect()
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
            let top = Place::top_for(&LockKey::new(job).unwrap(), id).unwrap();
            let third = top.below_for(id).unwrap().below_for(id).unwrap();
            [top, third].map(|place| place.name.to_string())
        };
        assert_eq!(names("shop/migrate", "schema-42"), ["shop/migrate/dlock-done-c1", "shop/migrate/dlock-done-c131"]);
        let [top, _] = names(&"x".repeat(200), "schema-42");
        assert_eq!(top, format!("{}~6ee14c8caecd5c45/dlock-done-c1", "x".repeat(151)));
    }

    #[test]
    fn text_of_a_page_never_changes() {
        let fields = r#""erased":[],"runs":[],"done":{"level":1,"overflow":true,"ids":{"v1":[1500,2,11,20]}}}"#;
        let ledger: Ledger = decode(&format!(r#"{{"v":1,"write":"9f",{fields}"#)).unwrap();
        assert!(encode(&ledger).ends_with(fields), "{}", encode(&ledger));
        let page = ledger.page.unwrap();
        let run = page.get("v1").unwrap().into_run("v1");
        assert_eq!((page.level, page.has_overflow), (1, true));
        assert_eq!((run.started, run.number, run.token.0, run.duration), (1500, 1502, 11, Some(20)));
    }
}
