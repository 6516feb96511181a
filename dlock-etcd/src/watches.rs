//! [`Watches`]: watches all keys that a client needs, on one stream.

use crate::connection::Connection;
use crate::error::{from_etcd, is_token_refused};
use crate::requests::{LONGEST, Requests};
use dlock_core::backend::locked;
use dlock_core::{Clock, Error, ErrorKind, Result};
use etcd_client::{
    Compare, CompareOp, Error as EtcdError, EventType, ResponseHeader, Txn, WatchOptions, WatchResponse,
};
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Each watch starts at the current revision, because etcd processes watches on older revisions only every 100 ms. When
/// the stream breaks, all its watches end.
pub(crate) struct Watches {
    connection: Arc<Connection>,
    op_timeout: Duration,
    commands: mpsc::UnboundedSender<Command>,
    last_id: AtomicI64,
}

enum Command {
    Start(Watch),
    Stop(i64),
}

struct Watch {
    id: i64,
    keys: Vec<String>,
    /// Receives the revision at which the watch began.
    began: Option<oneshot::Sender<i64>>,
    /// Receives the revision that has deleted only the first key. It is dropped after any other change, and when the
    /// stream breaks.
    changed: oneshot::Sender<i64>,
}

/// The number of the first watch on a stream. Zero would let the server choose.
const FIRST_NUMBER: i64 = 1;

/// The reconnect backoff is reset if a stream has stayed open for longer than this.
const WORKING: Duration = Duration::from_secs(1);

/// [`Watches::poll_early`] polls this many milliseconds after the client requests a watch. A waiter that gets the lock
/// before the first poll sends no extra request.
const EARLY_POLLS: [u64; 3] = [40, 60, 80];

impl Watches {
    pub(crate) fn new(requests: Requests) -> Self {
        let (commands, receiver) = mpsc::unbounded_channel();
        tokio::spawn(run(requests.clone(), receiver));
        let Requests { connection, op_timeout } = requests;
        Self { connection, op_timeout, commands, last_id: AtomicI64::new(0) }
    }

    /// Returns the watch's start revision and a future. The future resolves when one of the keys is deleted or moved,
    /// or the stream breaks. If the first change has deleted the first key and no other, the future returns its
    /// revision.
    pub(crate) async fn watch(&self, keys: Vec<String>) -> Result<(i64, BoxFuture<'static, Option<i64>>)> {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let (began, revision) = oneshot::channel();
        let (changed, has_changed) = oneshot::channel();
        let stop = StopOnDrop { id, commands: self.commands.clone() };
        // `send` can't fail, because the receiving task lives as long as `self`.
        let _ = self.commands.send(Command::Start(Watch { id, keys, began: Some(began), changed }));
        let revision = self.connection.answer(self.op_timeout * 3 / 4, revision).await;
        let revision = revision
            .and_then(Result::ok)
            .ok_or_else(|| Error::new(ErrorKind::Unavailable, "the stream of watches broke"))?;
        let changed = async move {
            let _stop = stop;
            has_changed.await.ok()
        };
        Ok((revision, changed.boxed()))
    }

    /// Checks a few times during the next 100 ms whether the keys still exist. The future resolves only if one of them
    /// is gone.
    ///
    /// If a write happens while an older etcd server sets up a watch, the server delays the watch's first events by up
    /// to 100 ms (<https://github.com/etcd-io/etcd/pull/20229>). One check is not enough, because the release may come just after it.
    pub(crate) fn poll_early(&self, keys: &[String], clock: Clock) -> impl Future<Output = ()> + use<> {
        let connection = self.connection.clone();
        let all_exist: Vec<_> = keys.iter().map(|key| Compare::version(key.as_str(), CompareOp::Greater, 0)).collect();
        let start = clock.now();
        async move {
            for millis in EARLY_POLLS {
                clock.sleep_until(start + Duration::from_millis(millis)).await;
                let reply = connection.client().kv_client().txn(Txn::new().when(all_exist.clone())).await;
                // Ignore errors, because the watch still reports the deletion.
                if reply.is_ok_and(|reply| !reply.succeeded()) {
                    return;
                }
            }
            std::future::pending().await
        }
    }
}

