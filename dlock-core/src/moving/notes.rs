//! Keeps each job's note in both stores of a move (rule M6).

use super::pair::{Pair, Side, both};
use crate::backend::listing::{LIMITED_GROUP, in_groups};
use crate::backend::note_scan::with_texts;
use crate::backend::{Note, NoteScan, NoteStore, SkippedTexts};
use crate::flow::limiter::{Class, Limiter};
use crate::job_formats::archive::{self, Archive};
use crate::job_formats::ledger::{Fitted, Ledger};
use crate::types::note::{MOVE_KEYS, decode};
use crate::types::refusals::Refusals;
use crate::{Effect, Error, ErrorKind, LockKey, Result};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::future::join;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, HashSet};

impl Side {
    fn notes(&self) -> Result<&dyn NoteStore> {
        let message = "this store keeps no job histories, so jobs that are done would run again; use another store";
        self.backend.notes().ok_or_else(|| self.blame(Error::new(ErrorKind::Unsupported, message)))
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        let this = self.clone();
        let notes = self.backend.notes().map(|notes| notes.scan_notes(prefix, skipped));
        stream::iter(notes).flatten().map_err(move |error| this.blame(error)).boxed()
    }
}

/// The text that says all that both stores know. It may be too long for a note.
fn merge(old: Option<&str>, new: Option<&str>) -> Option<String> {
    let Some((old, new)) = old.zip(new).filter(|(old, new)| old != new) else { return old.or(new).map(str::to_owned) };
    Some(match (decode::<Ledger>(old), decode::<Ledger>(new)) {
        (Ok(old), Ok(new)) => old.merge(new).into_whole_text(),
        // The caller must see what it can't read, so that it does not overwrite it (rule E8).
        (Ok(_), Err(_)) => new.to_owned(),
        (Err(_), _) => old.to_owned(),
    })
}

fn text_of(note: Option<&Note>) -> Option<&str> {
    note.map(|note| note.text.as_str())
}

impl Pair {
    async fn read_both(&self, name: &LockKey) -> Result<(Option<Note>, Option<Note>)> {
        let by = self.read_by();
        let old = self.old.read(by, self.old.notes()?.read_note(name));
        let (old, new) = join(old, self.new.read(by, self.new.notes()?.read_note(name))).await;
        both(old, new)
    }

    /// Adds what the old store knows to the note in the new one. Returns whether both then have the same text.
    async fn carry(&self, name: &LockKey) -> Result<bool> {
        loop {
            let (old, new) = self.read_both(name).await?;
            let Some(mut text) = merge(text_of(old.as_ref()), text_of(new.as_ref())) else { return Ok(true) };
            let is_there = text_of(new.as_ref()) == Some(&text);
            if !is_there && new.is_some() {
                // What this client can't read, it can't merge.
                let merged = decode(&text).map_err(|error| self.old.blame(error).during("copy", Some(name)))?;
                text = self.fit(name, merged).await?;
            }
            if is_there || self.new.read(self.read_by(), self.new.notes()?.swap_note(name, new.as_ref(), &text)).await?
            {
                return Ok(text_of(old.as_ref()) == Some(&text));
            }
        }
    }

    /// Returns a text that fits into a note. The ids that find no room in it go to the archive (rule N9).
    async fn fit(&self, name: &LockKey, mut merged: Ledger) -> Result<String> {
        let archive = Archive::of(self, name, &merged);
        for run in merged.leaving() {
            archive.add(run).await?;
        }
        if let Some(page) = &mut merged.page {
            archive.pass_down(name, page).await?;
        }
        let Fitted { text, attempts } = merged.fit();
        for run in &attempts {
            archive.add(run).await?;
        }
        Ok(text)
    }

    /// Carries all notes over, because a switch applies to every prefix. A user with fewer rights carries those under
    /// `prefix`.
    pub(super) async fn carry_notes(&self, prefix: Option<&str>, in_flight: Option<usize>) -> Result<()> {
        let limiter = &Limiter::new(self.clock.clone(), self.op_timeout, in_flight);
        match (self.carry_under("", limiter).await, prefix) {
            (Err(error), Some(prefix)) if error.kind() == ErrorKind::Unauthorized => {
                tracing::warn!(prefix, error = %error.chain(), "only the jobs under the prefix are copied");
                self.carry_under(&format!("{prefix}/"), limiter).await
            }
            (carried, _) => carried,
        }
    }

