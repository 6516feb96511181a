//! [`Queue`]: the queue of a lock. The clients get the lock in the order of their queue entries.

use crate::{Error, ErrorKind, FencingToken, HolderId, HolderInfo, LockInfo, LockKey, Mode, Request, Result, Standing};
use serde::{Deserialize, Serialize};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

// Rule Q2.
/// The entries of a lock in the order in which the store created them. Only this order decides who holds the lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Queue {
    /// The store revision at which the queue was read. Zero if [`watch`](super::SessionStore::watch) does not need a
    /// revision.
    pub revision: i64,
    /// The entries, oldest first.
    pub entries: Vec<QueueEntry>,
}

/// One entry in a lock's queue, created by dlock or by another program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueEntry {
    /// The name of the entry in the store.
    pub name: String,
    /// The id of the acquisition. For entries created by other programs, the entry's name serves as the id.
    pub id: HolderId,
    /// The mode of the acquisition. If the mode can't be read, the entry is treated as exclusive.
    pub mode: Mode,
    /// The revision that created the entry. The fencing tokens are derived from this revision, so it must keep
    /// increasing even if the lock's folder is deleted. `None` if the revision was not read.
    pub revision: Option<i64>,
    /// The label and start time in the entry. `None` if the client did not read the entry's value, or if another
    /// program created the entry.
    pub metadata: Option<EntryMetadata>,
}

/// An acquisition's label and start time. dlock stores them in the queue entry so that users can see them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryMetadata {
    label: String,
    since: Since,
    /// The format of the entry. Formats up to [`FORMAT`] have no such field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    v: Option<u64>,
    /// `None` until the entry changes its session. Clients that don't know this field show the first token of the
    /// entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) moved: Option<Moved>,
}

/// The last change of an entry's session (rule P2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Moved {
    /// The id of the request that moved the entry.
    pub(super) by: HolderId,
    /// The entry's present token, which is one of the tokens of its revision.
    pub(super) token: FencingToken,
    /// Whether no client keeps the entry's session alive.
    pub(super) parked: bool,
    /// When a finished job ends, in milliseconds since the Unix epoch. Its session may last much longer (rule P3).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) until: Option<u64>,
}

/// When the client added an entry, by the client's clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
enum Since {
    /// An RFC 3339 timestamp.
    Text(String),
    /// Format 1 counts from 1970: microseconds in etcd, and milliseconds in ZooKeeper.
    Number(u64),
}

/// The newest format of entries that this client knows.
const FORMAT: u64 = 2;

/// A larger time counts microseconds. In milliseconds, it would be after the year 5000.
const LATEST_MILLIS: u64 = 100_000_000_000_000;

impl EntryMetadata {
    /// Encodes the label and start time of a request's queue entry as JSON.
    pub fn write(request: &Request) -> Vec<u8> {
        Self::new(request.label(), None).encode()
    }

    pub(super) fn new(label: &str, moved: Option<Moved>) -> Self {
        let since = Since::Text(humantime::format_rfc3339_millis(SystemTime::now()).to_string());
        Self { label: label.to_owned(), since, v: None, moved }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        // Serializing strings and numbers never fails.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Reads the value of an entry. `None` if another program wrote the value.
    pub fn read(value: &[u8]) -> Option<Self> {
        serde_json::from_slice(value).ok()
    }

    fn since(&self) -> Option<SystemTime> {
        match self.since {
            Since::Text(ref text) => humantime::parse_rfc3339(text).ok(),
            Since::Number(millis @ ..LATEST_MILLIS) => UNIX_EPOCH.checked_add(Duration::from_millis(millis)),
            Since::Number(micros) => UNIX_EPOCH.checked_add(Duration::from_micros(micros)),
        }
    }
}

impl QueueEntry {
    pub(super) fn token(&self) -> FencingToken {
        self.moved().map_or_else(|| self.first_token(), |moved| moved.token)
    }

    /// The first of the tokens that belong to the entry's revision.
    pub(super) fn first_token(&self) -> FencingToken {
        FencingToken::from_revision(self.revision.unwrap_or_default().cast_unsigned())
    }

    pub(super) fn moved(&self) -> Option<&Moved> {
        self.metadata.as_ref()?.moved.as_ref()
    }

    fn newer_format(&self) -> Option<u64> {
        self.metadata.as_ref()?.v.filter(|format| *format > FORMAT)
    }

