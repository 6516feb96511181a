//! Opens a store from a URL.

use crate::adopt::adopt;
use crate::config::{MYSQL_CAPABILITIES, POSTGRES_CAPABILITIES};
use crate::connections;
use crate::connections::login::Login;
use crate::database::SqlDatabase;
use crate::lock_table::LockTable;
use crate::options::SqlOptions;
use crate::store::{MySqlStore, PostgresStore, SqlStore};
use crate::url::environment::{environment, is_postgres};
use crate::url::parameters;
use crate::url::target::{Target, database, has_login_file};
use crate::urls::TABLE;
use async_trait::async_trait;
use dlock_core::backend::record::{Connect, RecordBackend};
use dlock_core::backend::{Capabilities, Driver, LockBackend};
use dlock_core::{Result, StoreUrl};
use futures_util::FutureExt;
use sqlx::{Pool, Postgres};
use std::sync::Arc;

/// The driver for `postgres:`, `postgresql:`, `mysql:` and `mariadb:` URLs.
pub fn driver() -> Driver {
    driver_for_any_caller::<Postgres>(None).with_registry_only(parameters::SELECTING)
}

/// Like [`driver`], but sends its statements through the application's own `sqlx` 0.9 pool: see
/// [`SqlStore::from_pool`].
///
/// The pool serves each URL that names the pool's host, port, database and user, or omits them, as
/// `postgres://?prefix=shop` does. The pool's password and TLS settings then apply instead of the URL's. Any other URL,
/// such as the other half of a move, gets connections of its own.
pub fn driver_with<DB: SqlDatabase>(pool: Pool<DB>) -> Driver {
    driver_for_any_caller(Some(pool)).with_registry_only(parameters::SELECTING)
}

pub(crate) fn driver_for_any_caller<DB: SqlDatabase>(pool: Option<Pool<DB>>) -> Driver {
    let pool_for_init = pool.clone();
    let has_own_connections = pool.is_none();
    Driver::from_table(&TABLE, move |url| connect(url, pool.clone()).boxed())
        .with_init(move |url| init(url, pool_for_init.clone()).boxed())
        .with_own_thread(has_own_connections)
        .with_login()
        .with_changing_credentials(move |url| has_own_connections && has_login_file(url, &environment))
        .with_tls_aliases()
        .with_aliases(parameters::ALIASES)
        .with_ignored(&parameters::IGNORED.split(' ').collect::<Vec<_>>())
        .with_refused(parameters::REFUSED)
}

async fn connect<DB: SqlDatabase>(url: StoreUrl, pool: Option<Pool<DB>>) -> Result<Arc<dyn LockBackend>> {
    Ok(match through_pool(&url, pool).await? {
        Some(table) => Arc::new(RecordBackend::with_store(SqlStore::open(table).await?)),
        None if is_postgres(&url) => Arc::new(RecordBackend::with_store(PostgresStore::connect(&url).await?)),
        None => Arc::new(RecordBackend::with_store(MySqlStore::connect(&url).await?)),
    })
}

async fn init<DB: SqlDatabase>(url: StoreUrl, pool: Option<Pool<DB>>) -> Result<String> {
    match through_pool(&url, pool).await? {
        Some(table) => table.init().await,
        None if is_postgres(&url) => PostgresStore::init(&url).await,
        None => MySqlStore::init(&url).await,
    }
}

/// Returns `None` unless the application's pool leads to the URL's database.
async fn through_pool<DB: SqlDatabase>(url: &StoreUrl, pool: Option<Pool<DB>>) -> Result<Option<Arc<LockTable<DB>>>> {
    let Some(pool) = pool else { return Ok(None) };
    if !DB::URL_SCHEMES.contains(&url.scheme()) || !DB::endpoint(&pool.connect_options()).serves(url)? {
        tracing::info!(
            %url,
            "opening separate connections, because the pool has another server, database, user or options"
        );
        return Ok(None);
    }
    Ok(Some(adopt(pool, SqlOptions::of(url)?, database(url)?.is_some()).await?))
}

fn with_own_pool<DB: SqlDatabase>(url: &StoreUrl) -> Result<Arc<LockTable<DB>>> {
    let url = &driver().translate(url)?;
    let options = SqlOptions::of(url)?;
    let target = Target::of(url, &environment)?;
    Ok(Arc::new(LockTable::new(connections::pool(&target, &options), options, Some(Login::new(url, &target)))))
}

impl<DB: SqlDatabase> SqlStore<DB> {
    /// Connects to the database that a `postgres://` or `mysql://` URL specifies. If PostgreSQL has just promoted an
    /// asynchronous standby, waits until it may grant locks with the URL's `ttl`, but for at most a minute.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if the URL is wrong, or if the database does not respond within `op_timeout`. Also fails if the table is
    /// missing or has a different schema version.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::open(with_own_pool(url)?).await
    }

    /// Creates or upgrades the tables in the database at the given URL. Returns a message for `dlock init`.
    ///
    /// If the table has 10,000 rows of unused locks, also adds the index for listings while other clients keep running.
    /// That may take minutes, and a warning in the log then says why. If the index is not ready afterwards, the message
    /// says so.
    ///
    /// # Cancel safety
    /// If the future is dropped, MySQL may have created only some of the tables. Call `init` again to create the rest.
    ///
    /// # Errors
    /// Fails if the database does not respond within `op_timeout`, or if the user is not allowed to create tables.
    pub async fn init(url: &StoreUrl) -> Result<String> {
        with_own_pool::<DB>(&url.with_prefix_handled())?.init().await
    }
}

#[async_trait]
impl Connect for PostgresStore {
    const CAPABILITIES: Capabilities = POSTGRES_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
    }
}

#[async_trait]
impl Connect for MySqlStore {
    const CAPABILITIES: Capabilities = MYSQL_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
    }
}
