//! A web service with a lock per account, fencing in PostgreSQL, metrics, tracing and a clean shutdown. Any number of copies may run.
//!
//! ```sh
//! export DATABASE_URL=postgres://app@localhost/shop DLOCK_URL=redis://localhost
//! dlock --url "$DATABASE_URL" init     # creates the table dlock_fences
//! cargo run -p dlock-web-service       # LISTEN=127.0.0.1:3000 is the default
//! curl -X POST localhost:3000/accounts/7/deposits/250
//! curl localhost:3000/metrics
//! ```

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use dlocks::sql::fence;
use dlocks::{ErrorKind, Held, Locks};
use metrics_exporter_prometheus::PrometheusBuilder;
use sqlx::PgPool;
use std::time::Duration;

#[derive(Clone)]
struct Service {
    locks: Locks,
    database: PgPool,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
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

    let locks = dlocks::connect(&variable("DLOCK_URL")?).await?;
    let database = PgPool::connect(&variable("DATABASE_URL")?).await?;
    create_table(&locks, &database).await?;

    let routes = Router::new()
        .route("/accounts/{account}/deposits/{amount}", post(deposit))
        .route("/metrics", get(async move || metrics.render()))
        .with_state(Service { locks: locks.clone(), database: database.clone() });
    let listener = tokio::net::TcpListener::bind(variable("LISTEN").as_deref().unwrap_or("127.0.0.1:3000")).await?;
    let stop = stop_signal()?;
    tracing::info!(address = %listener.local_addr()?, "listening");
    axum::serve(listener, routes).with_graceful_shutdown(stop).await?;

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
async fn create_table(locks: &Locks, database: &PgPool) -> Result<(), Box<dyn std::error::Error>> {
    let create = sqlx::query("CREATE TABLE IF NOT EXISTS accounts (id bigint PRIMARY KEY, balance bigint NOT NULL)");
    locks.lock("schema").run(async |_| create.execute(database).await).await??;
    Ok(())
}

/// If the caller disconnects, axum drops this future, and that releases the lock.
#[tracing::instrument(skip(service))]
async fn deposit(State(service): State<Service>, Path((account, amount)): Path<(i64, u32)>) -> Result<String, Failure> {
    let lock = service.locks.lock(format!("accounts/{account}")).group("accounts");
    let lock = lock.wait_at_most(Duration::from_secs(5)).max_hold(Duration::from_secs(30));
    let guard = lock.acquire().await?;
    let balance = add(&service.database, &guard, account, amount).await?;
    // The write is committed, so a failed release must not make the caller repeat the deposit.
    if let Err(error) = guard.release().await {
        tracing::warn!(error = %error.chain(), "could not release the lock");
    }
    tracing::info!(balance, "deposited");
    Ok(format!("{balance}\n"))
}

/// Both the read and the write carry the token, so the database refuses a holder that was paused between them.
async fn add(database: &PgPool, held: &Held, account: i64, amount: u32) -> dlocks::Result<i64> {
    let resource = held.key().as_str();
    let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = $1").bind(account);
    let balance: Option<i64> =
        fence::run(database, resource, held.token(), async |db| read.fetch_optional(db).await).await?;

    // A real service would call another system here, which is too slow for a transaction.
    let balance = balance.unwrap_or(0) + i64::from(amount);

    let write = sqlx::query("INSERT INTO accounts VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET balance = $2");
    fence::run(database, resource, held.token(), async |db| write.bind(account).bind(balance).execute(db).await)
        .await?;
    Ok(balance)
}

struct Failure(dlocks::Error);

impl From<dlocks::Error> for Failure {
    fn from(error: dlocks::Error) -> Self {
        tracing::warn!(error = %error.chain(), "the request failed");
        Self(error)
    }
}

/// The error's own text names hosts and other holders, so only the log gets it.
impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        match self.0.kind() {
            ErrorKind::TimedOut | ErrorKind::LeaseLost => {
                (StatusCode::CONFLICT, [(header::RETRY_AFTER, "1")], "the account is busy; nothing was changed\n")
                    .into_response()
            }
            ErrorKind::Unavailable => {
                (StatusCode::SERVICE_UNAVAILABLE, "a store is down; check the balance later\n").into_response()
            }
            _ => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        }
    }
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
