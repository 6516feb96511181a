//! Receives the notifications that PostgreSQL uses to wake waiters.

use super::idle::SPARE;
use crate::config::POLL_INTERVAL;
use crate::error::{Problem, classify, is_refused};
use crate::lock_table::LockTable;
use dlock_core::backend::record::{Change, Holder};
use dlock_core::{Clock, HolderId, Moment};
use sqlx::postgres::{PgListener, PgPoolOptions};
use sqlx::{Postgres, Row};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

/// The channel of one client. `None` if dlock has not written this origin.
fn channel_of(origin: &str) -> Option<String> {
    (origin.len() <= 32 && origin.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| format!("dlock_{origin}"))
}

/// The channels and texts that wake the waiters that got a lock. A waiter without a channel polls.
pub(crate) fn notifications<V>(change: &Change<V>) -> Vec<[String; 2]> {
    let granted = change.granted.iter().filter_map(|id| change.next.holder(id));
    let notify = |Holder { entry, .. }: &Holder| Some([channel_of(entry.origin.as_deref()?)?, entry.id.to_string()]);
    granted.filter_map(notify).collect()
}

/// The name of the connection in the server's list of connections.
const LISTENER: &str = "dlock-listener";

/// The timeout for checking that notifications arrive.
const SELF_TEST: Duration = Duration::from_secs(1);

/// At this interval, a listening client checks that the server is still the primary, and has room.
const QUIET: Duration = Duration::from_secs(10);

/// Returns the number of connections that clients may still open before half are in use, under the limits of the
/// server, the database and the user.
const ROOM: &str = "SELECT least(current_setting('max_connections')::int / 2 - (SELECT sum(numbackends) FROM \
                    pg_stat_database), nullif(d.datconnlimit, -1) / 2 - (SELECT numbackends FROM pg_stat_database \
                    WHERE datid = d.oid), nullif(r.rolconnlimit, -1) / 2 - (SELECT count(*) FROM pg_stat_activity \
                    WHERE usesysid = r.oid))::bigint AS number, current_setting('transaction_read_only') = 'off' AS \
                    is_primary FROM pg_roles r, pg_database d WHERE r.rolname = session_user AND d.datname = \
                    current_database()";

/// A task that receives notifications on its own connection, while the client has waiters in a record's queue and the
/// server has room.
#[derive(Debug)]
pub struct Listener {
    shared: Arc<ListenTask>,
    task: AbortHandle,
}

impl Listener {
    /// Returns `None` if notifications don't arrive, for example behind a transaction pooler. If the connection
    /// `seems_direct`, that test is left until the client needs its result.
    pub(crate) async fn start(table: &Arc<LockTable<Postgres>>, seems_direct: bool) -> Option<Self> {
        let shared = Arc::new(ListenTask {
            table: table.clone(),
            own_channel: channel_of(&table.origin)?,
            is_wanted: Notify::new(),
            waits: Arc::default(),
            has_waited: AtomicBool::new(false),
            is_listening: AtomicBool::new(false),
            clock: Clock::system(),
        });
        if !seems_direct {
            shared.test(SELF_TEST).await?;
        }
        let task = table.connections.runtime.spawn(shared.clone().run()).abort_handle();
        Some(Self { shared, task })
    }

    /// Whether a waiter can rely on notifications. The task wakes all waiters when that changes.
    pub(crate) fn is_listening(&self) -> bool {
        self.shared.is_listening.load(Ordering::SeqCst)
    }

    /// The task listens, if it can, until some seconds after the returned value is dropped.
    pub(crate) fn begin_wait(&self) -> Arc<()> {
        self.shared.has_waited.store(true, Ordering::SeqCst);
        self.shared.is_wanted.notify_one();
        self.shared.waits.clone()
    }

    pub(crate) fn close(&self) {
        self.task.abort();
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.close();
    }
}

#[derive(Debug)]
struct ListenTask {
    table: Arc<LockTable<Postgres>>,
    own_channel: String,
    is_wanted: Notify,
    /// Each present wait has a clone.
    waits: Arc<()>,
    /// Whether a wait has begun since the last call of `is_needed`.
    has_waited: AtomicBool,
    is_listening: AtomicBool,
    clock: Clock,
}

impl ListenTask {
    async fn run(self: Arc<Self>) {
        let mut pause = POLL_INTERVAL;
        loop {
            while !self.is_needed() {
                self.is_wanted.notified().await;
            }
            let room = self.table.connections.run_errand(ROOM, Moment::MAX).await;
            // A user may lack the right to ask.
            let room = room.inspect_err(|cause| tracing::info!(%cause, "could not count the free connections"));
            let is_full = room.is_ok_and(|room| room.number <= Some(0));
            if !is_full && let Some(listener) = self.test(self.table.connections.op_timeout).await {
                self.set_listening(true);
                self.receive(listener).await;
                self.set_listening(false);
                pause = POLL_INTERVAL;
            } else {
                tracing::info!(
                    is_full,
                    "waiters poll every {POLL_INTERVAL:?} for now, because the client can't listen"
                );
                pause = QUIET.min(pause * 2);
            }
            self.clock.sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
        }
    }

