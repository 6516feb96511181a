//! A web service with a lock per account, fencing in PostgreSQL, a scheduled job, a leader, metrics, tracing and a
//! clean shutdown. Any number of copies may run. `DLOCK_URL` may name the service's own database.
//!
//! ```sh
//! export DATABASE_URL=postgres://app@localhost/shop DLOCK_URL=redis://localhost
//! dlock --url "$DATABASE_URL" init     # creates the table dlock_fences
//! cargo run -p dlock-web-service       # LISTEN=127.0.0.1:3000 is the default
//! curl -X POST localhost:3000/accounts/7/deposits/250
//! curl localhost:3000/leader
//! curl localhost:3000/metrics
//! ```

mod accounts;
mod failure;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::{get, post};
use dlocks::sql::fence::Fence;
use dlocks::{Candidate, Locks, Period};
use failure::Failure;
use metrics_exporter_prometheus::PrometheusBuilder;
use sqlx::{PgPool, Postgres};
use std::time::Duration;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Clone)]
struct Service {
    locks: Locks,
    fence: Fence<Postgres>,
    candidate: Candidate,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    // Install the recorder before the client is created.
    let metrics = PrometheusBuilder::new().set_buckets(&[0.001, 0.01, 0.1, 1.0, 10.0])?.install_recorder()?;
    let upkeep = metrics.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_secs(5)).await;
            upkeep.run_upkeep();
        }
    });

    let database = PgPool::connect(&variable("DATABASE_URL")?).await?;
    // The locks have their own connections, so handlers that exhaust the pool can't delay a renewal.
    let locks = dlocks::connect(&variable("DLOCK_URL")?).await?;
    create_table(&locks, &database).await?;
    let listener = tokio::net::TcpListener::bind(variable("LISTEN").as_deref().unwrap_or("127.0.0.1:3000")).await?;

    let fence = Fence::new(database.clone());
    // The time of day does not matter. For "at three", call `schedule` with "0 3 * * *".
    let day = "day".parse::<Period>()?.in_time_zone("UTC")?;
    let for_job = fence.clone();
    let clean_up = locks.job("clean-up").once_per(day).spawn(move |_| remove_old_fences(for_job.clone()))?;
    // This leader has no work. The service only asks whether it leads.
    let candidate = locks.election("primary").spawn(listener.local_addr()?.to_string(), |held| held.resigning());

    let routes = Router::new()
        .route("/accounts/{account}/deposits/{amount}", post(deposit))
        .route("/leader", get(async |State(service): State<Service>| format!("{}\n", service.candidate.is_leader())))
        .route("/metrics", get(async move || metrics.render()))
        .with_state(Service { locks: locks.clone(), fence, candidate: candidate.clone() });
    let stop = stop_signal()?;
    tracing::info!(address = %listener.local_addr()?, "listening");
    axum::serve(listener, routes).with_graceful_shutdown(stop).await?;

    candidate.resign().await?;
    clean_up.stop().await?;
    // All requests have ended, so no task loses a lock that it still needs.
    locks.close().await?;
    database.close().await;
    tracing::info!("stopped");
    Ok(())
}

fn variable(name: &str) -> Result<String, String> {
    std::env::var(name).map_err(|_| format!("set the environment variable {name}"))
}

/// Two copies that create a table at the same time would get an error from PostgreSQL.
async fn create_table(locks: &Locks, database: &PgPool) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let create = sqlx::query("CREATE TABLE IF NOT EXISTS accounts (id bigint PRIMARY KEY, balance bigint NOT NULL)");
    let migrate = async |_| {
        create.execute(database).await?;
        Ok(())
    };
    locks.lock("schema").run_fallible(migrate).await
}

async fn remove_old_fences(fence: Fence<Postgres>) -> dlocks::Result<()> {
    fence.purge_unused(DAY).await.map(|rows| tracing::info!(rows, "removed the fences of unused accounts"))
}

/// If the caller disconnects, axum drops this future, and that releases the lock.
#[tracing::instrument(skip(service))]
async fn deposit(State(service): State<Service>, Path((account, amount)): Path<(i64, u32)>) -> Result<String, Failure> {
    let balance =
        accounts::locked(&service.locks, account, |held| accounts::add(&service.fence, held, account, amount)).await?;
    tracing::info!(balance, "deposited");
    Ok(format!("{balance}\n"))
}

/// Returns a future that resolves at SIGTERM or Ctrl-C.
#[cfg(unix)]
fn stop_signal() -> std::io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

#[cfg(not(unix))]
fn stop_signal() -> std::io::Result<impl Future<Output = ()>> {
    Ok(async { drop(tokio::signal::ctrl_c().await) })
}