    fn holder_info(&self) -> HolderInfo {
        let mut info = HolderInfo::new(self.id.clone());
        if let Some(metadata) = &self.metadata {
            info.label = Some(metadata.label.clone());
            info.since = metadata.since();
            info.mode = Some(self.mode);
            info.job_ends = self.moved().and_then(|moved| UNIX_EPOCH.checked_add(Duration::from_millis(moved.until?)));
            info.token = match metadata.since {
                _ if self.newer_format().is_some() => None,
                // In format 1, the token is the revision itself.
                Since::Number(_) => self.revision.map(|revision| FencingToken(revision.cast_unsigned())),
                Since::Text(_) => Some(self.token()),
            };
        }
        info
    }
}

impl Queue {
    /// The index of an entry, if it is in the queue.
    pub fn position(&self, entry: &QueueEntry) -> Option<usize> {
        let is_same = |other: &QueueEntry| {
            // A new entry can reuse the name of a deleted entry, but never its revision.
            other.name == entry.name && (other.revision.is_none() || other.revision == entry.revision)
        };
        self.entries.iter().position(is_same)
    }

    /// Whether the queue still has a holder's entry. A restored store may have the entry from before the holder has
    /// adopted it, so that another client can adopt it too (rule V5).
    pub(super) fn still_has(&self, own: &QueueEntry) -> bool {
        let Some(index) = self.position(own) else { return false };
        let stored = &self.entries[index];
        match (own.moved(), stored.moved()) {
            // The holder parks its entry with its own token, and each later adoption raises that token.
            (Some(adoption), Some(last)) if last.token == adoption.token => last.parked || last.by == adoption.by,
            (Some(adoption), Some(last)) => last.token > adoption.token,
            (Some(_), None) => stored.metadata.is_none(),
            (None, _) => true,
        }
    }

    /// Whether an entry holds the lock. `None` if the entry is gone.
    pub fn standing_of(&self, entry: &QueueEntry) -> Option<Standing> {
        self.position(entry).map(|index| Standing::with_smallest_limit(&self.modes(), index))
    }

    /// Whether an entry that is added now would hold the lock.
    pub fn standing_of_next(&self, mode: Mode) -> Standing {
        let mut modes = self.modes();
        modes.push(mode);
        Standing::with_smallest_limit(&modes, self.entries.len())
    }

    /// Returns the entries that block `entry`. At least one of them must be deleted before `entry` can get the lock.
    pub fn blocking(&self, entry: &QueueEntry) -> &[QueueEntry] {
        let Some(index) = self.position(entry) else { return &[] };
        let Standing::Waits { behind } = Standing::with_smallest_limit(&self.modes(), index) else { return &[] };
        let first = match entry.mode {
            // With three permits, this entry waits until one of the three entries ahead of it is gone, or the one that
            // allows only three.
            Mode::Permit { .. } => {
                let limits = self.entries[..=index].iter().map(|entry| entry.mode.permits()).enumerate();
                let strictest = limits.rev().min_by_key(|(_, limit)| *limit);
                strictest.map_or(behind, |(at, limit)| at.min(index.saturating_sub(limit)))
            }
            _ => behind,
        };
        &self.entries[first..=behind]
    }

    /// The holders and waiters of the lock.
    pub fn info(&self, key: &LockKey) -> LockInfo {
        let modes = self.modes();
        // All entries behind a waiting entry are waiting, too.
        let holding = (0..modes.len())
            .take_while(|&index| Standing::with_smallest_limit(&modes, index) == Standing::Holds)
            .count();
        let (holders, waiters) = self.entries.split_at(holding);
        let mut info = LockInfo::free(key.clone());
        info.holders = holders.iter().map(QueueEntry::holder_info).collect();
        info.last_token = info.holders.iter().filter_map(|holder| holder.token).max();
        info.waiters = Some(waiters.iter().map(|entry| entry.holder_info().into_waiter()).collect());
        info
    }

    // Rule E8.
    /// Checks the format of the entries whose values were read. Call it before you return
    /// [`TryEnqueue::Held`](super::TryEnqueue::Held).
    ///
    /// # Errors
    /// [`Unsupported`](ErrorKind::Unsupported) if a newer version of dlock has an entry in the queue.
    pub fn check_format(&self) -> Result<()> {
        let Some(format) = self.entries.iter().find_map(QueueEntry::newer_format) else { return Ok(()) };
        let message = format!(
            "a newer version of dlock uses this lock, in format {format}; update this client, which reads up to \
             format {FORMAT}"
        );
        Err(Error::new(ErrorKind::Unsupported, message))
    }

