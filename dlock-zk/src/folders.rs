//! Reads and changes the nodes in a lock's folder.

use crate::config::Settings;
use crate::deletions::has_deleted;
use crate::error::{forbidden_root, from_zk, not_a_folder};
use crate::names::{folder, queue};
use dlock_core::__private::in_groups;
use dlock_core::backend::session::{EntryMetadata, Queue, QueueEntry};
use dlock_core::{Effect, LockInfo, LockKey, Mode, Result};
use futures_util::TryStreamExt;
use futures_util::future::{join, try_join_all};
use std::sync::Once;
use zookeeper_client::{Client, CreateMode, Error as Zk, MultiReadResult, MultiWriteError, Stat};

/// The maximum number of nodes to read in one request.
pub(crate) const READ_AT_ONCE: usize = 200;

/// The number of such requests for labels in flight. A page of long queues must not take longer than a listing may.
const LABEL_READS: usize = 8;

/// How often [`read_with_labels`] lists a folder whose nodes keep vanishing before their labels are read.
const MOST_LISTINGS: usize = 3;

/// Deletes this client's node if other nodes still block it. Returns `false` if the node remains in the queue.
///
/// The check and the deletion happen in one transaction. Otherwise, two concurrent attempts could both fail even though
/// the lock is free (rule Q4).
pub(crate) async fn leave(client: &Client, own: &QueueEntry, queue: &Queue) -> Result<bool, Zk> {
    // An exclusive node can hold the lock only if it is first in the queue. So just check that the current first node
    // still exists.
    let blocking = if own.mode == Mode::Exclusive { &queue.entries[..1] } else { queue.blocking(own) };
    let mut transaction = client.new_multi_writer();
    for entry in blocking {
        transaction.add_check_version(&entry.name, -1)?;
    }
    transaction.add_delete(&own.name, None)?;
    match transaction.commit().await {
        Ok(_) => Ok(true),
        // `index` identifies the operation that failed. If the deletion failed, the node was already gone.
        Err(MultiWriteError::OperationFailed { index, source: Zk::NoNode }) => Ok(index >= blocking.len()),
        Err(error) => Err(error.into()),
    }
}

/// Reads the label and the join time of each queue entry. Only dlock's own nodes contain these values. Removes the
/// entries whose nodes have been deleted since the listing.
pub(crate) async fn read_labels(client: &Client, entries: &mut Vec<QueueEntry>) -> Result<(), Zk> {
    let mut reads = Vec::new();
    for entries in entries.chunks(READ_AT_ONCE) {
        let mut reader = client.new_multi_reader();
        for entry in entries {
            reader.add_get_data(&entry.name)?;
        }
        reads.push(async move { reader.commit().await });
    }
    let nodes: Vec<_> = in_groups(reads.into_iter(), LABEL_READS).try_concat().await?;
    let mut nodes = nodes.into_iter();
    entries.retain_mut(|entry| match nodes.next() {
        Some(MultiReadResult::Data { data, stat }) => {
            entry.revision = Some(stat.czxid);
            entry.metadata = EntryMetadata::read(&data);
            true
        }
        Some(MultiReadResult::Error { err: Zk::NoNode }) => false,
        // Another program's node may be unreadable, but it still has its place in the queue.
        _ => true,
    });
    Ok(())
}

/// Reads the holders and waiters of a lock with their labels. The result includes all changes that were made before
/// this call.
pub(crate) async fn read_with_labels(client: &Client, folder: &str, key: &LockKey) -> Result<LockInfo> {
    let mut listed = Queue::default();
    for _ in 0..MOST_LISTINGS {
        listed = read_latest(client, folder).await?;
        let mut remaining = listed.clone();
        read_labels(client, &mut remaining.entries).await.map_err(from_zk)?;
        // If all listed nodes are gone, a newer one may hold the lock.
        if listed.entries.is_empty() || !remaining.entries.is_empty() {
            return Ok(remaining.info(key));
        }
    }
    // No listing has shown a free lock, so report the last one, although it has no labels.
    let mut info = listed.info(key);
    info.holders.iter_mut().for_each(|holder| holder.has_left = true);
    Ok(info)
}

/// Reads several locks in two round trips. Leaves out each lock that needs a closer look by [`read_with_labels`]: its
/// folder is empty or unreadable, or all its nodes have vanished before their labels were read.
pub(crate) async fn read_page(client: &Client, root: &str, keys: &[LockKey]) -> Result<Vec<LockInfo>, Zk> {
    let mut reader = client.new_multi_reader();
    for key in keys {
        reader.add_get_children(&folder(root, key))?;
    }
    let (synced, listed) = join(client.sync(root), reader.commit()).await;
    synced?;
    let mut entries = Vec::new();
    for (key, node) in keys.iter().zip(listed?) {
        if let MultiReadResult::Children { children } = node {
            let folder = folder(root, key);
            warn_of_blind_recipes(&folder, &children);
            entries.extend(queue(&folder, &children).entries);
        }
    }
    read_labels(client, &mut entries).await?;
    let mut entries = entries.into_iter().peekable();
    let mut locks = Vec::new();
    for key in keys {
        let start = folder(root, key) + "/";
        let entries: Vec<_> = std::iter::from_fn(|| entries.next_if(|entry| entry.name.starts_with(&start))).collect();
        if !entries.is_empty() {
            locks.push(Queue { revision: 0, entries }.info(key));
        }
    }
    Ok(locks)
}

