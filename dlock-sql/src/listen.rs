//! Receives the notifications that PostgreSQL uses to wake waiters.

use crate::bells::Bells;
use crate::config::POLL_INTERVAL;
use crate::lock_table::{LockTable, MOST_PREFETCHED};
use dlock_core::record::{Change, Entry, Holder};
use dlock_core::{Clock, HolderId, LockKey, Moment};
use sqlx::postgres::{PgListener, PgPoolOptions};
use sqlx::{Postgres, Row};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;

/// The channel that all clients listen to. Clients that have no channel of their own, or don't know of them, use only this one.
const CHANNEL: &str = "dlock_grants";

/// The channel of one client. On [`CHANNEL`], each grant would wake every client. `None` if dlock has not written this origin.
fn channel_of(origin: &str) -> Option<String> {
    (origin.len() <= 32 && origin.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| format!("dlock_{origin}"))
}

/// The channels and texts that wake the waiters that got a lock. On [`CHANNEL`], each waiter gets `ID` and `ID KEY`, because each of the
/// released versions reads only one of the two forms.
pub(crate) fn notifications<V>(change: &Change<V>, own_origin: &str) -> Vec<[String; 2]> {
    let granted = change.granted.iter().filter_map(|id| change.next.holder(id));
    let notify = |Holder { entry: Entry { id, origin, .. }, .. }: &Holder| match origin.as_deref().and_then(channel_of)
    {
        Some(channel) => vec![[channel, id.to_string()]],
        None => [id.to_string(), format!("{id} {}", change.key)].map(|text| [CHANNEL.to_owned(), text]).into(),
    };
    granted.flat_map(notify).chain(news_for_holder(change, own_origin)).collect()
}

/// Precedes the key of a record that the receiver holds, and should read again. Earlier releases find no waiter of this name.
const CHANGED: &str = "changed ";

/// Tells another client's holder of the first two waiters, so that its release meets no conflict. Later ones cause none (rule E9).
fn news_for_holder<V>(change: &Change<V>, own_origin: &str) -> Option<[String; 2]> {
    let ([holder], 1..=2, []) = (&*change.next.holders, change.next.queue.len(), &*change.granted) else { return None };
    let origin = holder.entry.origin.as_deref().filter(|origin| *origin != own_origin)?;
    Some([channel_of(origin)?, format!("{CHANGED}{}", change.key)])
}

fn waiter_in(notification: &str) -> HolderId {
    HolderId::from_store(notification.split_once(' ').map_or(notification, |(id, _)| id))
}

/// The name of the connection in the server's list of connections.
const LISTENER: &str = "dlock-listener";

/// The timeout for checking that notifications arrive.
const SELF_TEST: Duration = Duration::from_secs(1);

/// If no notification arrives for this long, the client checks that the server is still the primary.
const QUIET: Duration = Duration::from_secs(10);

/// The longest pause before the client tests again whether notifications arrive.
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// A task that receives notifications on its own connection.
#[derive(Debug)]
pub(crate) struct Listener {
    shared: Arc<ListenTask>,
    task: AbortHandle,
}

impl Listener {
    /// Returns `None` if notifications don't arrive, for example behind a transaction pooler. If the connection `seems_direct`, that
    /// test is left until the client needs its result.
    pub(crate) async fn start(
        table: &Arc<LockTable<Postgres>>,
        bells: Option<Arc<Bells<Postgres>>>,
        seems_direct: bool,
    ) -> Option<Self> {
        let shared = Arc::new(ListenTask {
            table: table.clone(),
            bells,
            own_channel: channel_of(&table.origin)?,
            is_wanted: Notify::new(),
            is_listening: AtomicBool::new(false),
            clock: Clock::system(),
        });
        let tested = if seems_direct { None } else { Some(shared.test(SELF_TEST).await?) };
        let task = table.connections.runtime.spawn(shared.clone().run(tested)).abort_handle();
        Some(Self { shared, task })
    }

    /// Returns whether a waiter can rely on notifications. If not, the task begins to listen, and then wakes all waiters.
    pub(crate) fn begin_wait(&self) -> bool {
        self.shared.is_wanted.notify_one();
        self.shared.is_listening.load(Ordering::SeqCst)
    }

    pub(crate) fn close(&self) {
        self.task.abort();
    }
}

#[derive(Debug)]
struct ListenTask {
    table: Arc<LockTable<Postgres>>,
    bells: Option<Arc<Bells<Postgres>>>,
    own_channel: String,
    is_wanted: Notify,
    is_listening: AtomicBool,
    clock: Clock,
}

impl ListenTask {
    async fn run(self: Arc<Self>, tested: Option<PgListener>) {
        let listener = match tested {
            Some(listener) => listener,
            None => self.test_when_needed().await,
        };
        self.table.connections.has_sessions.store(true, Ordering::Relaxed);
        self.is_listening.store(true, Ordering::SeqCst);
        self.table.notifier.notify_all();
        let (changed, keys) = mpsc::channel(MOST_PREFETCHED);
        tokio::join!(self.receive(listener, changed), self.prefetch(keys));
    }

    async fn test_when_needed(&self) -> PgListener {
        tokio::select! {
            () = self.is_wanted.notified() => {}
            // The test also proves that prepared statements work.
            () = self.table.connections.is_busy.notified() => {}
        }
        let mut pause = POLL_INTERVAL;
        loop {
            if let Some(listener) = self.test(self.table.connections.op_timeout).await {
                return listener;
            }
            tracing::info!("waiters poll every {POLL_INTERVAL:?} for now, because no notification has arrived");
            self.clock.sleep(pause).await;
            pause = LONGEST_PAUSE.min(pause * 2);
        }
    }

