//! [`NoteScan`]: a listing of notes that reads only the texts that its caller needs.

use super::listing::in_groups;
use crate::types::note::ARCHIVE_PAGES;
use crate::{LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use std::future::ready;

/// The result of [`NoteStore::scan_notes`](super::NoteStore::scan_notes): each name, with its text unless that was
/// skipped.
pub type NoteScan = BoxStream<'static, Result<(LockKey, Option<String>)>>;

/// The notes whose texts the caller of a listing does not need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SkippedTexts {
    /// The caller needs every text.
    None,
    /// The notes with the older ids of jobs. One job can have hundreds of them.
    Archives,
    /// The caller needs only the names.
    All,
}

impl SkippedTexts {
    /// The text that exactly the skipped names contain, for a store that filters on its server.
    pub fn part_of_name(self) -> &'static str {
        match self {
            // No name has a control character.
            Self::None => "\n",
            Self::Archives => ARCHIVE_PAGES,
            Self::All => "",
        }
    }

    /// Whether the text of this note is skipped.
    pub fn includes(self, name: &LockKey) -> bool {
        name.as_str().contains(self.part_of_name())
    }
}

/// Turns a scan that skips nothing into the result of [`NoteStore::list_notes`](super::NoteStore::list_notes).
pub fn with_texts(scan: NoteScan) -> BoxStream<'static, Result<(LockKey, String)>> {
    scan.try_filter_map(|(name, text)| ready(Ok(text.map(|text| (name, text))))).boxed()
}

/// Lists the `unread` names, and then the notes of each part, of which it reads `at_once` at a time.
pub fn scan_in_parts<F>(
    unread: Vec<LockKey>,
    parts: impl Iterator<Item = F> + Send + 'static,
    at_once: usize,
) -> NoteScan
where
    F: Future<Output = Result<Vec<Result<(LockKey, String)>>>> + Send + 'static,
{
    let read = in_groups(parts, at_once).map_ok(stream::iter).try_flatten().map_ok(|(name, text)| (name, Some(text)));
    stream::iter(unread).map(|name| Ok((name, None))).chain(read).boxed()
}

/// Like [`scan_in_parts`], for a store that needs one request for each text. `read` may find that a note is gone.
pub fn scan_one_by_one<F>(
    names: impl IntoIterator<Item = LockKey>,
    skipped: SkippedTexts,
    at_once: usize,
    read: impl Fn(LockKey) -> F + Send + 'static,
) -> NoteScan
where
    F: Future<Output = Result<Option<String>>> + Send + 'static,
{
    let (unread, needed): (_, Vec<_>) = names.into_iter().partition(|name| skipped.includes(name));
    let part =
        move |name: LockKey| read(name.clone()).map(|text| Ok(Vec::from_iter(text?.map(|text| Ok((name, text))))));
    scan_in_parts(unread, needed.into_iter().map(part), at_once)
}
