//! [`Watches`]: tells one session when nodes are deleted, and keeps its watched paths below the driver's limit (rule
//! Q6).
//!
//! After a reconnect, zookeeper-client 0.11 sends all watched paths again. Above 128 KiB, it sends several requests
//! with the same id, takes the second reply for an error, and never connects again. So the nodes that don't fit share
//! one recursive watch on dlock's folder. That is not the rule, because the session then hears of every lock. If the
//! server has no recursive watches, the client polls those nodes.

use crate::folders::missing;
use dlock_core::Clock;
use dlock_core::backend::locked;
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use futures_util::future::select_all;
use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use zookeeper_client::{AddWatchMode, Client, Error as Zk, EventType, OneshotWatcher, PersistentWatcher};

/// The rest of the 128 KiB is for the watches of dropped requests, which the driver removes a moment after their
/// replies.
const PATH_BYTES: usize = 100_000;

/// How often the client checks whether it still needs the recursive watch.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// How often the client looks for deleted nodes if the server has no recursive watches.
const POLL_EVERY: Duration = Duration::from_secs(5);

/// The nodes that rely on a recursive watch. Dropping a sender wakes its receivers. `None` after that watch has ended.
type Awaited = Arc<Mutex<Option<HashMap<String, watch::Sender<()>>>>>;

pub(crate) struct Watches {
    room: Arc<Semaphore>,
    /// The state of the newest recursive watch.
    awaited: Mutex<Awaited>,
    /// Whether a server has refused a recursive watch. The sessions of a client share this flag.
    must_poll: Arc<AtomicBool>,
    runtime: Handle,
}

/// A share of the session's [`PATH_BYTES`], reserved for the paths of some one-time watches. The future of
/// [`Room::first_event`] owns the reservation, and gives it back when it resolves or is dropped.
pub(crate) struct Room(OwnedSemaphorePermit);

impl Room {
    /// Resolves when one of the watches fires, or the session ends.
    pub(crate) fn first_event(self, watches: Vec<OneshotWatcher>) -> BoxFuture<'static, ()> {
        // The driver panics here if its own task has ended.
        let events = watches.into_iter().map(|watch| AssertUnwindSafe(watch.changed()).catch_unwind().boxed());
        select_all(events).map(drop).map(move |()| drop(self.0)).boxed()
    }
}

impl Watches {
    pub(crate) fn new(runtime: Handle, must_poll: Arc<AtomicBool>) -> Self {
        Self { room: Arc::new(Semaphore::new(PATH_BYTES)), awaited: Mutex::default(), must_poll, runtime }
    }

    /// Returns `None` if paths of this length don't fit.
    pub(crate) fn room_for(&self, bytes: usize) -> Option<Room> {
        self.room.clone().try_acquire_many_owned(u32::try_from(bytes).ok()?).ok().map(Room)
    }

    /// The returned future resolves when one of these nodes under `root` is deleted after this call, or the connection
    /// is lost.
    pub(crate) async fn deletion(
        &self,
        client: &Arc<Client>,
        root: &str,
        nodes: &[&str],
    ) -> Result<BoxFuture<'static, ()>, Zk> {
        loop {
            if let Some(deletion) = self.subscribe(nodes) {
                return Ok(deletion);
            }
            // Callers don't wait for each other, because nobody may poll the first one. The server keeps one watch for
            // all.
            let watcher = self.watch_recursively(client, root).await?;
            let mut awaited = locked(&self.awaited);
            if locked(&awaited).is_none() {
                *awaited = Arc::new(Mutex::new(Some(HashMap::new())));
                match watcher {
                    Some(watcher) => self.runtime.spawn(pass_on(watcher, awaited.clone())),
                    None => self.runtime.spawn(poll(Arc::downgrade(client), awaited.clone())),
                };
            }
        }
    }

    /// Returns `None` if the server has no recursive watches.
    async fn watch_recursively(&self, client: &Client, root: &str) -> Result<Option<PersistentWatcher>, Zk> {
        if self.must_poll.load(Ordering::Relaxed) {
            return Ok(None);
        }
        match client.watch(root, AddWatchMode::PersistentRecursive).await {
            // `WatchManagerOptimized` throws an exception, which the server reports as a marshalling error.
            Err(Zk::MarshallingError | Zk::Unimplemented) => {
                if !self.must_poll.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        "the ZooKeeper server has no recursive watches, so this client can't watch all its locks, and \
                         notices up to {POLL_EVERY:?} late that one is broken or free; use the server's default \
                         watchManagerName, or fewer locks per client"
                    );
                }
                Ok(None)
            }
            watcher => watcher.map(Some),
        }
    }

    fn subscribe(&self, nodes: &[&str]) -> Option<BoxFuture<'static, ()>> {
        let awaited = locked(&self.awaited).clone();
        let mut awaited = locked(&awaited);
        let awaited = awaited.as_mut()?;
        let deletions = nodes.iter().map(|node| {
            let mut deleted = awaited.entry((*node).to_owned()).or_default().subscribe();
            async move { deleted.changed().await }.boxed()
        });
        Some(select_all(deletions).map(drop).boxed())
    }
}

/// Reports deletions until nobody awaits one. It also ends with the connection, because the server does not repeat the
/// events of a recursive watch.
async fn pass_on(mut watcher: PersistentWatcher, awaited: Awaited) {
    let clock = Clock::system();
    let mut check_at = clock.now() + CHECK_EVERY;
    loop {
        let event = clock.timeout_at(check_at, AssertUnwindSafe(watcher.changed()).catch_unwind()).await;
        let mut state = locked(&awaited);
        let Some(nodes) = state.as_mut() else { return };
        let has_ended = match event {
            Some(Ok(event)) if event.event_type == EventType::NodeDeleted => {
                nodes.remove(&event.path);
                false
            }
            Some(Ok(event)) => event.event_type == EventType::Session,
            Some(Err(_)) => true,
            None => {
                check_at = clock.now() + CHECK_EVERY;
                nodes.retain(|_, deleted| !deleted.is_closed());
                nodes.is_empty()
            }
        };
        if has_ended {
            // The driver must get the removal before a request for the next watch.
            drop(watcher);
            *state = None;
            return;
        }
    }
}

/// Like [`pass_on`], but reads the nodes in batches. A strong reference to the client would keep the session alive.
async fn poll(client: Weak<Client>, awaited: Awaited) {
    let clock = Clock::system();
    loop {
        clock.sleep(POLL_EVERY).await;
        let client = client.upgrade();
        let (client, paths) = {
            let mut state = locked(&awaited);
            let Some(nodes) = state.as_mut() else { return };
            nodes.retain(|_, deleted| !deleted.is_closed());
            match client {
                Some(client) if !nodes.is_empty() => (client, Vec::from_iter(nodes.keys().cloned())),
                _ => {
                    *state = None;
                    return;
                }
            }
        };
        // After a failure, the next round reads the nodes again.
        if let Some(Ok(deleted)) = clock.timeout_at(clock.now() + POLL_EVERY, missing(&client, &paths)).await
            && let Some(nodes) = locked(&awaited).as_mut()
        {
            for path in deleted {
                nodes.remove(path);
            }
        }
    }
}