/// Leaves out the locks whose folders are empty. The server removes those only after a while.
pub(crate) async fn in_use(client: &Client, root: &str, keys: &[LockKey]) -> Result<Vec<LockKey>, Zk> {
    let is_unused = |node: &MultiReadResult| match node {
        MultiReadResult::Data { stat, .. } => stat.num_children == 0 && stat.ephemeral_owner == 0,
        // The read of the queue reports any other error.
        node => matches!(node, MultiReadResult::Error { err: Zk::NoNode }),
    };
    let reads = keys.chunks(READ_AT_ONCE).map(|keys| async move {
        let mut reader = client.new_multi_reader();
        for key in keys {
            reader.add_get_data(&folder(root, key))?;
        }
        let nodes = keys.iter().zip(reader.commit().await?);
        Ok::<_, Zk>(nodes.filter(|(_, node)| !is_unused(node)).map(|(key, _)| key.clone()).collect::<Vec<_>>())
    });
    Ok(try_join_all(reads).await?.concat())
}

/// Returns the paths whose nodes don't exist.
pub(crate) async fn missing<'a>(client: &Client, paths: &'a [String]) -> Result<Vec<&'a String>, Zk> {
    let mut reads = Vec::new();
    for paths in paths.chunks(READ_AT_ONCE) {
        let mut reader = client.new_multi_reader();
        for path in paths {
            reader.add_get_children(path)?;
        }
        reads.push(async move { reader.commit().await });
    }
    let nodes = paths.iter().zip(try_join_all(reads).await?.into_iter().flatten());
    let missing = nodes.filter(|(_, node)| matches!(node, MultiReadResult::Error { err: Zk::NoNode }));
    Ok(missing.map(|(path, _)| path).collect())
}

/// Fails if the data of a node shows a newer format. A waiter sees such data only when it sets its watches.
pub(crate) fn check_format<'a>(entries: &[QueueEntry], data: impl Iterator<Item = &'a [u8]>) -> Result<()> {
    let with_data =
        |(entry, data): (&QueueEntry, _)| QueueEntry { metadata: EntryMetadata::read(data), ..entry.clone() };
    Queue { revision: 0, entries: entries.iter().zip(data).map(with_data).collect() }.check_format()
}

/// Reads the queue of a lock. The result includes all changes that were made before this call.
pub(crate) async fn read_latest(client: &Client, folder: &str) -> Result<Queue> {
    // Send both requests at once. The server carries out `sync` first.
    let (synced, listed) = join(client.sync(folder), client.get_children(folder)).await;
    synced.map_err(from_zk)?;
    read_folder(folder, listed)
}

/// Returns the queue in a lock's folder. The queue is empty if the folder does not exist.
pub(crate) fn read_folder(folder: &str, listed: Result<(Vec<String>, Stat), Zk>) -> Result<Queue> {
    match listed {
        Ok((_, stat)) if stat.ephemeral_owner != 0 => Err(not_a_folder()),
        Ok((children, _)) => {
            warn_of_blind_recipes(folder, &children);
            Ok(queue(folder, &children))
        }
        Err(Zk::NoNode) => Ok(Queue::default()),
        Err(error) => Err(from_zk(error)),
    }
}

/// Warns once per process about the nodes of recipes that ignore dlock's.
fn warn_of_blind_recipes(folder: &str, children: &[String]) {
    static WARNED: Once = Once::new();
    let is_blind = |name: &String| ["-latch-", "__READ__", "__WRIT__"].iter().any(|marker| name.contains(marker));
    if !WARNED.is_completed() && children.iter().any(is_blind) {
        WARNED.call_once(|| {
            tracing::warn!(
                folder,
                "the lock's folder has a node of Curator's LeaderLatch or read-write lock, which ignore dlock's \
                 nodes, so both can hold the lock; use another key, and hold both locks for as long as Curator runs"
            );
        });
    }
}

/// Creates the root path, and the nodes above it that are missing.
pub(crate) async fn create_root(client: &Client, settings: &Settings) -> Result<()> {
    match client.mkdir(&settings.root, &settings.options(CreateMode::Persistent)).await {
        Ok(()) => Ok(()),
        Err(Zk::NoAuth) => Err(forbidden_root(&settings.root)),
        Err(error) => Err(from_zk(error).with_effect(Effect::NotApplied)),
    }
}

/// Deletes a node. Returns whether the node existed.
pub(crate) async fn delete(client: &Client, entry: &QueueEntry) -> Result<bool> {
    has_deleted(client.delete(&entry.name, None).await)
}

/// Lists the children of a node, with all changes that were made before this call. A missing node has none.
pub(crate) async fn latest_children(client: &Client, path: &str) -> Result<Vec<String>> {
    let (synced, listed) = join(client.sync(path), client.list_children(path)).await;
    synced.map_err(from_zk)?;
    match listed {
        Err(Zk::NoNode) => Ok(Vec::new()),
        listed => listed.map_err(from_zk),
    }
}