    async fn carry_under(&self, prefix: &str, limiter: &Limiter) -> Result<()> {
        let mut notes = self.old.scan_notes(prefix, SkippedTexts::All);
        let mut names = Vec::new();
        while let Some((name, _)) = self.old.read(self.read_by(), notes.try_next()).await? {
            names.push(name);
        }
        names.retain(|name| !name.as_str().starts_with(MOVE_KEYS));
        let carries = names.into_iter().map(|name| async move { (self.carry_in_slot(&name, limiter).await, name) });
        let mut carries = in_groups(carries, LIMITED_GROUP).boxed();
        while let Some((carried, name)) = carries.next().await {
            // The group itself may be the cause: it can overload a small store, and a job's note and its archive can
            // conflict. This attempt is alone, so its error counts.
            if carried.is_err() {
                self.carry(&name).await?;
            }
        }
        Ok(())
    }

    async fn carry_in_slot(&self, name: &LockKey, limiter: &Limiter) -> Result<bool> {
        let slot = limiter.admit(Class::Notes, name.as_str()).await?;
        self.carry(name).await.inspect(|_| slot.answered())
    }
}

#[async_trait]
impl archive::Notes for Pair {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        NoteStore::read_note(self, name).await
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        self.clock.reply_by(self.read_by(), Effect::Unknown, NoteStore::swap_note(self, name, expected, text)).await
    }
}

/// The version of a merged note is this, as JSON: the text and the version in each store.
type Halves = [Option<(String, String)>; 2];

#[async_trait]
impl NoteStore for Pair {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        if *name == Refusals::name()? {
            // A client of both stores excludes the clients of either.
            return Ok(None);
        }
        let (old, new) = self.read_both(name).await?;
        let text = merge(text_of(old.as_ref()), text_of(new.as_ref()));
        let halves: Halves = [old, new].map(|note| note.map(|note| (note.text, note.version)));
        Ok(text.map(|text| Note::new(text, serde_json::to_string(&halves).unwrap_or_default())))
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let Ok(halves) = expected.map_or(Ok(Halves::default()), |note| serde_json::from_str(&note.version)) else {
            return Ok(false);
        };
        let [old, new] = halves.map(|half| half.map(|(text, version)| Note::new(text, version)));
        if !self.old.call(self.old.notes()?.swap_note(name, old.as_ref(), text)).await? {
            return Ok(false);
        }
        let second = async {
            if self.new.call(self.new.notes()?.swap_note(name, new.as_ref(), text)).await? || self.carry(name).await? {
                return Ok(true);
            }
            // The caller has decided without that change, and must look again.
            Err(Error::new(ErrorKind::Unavailable, "another client has changed the job's history in the new store"))
        };
        second.await.map_err(|error| error.with_effect(Effect::Unknown))
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        with_texts(self.scan_notes(prefix, SkippedTexts::None))
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        let [old, new] = [(OLD, &self.old), (NEW, &self.new)].map(|(index, side)| {
            side.scan_notes(prefix, skipped).map(Some).chain(stream::iter([None])).map(move |item| (index, item))
        });
        let mut scans = Scans::default();
        let merged = stream::select(old, new).flat_map(move |(side, item)| {
            stream::iter(match item {
                Some(Ok((name, Some(text)))) if !skipped.includes(&name) => Vec::from_iter(scans.add(side, name, text)),
                Some(Ok((name, _))) => Vec::from_iter(scans.unread.insert(name.clone()).then_some(Ok((name, None)))),
                Some(Err(error)) => vec![Err(error)],
                None => scans.end(side),
            })
        });
        merged.boxed()
    }
}

const OLD: usize = 0;
const NEW: usize = 1;

type Scanned = Result<(LockKey, Option<String>)>;

/// Merges the listings of both stores. Each note is passed on as early as possible, because the caller's time limit
/// counts from one note to the next.
#[derive(Default)]
struct Scans {
    /// For each store, the notes that the other one may still list.
    waiting: [BTreeMap<LockKey, String>; 2],
    has_ended: [bool; 2],
    unread: HashSet<LockKey>,
}

impl Scans {
    fn add(&mut self, side: usize, name: LockKey, text: String) -> Option<Scanned> {
        let other = self.waiting[1 - side].remove(&name);
        if other.is_none() && !self.has_ended[1 - side] {
            self.waiting[side].insert(name, text);
            return None;
        }
        let merged =
            if side == OLD { merge(Some(&text), other.as_deref()) } else { merge(other.as_deref(), Some(&text)) };
        Some(Ok((name, merged)))
    }

    /// Returns the notes that only the other store has.
    fn end(&mut self, side: usize) -> Vec<Scanned> {
        self.has_ended[side] = true;
        std::mem::take(&mut self.waiting[1 - side]).into_iter().map(|(name, text)| Ok((name, Some(text)))).collect()
    }
}
