//! [`Switches`]: the note in which a store remembers the moves that it was part of.

use crate::backend::Note;
use crate::types::note::{MOVE_KEYS, decode, encode};
use crate::{FencingToken, LockBackend, LockKey, Locks, LocksBuilder, Result, StoreUrl};
use serde::{Deserialize, Serialize};
use std::time::SystemTime;

/// When a store got the switch, by its tokens and by the wall clock.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Mark {
    pub(super) token: Option<FencingToken>,
    pub(super) since: Option<SystemTime>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StoredSwitch {
    /// The `token_offset` of the old store and of the new one, which identify the move (rule M3).
    pub(super) offsets: [u64; 2],
    /// Whether the locks have moved to this store.
    pub(super) is_new: bool,
    /// The prefix in the move's URLs.
    pub(super) prefix: Option<String>,
    pub(super) mark: Mark,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Switches {
    /// Newest first. A note has room for about forty.
    switches: Vec<StoredSwitch>,
}

fn name() -> Result<LockKey> {
    LockKey::new(format!("{MOVE_KEYS}switches"))
}

impl Switches {
    /// A store without notes has none.
    pub(super) async fn read(backend: &dyn LockBackend) -> Result<(Self, Option<Note>)> {
        let Some(notes) = backend.notes() else { return Ok(Default::default()) };
        let note = notes.read_note(&name()?).await?;
        Ok((note.as_ref().map(|note| decode(&note.text)).transpose()?.unwrap_or_default(), note))
    }

    /// The caller sets the time limit.
    pub(super) async fn add(backend: &dyn LockBackend, switch: StoredSwitch) -> Result<()> {
        let Some(notes) = backend.notes() else { return Ok(()) };
        loop {
            let (mut all, note) = Self::read(backend).await?;
            let covers = |other: &StoredSwitch| other.prefix.is_none() || other.prefix == switch.prefix;
            if all.switches.iter().any(|other| other.offsets == switch.offsets && covers(other)) {
                return Ok(());
            }
            all.switches.insert(0, switch.clone());
            while encode(&all).len() > Note::MAX_BYTES {
                all.switches.pop();
            }
            if notes.swap_note(&name()?, note.as_ref(), &encode(&all)).await? {
                return Ok(());
            }
        }
    }

    pub(super) fn mark(&self, offsets: [u64; 2]) -> Option<Mark> {
        self.switches.iter().find(|switch| switch.offsets == offsets).map(|switch| switch.mark)
    }

    /// Whether the note has this switch with exactly this prefix.
    pub(super) fn has(&self, offsets: [u64; 2], prefix: Option<&str>) -> bool {
        self.switches.iter().any(|switch| switch.offsets == offsets && switch.prefix.as_deref() == prefix)
    }

    /// The offsets with which locks have left the store, from its own `offset`.
    pub(super) fn left_with(&self, offset: u64) -> impl Iterator<Item = u64> {
        self.switches
            .iter()
            .filter(move |switch| !switch.is_new && switch.offsets[0] == offset)
            .map(|switch| switch.offsets[1])
    }

    fn warning(&self, offset: u64, prefix: &str) -> Option<String> {
        let mut own =
            self.switches.iter().filter(|switch| switch.prefix.as_deref().is_none_or(|other| other == prefix));
        let problem = if let Some(left) = own.clone().find(|switch| !switch.is_new && switch.offsets[0] == offset) {
            let new = left.offsets[1];
            format!(
                "locks have moved from this store with token_offset={new}, so clients of the new store don't see this \
                 one's locks"
            )
        } else if self.switches.iter().any(|switch| switch.is_new && switch.offsets[1] == offset) {
            return None;
        } else {
            let new = own.find(|switch| switch.is_new)?.offsets[1];
            format!(
                "locks have moved to this store with token_offset={new}, which this URL lacks, so resources may \
                 refuse its tokens"
            )
        };
        let otherwise = if offset == 0 { ", and otherwise add token_offset=0" } else { "" };
        Some(format!("{problem}; if your program took part, use the URL of the move's last step{otherwise}"))
    }
}

/// For the conformance suite, in which the faults and the counts of a case must meet only its own requests.
pub fn without_move_check(mut builder: LocksBuilder) -> LocksBuilder {
    builder.settings.checks_for_move = false;
    builder
}

impl Locks {
    /// Says why this client's `url` is out of date after a [move](crate::StoreMove), with one read. `None` if it is
    /// not, or if the store does not tell. A URL with `token_offset=0` states that its program took part in no
    /// move. Unlike the refusal of a lock, this also covers a missing `token_offset`, and other prefixes.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub async fn move_warning(&self, url: &StoreUrl) -> Option<String> {
        let offset = url.token_offset().ok()?;
        if url.stores_of_move().is_some() || (offset == 0 && url.param("token_offset").is_some()) {
            return None;
        }
        self.0.connect().await.ok()?;
        let store = &self.0.store;
        let (switches, _) = store.read("read the moves", None, Switches::read(&*store.backend)).await.ok()?;
        switches.warning(offset, &store.settings.prefix)
    }
}