    fn is_needed(&self) -> bool {
        self.has_waited.swap(false, Ordering::SeqCst) || Arc::strong_count(&self.waits) > 1
    }

    fn set_listening(&self, is_listening: bool) {
        self.is_listening.store(is_listening, Ordering::SeqCst);
        self.table.notifier.notify_all();
    }

    /// Returns a connection on which a notification has arrived in time.
    async fn test(&self, within: Duration) -> Option<PgListener> {
        let limit = self.clock.now() + within;
        let mut connected = None;
        let test = async {
            let listener = connected.insert(self.connect().await?);
            listener.listen(&self.own_channel).await?;
            let word = format!("test {:016x}", dlock_core::backend::random_id());
            let notify = format!("SELECT pg_notify('{}', '{word}')", self.own_channel);
            self.table.connections.run_errand(&notify, limit).await?;
            while listener.recv().await?.payload() != word {}
            Ok::<_, sqlx::Error>(())
        };
        let arrived = self.clock.timeout_at(limit, Box::pin(test)).await;
        if let Some(Err(error)) = &arrived
            && is_refused(error)
        {
            let warning =
                "the database rejected notifications, so waiters poll; with pooler=true in the URL, they don't ask";
            self.table.connections.warn_once(warning, error);
        }
        let mut listener = connected?;
        if !matches!(arrived, Some(Ok(()))) {
            // A transaction pooler may have run `LISTEN` on one of its own connections to the server. Cancel that
            // subscription, because its notifications don't reach this client.
            self.clock.timeout_at(self.clock.now() + SELF_TEST, listener.unlisten_all()).await;
            return None;
        }
        Some(listener)
    }

    /// Returns when the connection is lost, or should be closed.
    async fn receive(&self, mut listener: PgListener) {
        // The first check comes early, because many clients may have found room at the same time.
        let mut check_at = self.clock.now();
        let mut look_at = self.clock.now() + SPARE / 2;
        loop {
            let received = tokio::select! {
                received = self.clock.timeout_at(look_at, listener.try_recv()) => received,
                () = self.table.connections.demoted.notified() => {
                    check_at = Moment::MIN;
                    None
                }
            };
            match received {
                Some(Ok(Some(notification))) => {
                    self.table.notifier.notify(&HolderId::from_store(notification.payload()))
                }
                Some(Ok(None) | Err(_)) => {
                    return tracing::debug!("the connection that receives notifications was lost");
                }
                None if !self.is_needed() => return,
                None => look_at = self.clock.now() + SPARE,
            }
            if self.clock.now() >= check_at {
                if !self.may_stay(&mut listener).await {
                    return;
                }
                check_at = self.clock.now() + QUIET;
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
        // Don't reconnect automatically. If the connection is lost, `run` opens a new one and wakes all waiters.
        listener.eager_reconnect(false);
        Ok(listener)
    }

    /// Whether the server answers, is the primary, and has room.
    async fn may_stay(&self, listener: &mut PgListener) -> bool {
        let limit = self.clock.now() + self.table.connections.op_timeout;
        match self.clock.timeout_at(limit, sqlx::raw_sql(ROOM).fetch_one(listener)).await {
            Some(Ok(row)) => row.try_get("is_primary").unwrap_or(false) && row.try_get("number").unwrap_or(0_i64) >= 0,
            Some(Err(error)) => classify(&error).0 == Problem::Right,
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_waiter_with_a_channel_gets_a_notification() {
        let holder = |(id, origin): (&str, Option<&str>)| {
            let entry = serde_json::json!({
                "id": id, "mode": "shared", "ttl_ms": 1, "label": "", "since": 1, "origin": origin, "token": 1,
                "floor": 0, "expires": 1,
            });
            serde_json::from_value::<Holder>(entry).unwrap()
        };
        let holders = [("4f0c", None), ("5a", Some("0b1e")), ("6b", Some("no channel"))].map(holder).to_vec();
        let granted = holders.iter().map(|holder| holder.entry.id.clone()).collect();
        let next = dlock_core::backend::record::Record { holders, ..Default::default() };
        let key = dlock_core::LockKey::new("a key").unwrap();
        let sent = notifications(&Change::<i64> { key, expected: None, next, granted, answer_by: Moment::MAX });
        assert_eq!(sent, [["dlock_0b1e", "5a"]]);
    }
}