    /// Returns a connection on which a notification has arrived in time.
    async fn test(&self, within: Duration) -> Option<PgListener> {
        let limit = self.clock.now() + within;
        let mut connected = None;
        let test = async {
            let listener = connected.insert(self.connect().await.ok()?);
            listener.listen_all([CHANNEL, &self.own_channel]).await.ok()?;
            let word = format!("test {:016x}", dlock_core::backend::random_id());
            let notify = format!("SELECT pg_notify('{}', '{word}')", self.own_channel);
            self.table.connections.run(&notify, &[], limit).await.ok()?;
            while listener.recv().await.ok()?.payload() != word {}
            Some(())
        };
        let arrived = self.clock.timeout_at(limit, Box::pin(test)).await.flatten();
        let mut listener = connected?;
        if arrived.is_none() {
            // A transaction pooler may have run `LISTEN` on one of its own connections to the server. Cancel that subscription,
            // because its notifications don't reach this client.
            self.clock.timeout_at(self.clock.now() + SELF_TEST, listener.unlisten_all()).await;
            return None;
        }
        Some(listener)
    }

    async fn prefetch(&self, mut keys: mpsc::Receiver<LockKey>) {
        while let Some(key) = keys.recv().await {
            if let Ok(snapshot) = self.table.read(&key, Moment::MAX).await {
                self.bells.iter().for_each(|bells| bells.give_to_holder(&key, &snapshot.record));
                self.table.keep_prefetched(key, snapshot);
            }
        }
    }

    /// After a reconnect, wakes all waiters, because notifications may have been lost.
    async fn receive(&self, mut listener: PgListener, changed: mpsc::Sender<LockKey>) {
        loop {
            let received = tokio::select! {
                received = self.clock.timeout_at(self.clock.now() + QUIET, listener.try_recv()) => received,
                () = self.table.connections.demoted.notified() => None,
            };
            match received {
                Some(Ok(Some(notification))) => match notification.payload().strip_prefix(CHANGED).map(LockKey::new) {
                    Some(Ok(key)) => drop(changed.try_send(key)),
                    _ => self.table.notifier.notify(&waiter_in(notification.payload())),
                },
                None if self.is_primary(&mut listener).await => {}
                Some(Ok(None) | Err(_)) | None => {
                    listener = self.reconnect().await;
                    tracing::debug!("reconnected, because the connection that receives notifications was lost");
                    self.table.notifier.notify_all();
                }
            }
        }
    }

    /// Opens a separate connection that is used only for notifications.
    async fn connect(&self) -> Result<PgListener, sqlx::Error> {
        self.table.connections.refresh_login();
        let pool = PgPoolOptions::new()
            .max_connections(1)
            .max_lifetime(None)
            .idle_timeout(None)
            .test_before_acquire(false)
            .acquire_timeout(self.table.connections.op_timeout)
            .connect_lazy_with((*self.table.connections.pool.connect_options()).clone().application_name(LISTENER));
        let mut listener = PgListener::connect_with(&pool).await?;
        // Don't reconnect automatically. If the connection is lost, `receive` opens a new one and wakes all waiters.
        listener.eager_reconnect(false);
        Ok(listener)
    }

    async fn is_primary(&self, listener: &mut PgListener) -> bool {
        let limit = self.clock.now() + self.table.connections.op_timeout;
        let row = sqlx::raw_sql("SELECT current_setting('transaction_read_only') = 'off'").fetch_one(listener);
        matches!(self.clock.timeout_at(limit, row).await, Some(Ok(row)) if row.try_get(0).unwrap_or(false))
    }

    /// Retries with growing pauses until it has connected to the primary. Waiters poll in the meantime.
    async fn reconnect(&self) -> PgListener {
        let mut pause = POLL_INTERVAL;
        loop {
            let next_try = self.clock.now() + pause;
            pause = QUIET.min(pause * 2);
            while self.clock.now() < next_try {
                self.table.notifier.notify_all();
                self.clock.sleep(POLL_INTERVAL).await;
            }
            let connected = async {
                let mut listener = self.connect().await.ok()?;
                if !self.is_primary(&mut listener).await {
                    return None;
                }
                listener.listen_all([CHANNEL, &self.own_channel]).await.ok()?;
                Some(listener)
            };
            let limit = self.clock.now() + self.table.connections.op_timeout;
            if let Some(Some(listener)) = self.clock.timeout_at(limit, connected).await {
                return listener;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_without_a_channel_gets_both_forms_of_a_notification() {
        let holder = |(id, origin): (&str, Option<&str>)| {
            let entry = serde_json::json!({
                "id": id, "mode": "shared", "ttl_ms": 1, "label": "", "since": 1, "origin": origin, "token": 1, "floor": 0, "expires": 1
            });
            serde_json::from_value::<Holder>(entry).unwrap()
        };
        let holders = [("4f0c", None), ("5a", Some("0b1e")), ("6b", Some("no channel"))].map(holder).to_vec();
        let granted = holders.iter().map(|holder| holder.entry.id.clone()).collect();
        let next = dlock_core::record::Record { holders, ..Default::default() };
        let key = dlock_core::LockKey::new("a key").unwrap();
        let sent = notifications(&Change::<i64> { key, expected: None, next, granted, answer_by: Moment::MAX }, "");
        let expected =
            [[CHANNEL, "4f0c"], [CHANNEL, "4f0c a key"], ["dlock_0b1e", "5a"], [CHANNEL, "6b"], [CHANNEL, "6b a key"]];
        assert_eq!(sent, expected);
        assert!(sent[..2].iter().all(|[_, text]| waiter_in(text).as_str() == "4f0c"));
    }
}
