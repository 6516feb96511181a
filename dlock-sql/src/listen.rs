//! Receives the notifications that PostgreSQL uses to wake waiters.

use crate::config::POLL_INTERVAL;
use crate::connections::Connections;
use crate::store::StoreInner;
use dlock_core::record::{Change, Entry, Holder, WaiterNotifier};
use dlock_core::{Clock, HolderId};
use sqlx::postgres::{PgListener, PgPoolOptions};
use sqlx::{Postgres, Row};
use std::sync::Arc;
use std::time::Duration;

/// The channel that all clients listen to. Clients that have no channel of their own, or don't know of them, use only this one.
const CHANNEL: &str = "dlock_grants";

/// The channel of one client. On [`CHANNEL`], each grant would wake every client. `None` if dlock has not written this origin.
fn channel_of(origin: &str) -> Option<String> {
    (origin.len() <= 32 && origin.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| format!("dlock_{origin}"))
}

/// The channels and texts that wake the waiters that got a lock. On [`CHANNEL`], each waiter gets `ID` and `ID KEY`, because each of the
/// released versions reads only one of the two forms.
pub(crate) fn notifications<V>(change: &Change<V>) -> Vec<[String; 2]> {
    let granted = change.granted.iter().filter_map(|id| change.next.holder(id));
    let notify = |Holder { entry: Entry { id, origin, .. }, .. }: &Holder| match origin.as_deref().and_then(channel_of)
    {
        Some(channel) => vec![[channel, id.to_string()]],
        None => [id.to_string(), format!("{id} {}", change.key)].map(|text| [CHANNEL.to_owned(), text]).into(),
    };
    granted.flat_map(notify).collect()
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

/// Receives notifications on its own connection. After a reconnect, the task wakes all waiters, because notifications may have
/// been lost.
struct ListenTask {
    connections: Arc<Connections<Postgres>>,
    notifier: WaiterNotifier,
    own_channel: String,
    clock: Clock,
}

/// Returns the task that receives notifications. Returns `None` if notifications don't arrive, for example behind a transaction
/// pooler.
pub(crate) async fn listen(store: &StoreInner<Postgres>) -> Option<impl Future<Output = ()> + Send + 'static + use<>> {
    let StoreInner { connections, notifier, origin, .. } = store;
    let own_channel = channel_of(origin)?;
    let task = ListenTask {
        connections: connections.clone(),
        notifier: notifier.clone(),
        own_channel,
        clock: Clock::system(),
    };
    let limit = task.clock.now() + SELF_TEST;
    let mut connected = None;
    let test = async {
        let listener = connected.insert(task.connect().await.ok()?);
        listener.listen_all([CHANNEL, &task.own_channel]).await.ok()?;
        let word = format!("test {:016x}", dlock_core::backend::random_id());
        let notify = format!("SELECT pg_notify('{}', '{word}')", task.own_channel);
        connections.run(&notify, &[], limit).await.ok()?;
        while listener.recv().await.ok()?.payload() != word {}
        Some(())
    };
    let arrived = task.clock.timeout_at(limit, test).await.flatten();
    let mut listener = connected?;
    if arrived.is_none() {
        // A transaction pooler may have run `LISTEN` on one of its own connections to the server. Cancel that subscription,
        // because its notifications don't reach this client.
        task.clock.timeout_at(task.clock.now() + SELF_TEST, listener.unlisten_all()).await;
        return None;
    }
    Some(task.run(listener))
}

impl ListenTask {
    async fn run(self, mut listener: PgListener) {
        loop {
            let received = tokio::select! {
                received = self.clock.timeout_at(self.clock.now() + QUIET, listener.try_recv()) => received,
                () = self.connections.demoted.notified() => None,
            };
            match received {
                Some(Ok(Some(notification))) => self.notifier.notify(&waiter_in(notification.payload())),
                None if self.is_primary(&mut listener).await => {}
                Some(Ok(None) | Err(_)) | None => {
                    listener = self.reconnect().await;
                    tracing::debug!("reconnected, because the connection that receives notifications was lost");
                    self.notifier.notify_all();
                }
            }
        }
    }

    /// Opens a separate connection that is used only for notifications.
    async fn connect(&self) -> Result<PgListener, sqlx::Error> {
        self.connections.refresh_login();
        let pool = PgPoolOptions::new()
            .max_connections(1)
            .max_lifetime(None)
            .idle_timeout(None)
            .acquire_timeout(self.connections.op_timeout)
            .connect_lazy_with((*self.connections.pool.connect_options()).clone().application_name(LISTENER));
        let mut listener = PgListener::connect_with(&pool).await?;
        // Don't reconnect automatically. If the connection is lost, `run` opens a new one and wakes all waiters.
        listener.eager_reconnect(false);
        Ok(listener)
    }

    async fn is_primary(&self, listener: &mut PgListener) -> bool {
        let limit = self.clock.now() + self.connections.op_timeout;
        let row = sqlx::raw_sql("SELECT current_setting('transaction_read_only') = 'off'").fetch_one(listener);
        matches!(self.clock.timeout_at(limit, row).await, Some(Ok(row)) if row.try_get(0).unwrap_or(false))
    }

    /// Retries until it has connected to the primary. Waiters poll in the meantime.
    async fn reconnect(&self) -> PgListener {
        loop {
            self.notifier.notify_all();
            self.clock.sleep(POLL_INTERVAL).await;
            let connected = async {
                let mut listener = self.connect().await.ok()?;
                if !self.is_primary(&mut listener).await {
                    return None;
                }
                listener.listen_all([CHANNEL, &self.own_channel]).await.ok()?;
                Some(listener)
            };
            let limit = self.clock.now() + self.connections.op_timeout;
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
        let sent =
            notifications(&Change::<i64> { key, expected: None, next, granted, answer_by: dlock_core::Moment::MAX });
        let expected =
            [[CHANNEL, "4f0c"], [CHANNEL, "4f0c a key"], ["dlock_0b1e", "5a"], [CHANNEL, "6b"], [CHANNEL, "6b a key"]];
        assert_eq!(sent, expected);
        assert!(sent[..2].iter().all(|[_, text]| waiter_in(text).as_str() == "4f0c"));
    }
}
