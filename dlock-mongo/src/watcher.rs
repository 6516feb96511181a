//! [`Watcher`]: wakes this client's waiters through a change stream.
//!
//! A write that grants a lock to waiters lists them in the field `granted`, as `ORIGIN:HOLDER`, separated by spaces.
//! The server sends each client only the writes that name its origin.

use crate::collection::{Collection, new_id};
use crate::error::{Failure, no_answer, strange_reply};
use dlock_core::backend::locked;
use dlock_core::backend::record::{Change, WaiterNotifier};
use dlock_core::{ErrorKind, HolderId, Moment, Result};
use mongodb::ClientSession;
use mongodb::bson::{Bson, Document, doc};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The stream ends if no waiter has paused for this long. A waiter begins a pause at least every five seconds.
const IDLE: Duration = Duration::from_secs(6);
/// How long the server keeps a request for events. After a failover, the next request finds the new primary.
const AWAIT_MILLIS: u16 = 1_000;
/// The pause before a failed stream is opened again. Waiters poll in the meantime.
const PAUSE: Duration = Duration::from_millis(500);

/// The stream's task ends when this value is dropped.
#[derive(Debug)]
pub(crate) struct Watcher {
    shared: Arc<Shared>,
    stop: watch::Sender<bool>,
}

#[derive(Debug)]
struct Shared {
    locks: Collection,
    /// A random name for this client.
    origin: String,
    notifier: WaiterNotifier,
    demand: Notify,
    wanted_until: Mutex<Moment>,
    is_open: AtomicBool,
}

/// A change stream on the server. Only its session may read it.
struct Cursor {
    session: ClientSession,
    id: i64,
}

impl Watcher {
    /// The stream opens only when a waiter needs it.
    pub(crate) fn start(locks: Collection, notifier: WaiterNotifier) -> Self {
        let shared = Arc::new(Shared {
            origin: new_id(),
            notifier,
            demand: Notify::new(),
            wanted_until: Mutex::new(locks.deployment.clock.now()),
            is_open: AtomicBool::new(false),
            locks,
        });
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(shared.clone().run(stopped));
        Self { shared, stop }
    }

    pub(crate) fn origin(&self) -> &str {
        &self.shared.origin
    }

    /// Whether notifications arrive. All waiters are woken when this changes.
    pub(crate) fn is_open(&self) -> bool {
        self.shared.is_open.load(Ordering::SeqCst)
    }

    /// Opens the stream in the background, or keeps it open.
    pub(crate) fn demand(&self) {
        *locked(&self.shared.wanted_until) = self.shared.locks.deployment.clock.now() + IDLE;
        self.shared.demand.notify_one();
    }

    /// Resolves when the server has closed the stream.
    pub(crate) async fn stop(&self) {
        self.stop.send_replace(true);
        self.stop.closed().await;
    }
}

/// The field `granted` for a change. `RecordBackend` itself wakes the waiters of the origin `own`.
pub(crate) fn granted(change: &Change<String>, own: Option<&str>) -> Option<String> {
    let entries = change.next.holders.iter().map(|holder| &holder.entry);
    let names = entries.filter(|entry| change.granted.contains(&entry.id)).filter_map(|entry| {
        let origin = entry.origin.as_deref().filter(|origin| Some(*origin) != own)?;
        Some(format!("{origin}:{}", entry.id.as_str()))
    });
    names.reduce(|list, name| format!("{list} {name}"))
}

impl Shared {
    async fn run(self: Arc<Self>, mut stopped: watch::Receiver<bool>) {
        let mut cursor = None;
        tokio::select! {
            () = self.serve(&mut cursor) => {}
            _ = stopped.wait_for(|is_stopped| *is_stopped) => {}
        }
        self.close(cursor).await;
    }

