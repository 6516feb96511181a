//! Keeps the client on a server that reaches the bucket's leader. The driver would stay with any server that answers
//! its pings.

use crate::config::Settings;
use crate::connection::Connection;
use crate::messages::EXPECTED_SEQUENCE;
use crate::reply::parse;
use async_nats::{ConnectOptions, HeaderMap, ServerAddr};
use dlock_core::backend::record::WaiterNotifier;
use dlock_core::backend::{first_success, healthier_host, random_id};
use dlock_core::{Clock, Moment, Result};
use serde_json::Value;
use std::time::Duration;

/// A leader hears from each follower every second.
const RECENTLY: Duration = Duration::from_secs(3);

/// Connects to the first host of the URL that can serve the bucket. `None` if there is no choice, or if none can at the
/// moment.
pub(crate) async fn open_healthy(
    settings: &Settings,
    options: &ConnectOptions,
    notifier: &WaiterNotifier,
) -> Option<Connection> {
    if settings.servers.len() == 1 {
        return None;
    }
    let clock = Clock::system();
    let answer_by = clock.now() + settings.op_timeout * 2 / 5;
    let mut servers = settings.servers.clone();
    // Clients begin with different servers, which spreads their load.
    servers.sort_by_cached_key(|_| random_id());
    let attempts: Vec<_> =
        servers.into_iter().map(|server| open(settings, options, notifier, server, answer_by)).collect();
    first_success(&clock, attempts).await.ok().map(|(_, connection)| connection)
}

/// Moves the connection to another server, if that one can serve the bucket and the present one can't.
pub(crate) async fn leave_if_sick(connection: &Connection, settings: &Settings, options: &ConnectOptions) {
    let clock = &connection.clock;
    let answer_by = clock.now() + settings.op_timeout * 2 / 5;
    let Some(others) = clock.timeout_at(answer_by, connection.other_servers()).await else { return };
    if others.is_empty() {
        return;
    }
    let nobody = WaiterNotifier::default();
    let others: Vec<_> = others.into_iter().map(|server| open(settings, options, &nobody, server, answer_by)).collect();
    if let Some((server, _)) = healthier_host(clock, is_healthy(connection, settings, answer_by), others).await {
        connection.move_to(server).await;
    }
}

async fn open(
    settings: &Settings,
    options: &ConnectOptions,
    notifier: &WaiterNotifier,
    server: ServerAddr,
    answer_by: Moment,
) -> Result<(ServerAddr, Connection), ()> {
    let opening = Connection::open(settings, options.clone(), notifier.clone(), Some(server.clone()), answer_by);
    let connection = Box::pin(opening).await.map_err(drop)?;
    if is_healthy(&connection, settings, answer_by).await { Ok((server, connection)) } else { Err(()) }
}

/// Whether a leader describes the bucket and answers a write, or says that the bucket does not exist.
async fn is_healthy(connection: &Connection, settings: &Settings, answer_by: Moment) -> bool {
    let subject = settings.subjects.api("INFO");
    let info = connection.request(&subject, HeaderMap::new(), Vec::new(), answer_by);
    let (info, passes_writes) = tokio::join!(info, passes_writes(connection, settings, answer_by));
    let Ok(Some(info)) = info else { return false };
    match parse::<Value>(&info) {
        Ok(Ok(info)) => passes_writes && has_quorum(&info["cluster"]),
        Ok(Err(error)) => error.is_no_stream(),
        Err(_) => false,
    }
}

/// Sends a write that the leader must refuse. Between the servers, it waits behind the client's unanswered writes,
/// while requests to JetStream's API have a connection of their own.
async fn passes_writes(connection: &Connection, settings: &Settings, answer_by: Moment) -> bool {
    if settings.is_read_only {
        return true;
    }
    let mut headers = HeaderMap::new();
    headers.insert(EXPECTED_SEQUENCE, i64::MAX.to_string());
    match connection.request(&settings.subjects.probe(), headers, Vec::new(), answer_by).await {
        Ok(reply) => reply.is_some(),
        // A missing permission says nothing about the server.
        Err(error) => !error.is_retryable(),
    }
}

/// A server that is cut off keeps describing the bucket, first as its leader and then without one.
fn has_quorum(cluster: &Value) -> bool {
    let Some(followers) = cluster["replicas"].as_array() else { return true };
    let silences = followers.iter().filter_map(|follower| follower["active"].as_u64()).map(Duration::from_nanos);
    let heard = silences.filter(|silence| !silence.is_zero() && *silence < RECENTLY).count();
    cluster["leader"].as_str().is_some_and(|leader| !leader.is_empty()) && 2 * (heard + 1) > followers.len() + 1
}