struct StopOnDrop {
    id: i64,
    commands: mpsc::UnboundedSender<Command>,
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        let _ = self.commands.send(Command::Stop(self.id));
    }
}

/// Opens a stream when the first watch is added, and reopens it whenever it breaks.
async fn run(requests: Requests, mut commands: mpsc::UnboundedReceiver<Command>) {
    let Requests { connection, op_timeout } = &requests;
    let clock = Clock::system();
    let mut pauses = dlock_core::backend::backoff();
    while let Some(command) = commands.recv().await {
        // The watches of a broken stream have already ended.
        let Command::Start(first) = command else { continue };
        // Skip abandoned watches, which pile up during an outage.
        if first.began.as_ref().is_some_and(oneshot::Sender::is_closed) {
            continue;
        }
        let opened = clock.now();
        if let Err(error) = serve(connection, *op_timeout, first, &mut commands).await {
            // A server names a refused auth token only in a text, and older ones not at all. A read replaces the token
            // if necessary.
            if is_refusal(&error) {
                clock.timeout_at(clock.now() + *op_timeout, requests.probe()).await;
            }
            tracing::debug!(error = %from_etcd(error).chain(), "the stream of watches broke");
            connection.reload(opened);
        }
        if clock.now().since(opened) > WORKING {
            pauses = dlock_core::backend::backoff();
        }
        clock.sleep(pauses.next().unwrap_or_default()).await;
    }
}

/// Whether the server has refused a watch or its stream.
fn is_refusal(error: &EtcdError) -> bool {
    matches!(error, EtcdError::WatchError(reason) if reason.contains("etcdserver: ")) || is_token_refused(error)
}

/// Opens a stream and handles its watches. Returns when the stream breaks or the connection is replaced.
async fn serve(
    connection: &Arc<Connection>,
    op_timeout: Duration,
    first: Watch,
    commands: &mut mpsc::UnboundedReceiver<Command>,
) -> Result<(), EtcdError> {
    let current = connection.current();
    let serve = async {
        let mut client = current.client.watch_client().max_decoding_message_size(LONGEST);
        let (key, options) = request(&first, FIRST_NUMBER);
        let open = async {
            let mut stream = client.watch(key, Some(options)).await?;
            let created = stream.message().await?;
            Ok::<_, EtcdError>(created.map(|created| (stream, created)))
        };
        let clock = Clock::system();
        let opened = clock.timeout_at(clock.now() + op_timeout, open).await.transpose()?.flatten();
        let (stream, created) =
            opened.ok_or_else(|| EtcdError::WatchError("the server did not open the stream in time".into()))?;
        // A server takes a watch's number from the request, but `etcd grpc-proxy` counts the watches of a stream from
        // zero. So the client counts on from the first number.
        let mut last_number = created.watch_id();
        let mut numbers = HashMap::from([(first.id, last_number)]);
        let watched = Mutex::new(HashMap::from([(last_number, first)]));
        on_response(&mut locked(&watched), &created)?;
        connection.is_proxied.store(last_number != FIRST_NUMBER, Ordering::Relaxed);
        let (mut requests, mut responses) = stream.split();
        let send = async {
            while let Some(command) = commands.recv().await {
                match command {
                    Command::Start(watch) => {
                        last_number += 1;
                        let (key, options) = request(&watch, last_number);
                        numbers.insert(watch.id, last_number);
                        locked(&watched).insert(last_number, watch);
                        requests.watch(key, Some(options)).await?;
                    }
                    Command::Stop(id) => {
                        let Some(number) = numbers.remove(&id) else { continue };
                        locked(&watched).remove(&number);
                        requests.cancel(number).await?;
                    }
                }
            }
            Ok(())
        };
        let receive = async {
            while let Some(response) = responses.message().await? {
                on_response(&mut locked(&watched), &response)?;
            }
            Ok(())
        };
        // Send and receive concurrently, because a server that can't send its responses does not read requests either.
        tokio::select! {
            sent = send => sent,
            received = receive => received,
        }
    };
    tokio::select! {
        served = serve => served,
        () = connection.replaced(&current) => Ok(()),
    }
}