    /// Returns if this client can never have a stream.
    async fn serve(&self, cursor: &mut Option<Cursor>) {
        loop {
            while !self.is_wanted() {
                self.demand.notified().await;
            }
            let result = self.follow(cursor).await;
            self.close(cursor.take()).await;
            match result.map_err(|failure| self.locks.needs("the permission changeStream", failure)) {
                Ok(()) => {}
                Err(error) if matches!(error.kind(), ErrorKind::Unauthorized | ErrorKind::Unsupported) => {
                    tracing::warn!(error = %error.chain(), "waiters poll, because MongoDB gives no change stream");
                    return;
                }
                Err(error) => tracing::debug!(error = %error.chain(), "the change stream has failed"),
            }
            self.locks.deployment.clock.sleep(PAUSE).await;
        }
    }

    fn is_wanted(&self) -> bool {
        self.locks.deployment.clock.now() < *locked(&self.wanted_until)
    }

    fn set_open(&self, is_open: bool) {
        if self.is_open.swap(is_open, Ordering::SeqCst) != is_open {
            self.notifier.notify_all();
        }
    }

    /// Opens a stream, and passes its events on until no waiter needs it, or until the collection is dropped.
    async fn follow(&self, cursor: &mut Option<Cursor>) -> Result<(), Failure> {
        let Collection { deployment, name, .. } = &self.locks;
        let client = deployment.client();
        let session = deployment.clock.timeout_at(deployment.answer_by(), client.start_session().into_future()).await;
        let cursor = cursor.insert(Cursor { session: session.ok_or_else(no_answer)??, id: 0 });
        // The server reports a write as a whole document or as its differences, whichever is shorter.
        let granted = doc! { "$ifNull": ["$fullDocument.granted", "$updateDescription.updatedFields.granted"] };
        let pipeline = vec![
            doc! { "$changeStream": {} },
            // A mark grants nothing.
            doc! { "$match": { "fullDocument.seen": { "$exists": false } } },
            doc! { "$project": { "granted": granted } },
            doc! { "$match": { "granted": { "$regex": &self.origin } } },
        ];
        let mut command = doc! { "aggregate": name, "pipeline": pipeline, "cursor": {} };
        loop {
            let reply = self.send(cursor, command).await?;
            let batch = reply.get_document("cursor").map_err(|_| strange_reply())?;
            cursor.id = batch.get_i64("id").map_err(|_| strange_reply())?;
            if cursor.id == 0 || !self.is_wanted() {
                return Ok(());
            }
            self.set_open(true);
            let events = batch.get_array("nextBatch").into_iter().flatten().filter_map(Bson::as_document);
            let names = events.filter_map(|event| event.get_str("granted").ok()).flat_map(|list| list.split(' '));
            for (_, holder) in names.filter_map(|name| name.split_once(':')) {
                self.notifier.notify(&HolderId::from_store(holder));
            }
            command = doc! { "getMore": cursor.id, "collection": name, "maxTimeMS": i32::from(AWAIT_MILLIS) };
        }
    }

    async fn close(&self, cursor: Option<Cursor>) {
        self.set_open(false);
        if let Some(cursor) = cursor.filter(|cursor| cursor.id != 0) {
            let Collection { deployment, database, name, .. } = &self.locks;
            let command = doc! { "killCursors": name, "cursors": [cursor.id] };
            // If this fails, the cursor ends with its session.
            let _ = deployment.ask(database, command, deployment.answer_by()).await;
        }
    }

    /// Each command goes to the present primary. The driver's own stream would stay with a former primary that is cut
    /// off.
    async fn send(&self, cursor: &mut Cursor, command: Document) -> Result<Document, Failure> {
        let deployment = &self.locks.deployment;
        let database = cursor.session.client().database(&self.locks.database);
        let answer_by = deployment.answer_by() + Duration::from_millis(AWAIT_MILLIS.into());
        let reply = database.run_command(command).session(&mut cursor.session).into_future();
        Ok(deployment.clock.timeout_at(answer_by, reply).await.ok_or_else(no_answer)??)
    }
}