    fn modes(&self) -> Vec<Mode> {
        let mode = |entry: &QueueEntry| if entry.newer_format().is_some() { Mode::Exclusive } else { entry.mode };
        self.entries.iter().map(mode).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Mode::{Exclusive, Shared};

    /// Builds a queue with entries named 1, 2, 3 and so on.
    fn queue(modes: &[Mode]) -> Queue {
        let entry = |(revision, mode): (i64, &Mode)| QueueEntry {
            name: revision.to_string(),
            id: HolderId::random(),
            mode: *mode,
            revision: Some(revision),
            metadata: EntryMetadata::read(br#"{"label":"me","since":"2026-01-01T00:00:00Z"}"#),
        };
        Queue { revision: 9, entries: (1..).zip(modes).map(entry).collect() }
    }

    #[test]
    fn waiter_is_blocked_by_the_nearest_entries_that_exclude_it() {
        let [two, three] = [2, 3].map(|limit: u32| Mode::Permit { limit: limit.try_into().unwrap() });
        for (modes, blocking) in [
            ([Exclusive; 4], vec!["3"]),
            ([Shared, Exclusive, Shared, Shared], vec!["2"]),
            ([Shared, Exclusive, Shared, Exclusive], vec!["3"]),
            ([two; 4], vec!["2", "3"]),
            ([three; 4], vec!["1", "2", "3"]),
            ([three, three, three, two], vec!["2", "3"]),
            ([three, three, two, three], vec!["2", "3"]),
            ([two, three, three, three], vec!["1", "2", "3"]),
        ] {
            let queue = queue(&modes);
            let names: Vec<_> = queue.blocking(&queue.entries[3]).iter().map(|entry| entry.name.as_str()).collect();
            assert_eq!(names, blocking, "{modes:?}");
            assert!(queue.blocking(&queue.entries[0]).is_empty());
        }
    }

    #[test]
    fn smallest_limit_up_to_an_entry_counts() {
        let [one, two, three] = [1, 2, 3].map(|limit: u32| Mode::Permit { limit: limit.try_into().unwrap() });
        for (modes, holders) in [([two, three, three], 2), ([three, three, two], 2), ([three, one, three], 1)] {
            assert_eq!(queue(&modes).info(&LockKey::new("a").unwrap()).holders.len(), holders, "{modes:?}");
        }
        assert_eq!(queue(&[two]).standing_of_next(three), Standing::Holds);
        assert_eq!(queue(&[two]).standing_of_next(Shared), Standing::Disagrees(two));
    }

    #[test]
    fn info_shows_no_details_of_foreign_clients() {
        let mut queue = queue(&[Shared, Exclusive, Shared]);
        queue.entries[1].metadata = EntryMetadata::read(b"10.0.0.7");
        let info = queue.info(&LockKey::new("a").unwrap());
        let holder = &info.holders[0];
        let waiters = info.waiters.unwrap();
        assert_eq!((info.holders.len(), holder.label.as_deref(), holder.token), (1, Some("me"), info.last_token));
        assert!(holder.since.is_some());
        assert_eq!((waiters[0].label.as_ref(), waiters[0].mode), (None, None));
        assert_eq!((waiters[1].label.as_deref(), waiters[1].mode), (Some("me"), Some(Shared)));
    }

    #[test]
    fn entries_of_format_1_are_shown_with_their_own_token() {
        for since in ["1770000000000000", "1770000000000"] {
            let mut queue = queue(&[Exclusive]);
            let value = format!(r#"{{"label":"old","mode":"exclusive","since":{since}}}"#);
            queue.entries[0].metadata = EntryMetadata::read(value.as_bytes());
            let holder = queue.info(&LockKey::new("a").unwrap()).holders.remove(0);
            assert_eq!((holder.label.as_deref(), holder.token), (Some("old"), Some(FencingToken(1))));
            assert_eq!(holder.since, Some(UNIX_EPOCH + Duration::from_secs(1_770_000_000)));
        }
    }

    #[test]
    fn finished_job_has_its_end_unless_an_older_client_has_parked_it() {
        for (until, ends) in [("", None), (r#","until":7000"#, Some(UNIX_EPOCH + Duration::from_secs(7)))] {
            let mut queue = queue(&[Exclusive]);
            let value =
                format!(r#"{{"label":"[finished] a","since":"","moved":{{"by":"1","token":9,"parked":true{until}}}}}"#);
            queue.entries[0].metadata = EntryMetadata::read(value.as_bytes());
            assert_eq!(queue.entries[0].metadata.as_ref().unwrap().encode(), value.as_bytes());
            assert_eq!(queue.info(&LockKey::new("a").unwrap()).holders[0].job_ends, ends);
        }
    }

    #[test]
    fn entry_of_a_newer_format_excludes_all_others_and_is_named() {
        let mut queue = queue(&[Shared]);
        queue.check_format().unwrap();
        queue.entries[0].metadata = EntryMetadata::read(br#"{"label":"new","since":"","v":3,"more":1}"#);
        assert_eq!(queue.standing_of_next(Shared), Standing::Waits { behind: 0 });
        let error = queue.check_format().unwrap_err();
        assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("format 3"), "{error}");
    }

    #[test]
    fn recreated_entry_with_the_same_name_is_a_different_entry() {
        let queue = queue(&[Exclusive, Exclusive]);
        let older = QueueEntry { revision: Some(0), ..queue.entries[1].clone() };
        assert_eq!((queue.position(&queue.entries[1]), queue.standing_of(&older)), (Some(1), None));
        assert_eq!(queue.standing_of_next(Exclusive), Standing::Waits { behind: 1 });
    }
}
