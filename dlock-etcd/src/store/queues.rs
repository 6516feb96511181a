//! Reads the queues of locks, and the leases of their entries.

use super::{EtcdStore, seconds};
use crate::error::{from_etcd, is_lease_gone, is_out_of_range};
use crate::requests::revision;
use dlock_core::__private::in_groups;
use dlock_core::backend::session::{EntryMetadata, EntryNames, Queue, QueueEntry};
use dlock_core::{Clock, HolderId, LockInfo, LockKey, Mode, Moment, Result};
use etcd_client::{
    Client, GetOptions, KeyValue, LeaseTimeToLiveOptions, LeaseTimeToLiveResponse, Txn, TxnOp, TxnOpResponse,
};
use futures_util::StreamExt;
use std::collections::{HashMap, HashSet};

/// A queue, and the leases of its entries in queue order.
pub(super) struct QueueWithLeases {
    pub(super) queue: Queue,
    pub(super) leases: Vec<i64>,
}

/// For each lock, the remaining lease time is fetched for at most this many holders. No more such requests are in
/// flight at once.
const MOST_SESSIONS: usize = 32;

impl EtcdStore {
    pub(super) async fn read(&self, key: &LockKey) -> Result<QueueWithLeases> {
        let (revision, kvs) = self.requests.get(self.names.folder(key), GetOptions::new().with_prefix()).await?;
        Ok(self.to_queue(revision, kvs))
    }

    /// Whether the store has this entry, with the same revision and value. Unlike [`read`](Self::read), this does not
    /// scan the deleted entries in the lock's folder.
    pub(super) async fn is_unchanged(&self, entry: &QueueEntry) -> Result<bool> {
        let (revision, kvs) = self.requests.get(entry.name.clone(), GetOptions::new()).await?;
        Ok(self.to_queue(revision, kvs).queue.entries.first() == Some(entry))
    }

    /// Creates the queue of a lock from the keys in its folder. Ignores subfolders. A subfolder holds a different lock,
    /// created by a client with a longer URL prefix.
    pub(super) fn to_queue(&self, revision: i64, mut kvs: Vec<KeyValue>) -> QueueWithLeases {
        let is_nested = |name: &str| self.names.read(name).is_some_and(|(_, name)| name.contains('/'));
        kvs.retain(|kv| !is_nested(&String::from_utf8_lossy(kv.key())));
        kvs.sort_by_key(KeyValue::create_revision);
        let entries = kvs.iter().map(|kv| QueueEntry {
            revision: Some(kv.create_revision()),
            metadata: EntryMetadata::read(kv.value()),
            ..self.entry(kv.key())
        });
        QueueWithLeases {
            queue: Queue { revision, entries: entries.collect() },
            leases: kvs.iter().map(KeyValue::lease).collect(),
        }
    }

    /// Parses a queue entry from a key name. The entries of non-dlock clients are treated as exclusive.
    pub(super) fn entry(&self, key: &[u8]) -> QueueEntry {
        let name = String::from_utf8_lossy(key).into_owned();
        let in_folder = self.names.read(&name).map_or(name.as_str(), |(_, name)| name);
        let (id, mode) =
            EntryNames::read_entry(in_folder).unwrap_or_else(|| (HolderId::from_store(in_folder), Mode::Exclusive));
        QueueEntry { name, id, mode, revision: None, metadata: None }
    }

    /// Returns the holders and waiters of a lock. A holder's remaining time is omitted if the server does not report it
    /// by `answer_by`.
    pub(super) async fn describe(&self, key: &LockKey, found: &QueueWithLeases, answer_by: Moment) -> LockInfo {
        let mut info = found.queue.info(key);
        self.add_remaining(&mut [(&mut info, &found.leases)], answer_by).await;
        info
    }

    /// Reads several locks in one transaction.
    pub(super) async fn describe_page(&self, keys: &[LockKey]) -> Result<Vec<LockInfo>> {
        let read = |key| TxnOp::get(self.names.folder(key), Some(GetOptions::new().with_prefix()));
        let reads: Vec<_> = keys.iter().map(read).collect();
        let response = self.requests.txn(Txn::new().and_then(reads)).await.map_err(from_etcd)?;
        let revision = revision(response.header());
        let mut locks = Vec::new();
        for (key, response) in keys.iter().zip(response.op_responses()) {
            if let TxnOpResponse::Get(mut folder) = response {
                let found = self.to_queue(revision, folder.take_kvs());
                locks.push((found.queue.info(key), found.leases));
            }
        }
        let mut borrowed: Vec<_> = locks.iter_mut().map(|(info, leases)| (info, leases.as_slice())).collect();
        self.add_remaining(&mut borrowed, Clock::system().now() + self.requests.op_timeout / 4).await;
        Ok(locks.into_iter().map(|(info, _)| info).collect())
    }

    /// Asks once for the remaining time of each holder's session. Each lock comes with the leases of its entries.
    async fn add_remaining(&self, locks: &mut [(&mut LockInfo, &[i64])], answer_by: Moment) {
        let mut sessions = HashSet::new();
        for (info, leases) in locks.iter() {
            sessions.extend(leases.iter().copied().take(info.holders.len().min(MOST_SESSIONS)));
        }
        let ask = |lease| async move {
            let answer = Clock::system().timeout_at(answer_by, self.time_to_live(lease, false)).await;
            (lease, answer.and_then(Result::ok).flatten().and_then(|answer| seconds(answer.ttl())))
        };
        let asked: Vec<_> = sessions.into_iter().map(ask).collect();
        let remaining: HashMap<_, _> = in_groups(asked.into_iter(), MOST_SESSIONS).collect().await;
        for (info, leases) in locks {
            for (holder, lease) in info.holders.iter_mut().zip(*leases) {
                holder.remaining = remaining.get(lease).copied().flatten();
            }
        }
    }

    /// Returns the remaining time of a lease and, if requested, its keys. Returns `None` if the lease is gone.
    pub(super) async fn time_to_live(&self, lease: i64, keys: bool) -> Result<Option<LeaseTimeToLiveResponse>> {
        let options = LeaseTimeToLiveOptions::new();
        let options = &if keys { options.with_keys() } else { options };
        let ask = |mut client: Client| async move { client.lease_time_to_live(lease, Some(options.clone())).await };
        match self.requests.answer(ask).await {
            Ok(answer) => Ok(Some(answer)),
            Err(error) if is_lease_gone(&error) => Ok(None),
            Err(error) if is_out_of_range(&error) => {
                tracing::warn!(
                    "a session has more entries than fit into one response, so unneeded ones are not deleted"
                );
                Ok(None)
            }
            Err(error) => Err(from_etcd(error)),
        }
    }
}