/// Returns the smallest key range that includes every key in `watch.keys`.
fn request(watch: &Watch, number: i64) -> (String, WatchOptions) {
    let first = watch.keys.iter().min().cloned().unwrap_or_default();
    let options = WatchOptions::new().with_watch_id(number);
    match watch.keys.iter().max().filter(|last| **last != first) {
        Some(last) => (first, options.with_range(format!("{last}\0"))),
        None => (first, options),
    }
}

/// Passes a response to the owner of its watch. Fails if the server has ended a watch that is still needed.
fn on_response(watched: &mut HashMap<i64, Watch>, response: &WatchResponse) -> Result<(), EtcdError> {
    let id = response.watch_id();
    // If the server rejects a watch, its response does not contain the watch's id.
    if response.canceled() && (response.created() || watched.contains_key(&id)) {
        return Err(EtcdError::WatchError(response.cancel_reason().to_owned()));
    }
    let Some(watch) = watched.get_mut(&id) else { return Ok(()) };
    if let Some(began) = watch.began.take_if(|_| response.created()) {
        let _ = began.send(response.header().map_or(i64::MAX, ResponseHeader::revision));
    }
    // All events of a revision are in one response.
    let events = response.events().iter().filter_map(|event| Some((event.event_type(), event.kv()?)));
    let events: Vec<_> = events.filter(|(_, kv)| watch.keys.iter().any(|key| key.as_bytes() == kv.key())).collect();
    if !events.is_empty()
        && let Some(watch) = watched.remove(&id)
        && let [(EventType::Delete, deleted)] = events[..]
        && watch.keys[0].as_bytes() == deleted.key()
    {
        let _ = watch.changed.send(deleted.mod_revision());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::Members;
    use etcd_client::ConnectOptions;

    async fn watches(endpoint: String, op_timeout: Duration) -> Watches {
        let members = Members {
            endpoints: vec![endpoint],
            options: ConnectOptions::new(),
            login: Arc::default(),
            probe_key: "k".to_owned(),
        };
        let connection = Connection::open(Arc::new(members), op_timeout).await.unwrap();
        Watches::new(Requests { connection, op_timeout })
    }

    #[tokio::test]
    async fn no_stream_is_opened_for_watches_whose_callers_have_given_up() {
        // This server accepts connections, but never replies.
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", server.local_addr().unwrap());
        let op_timeout = Duration::from_millis(300);
        let watches = watches(endpoint, op_timeout).await;
        for _ in 0..100 {
            assert!(watches.watch(vec!["k".to_owned()]).now_or_never().is_none());
        }
        let watched = tokio::time::timeout(Duration::from_secs(10), watches.watch(vec!["k".to_owned()])).await;
        assert!(watched.expect("the watch fails with the first stream").is_err());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn deletion_after_the_first_poll_is_noticed() {
        let server = dlock_fixtures::EtcdServer::start();
        let endpoint = format!("http://127.0.0.1:{}", server.port());
        let limit = Duration::from_secs(10);
        let watches = watches(endpoint, limit).await;
        server.ctl(&["put", "k", "v"]);
        let clock = Clock::manual();
        let mut gone = watches.poll_early(&["k".to_owned()], clock.clone()).boxed();
        clock.advance(Duration::from_millis(EARLY_POLLS[0]));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut gone).await.is_err(), "the key still exists");
        server.ctl(&["del", "k"]);
        clock.advance(Duration::from_millis(20));
        tokio::time::timeout(limit, gone).await.expect("the next poll notices the deletion");
    }
}
