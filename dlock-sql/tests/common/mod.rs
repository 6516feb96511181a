//! A database server, and clients for it.
//!
//! In MySQL, the column name `key` needs quotes, because it is a reserved word. The tests write `dlock_locks.key`
//! instead, which needs no quotes.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, reason = "each test file uses its part")]

use dlock_core::backend::LockBackend;
use dlock_core::{Locks, Registry, Result};
use dlock_fixtures::{MariaDbServer, PostgresServer};
use std::sync::Arc;

#[derive(Debug)]
pub enum Server {
    Postgres(PostgresServer),
    MariaDb(MariaDbServer),
}

impl Server {
    pub fn postgres() -> Self {
        Self::Postgres(PostgresServer::start())
    }

    pub fn mariadb() -> Self {
        Self::MariaDb(MariaDbServer::start())
    }

    pub fn both() -> [Self; 2] {
        [Self::postgres(), Self::mariadb()]
    }

    /// The URL for the administrator.
    pub fn url(&self) -> String {
        match self {
            Self::Postgres(server) => server.url(),
            Self::MariaDb(server) => server.url(),
        }
    }

    /// The URL for another user, such as `worker` or `worker:password`.
    pub fn url_as(&self, user: &str) -> String {
        let url = self.url();
        let (scheme, rest) = url.split_once("://").unwrap();
        format!("{scheme}://{user}@{}", rest.split_once('@').unwrap().1)
    }

    pub fn port(&self) -> u16 {
        match self {
            Self::Postgres(server) => server.port(),
            Self::MariaDb(server) => server.port(),
        }
    }

    pub fn sql(&self, sql: &str) -> String {
        match self {
            Self::Postgres(server) => server.sql(sql),
            Self::MariaDb(server) => server.sql(sql),
        }
    }

    pub fn kill(&mut self) {
        match self {
            Self::Postgres(server) => server.kill(),
            Self::MariaDb(server) => server.kill(),
        }
    }

    pub fn restart(&mut self) {
        match self {
            Self::Postgres(server) => server.restart(),
            Self::MariaDb(server) => server.restart(),
        }
    }
}

pub async fn connect(url: &str) -> Result<Locks> {
    Registry::new().with(dlock_sql::driver()).connect(url).await
}

pub async fn connect_backend(url: &str) -> Result<Arc<dyn LockBackend>> {
    Registry::new().with(dlock_sql::driver()).connect_backend(&url.parse()?).await
}

/// Locks the row of `k/7` until the returned value is dropped.
pub async fn lock_row(server: &Server) -> Box<dyn std::any::Any + Send> {
    uncommitted(server, "SELECT 1 FROM dlock_locks WHERE dlock_locks.key = 'k/7' FOR UPDATE").await
}

/// Runs a statement in a transaction that stays open until the returned value is dropped.
pub async fn uncommitted(server: &Server, sql: &'static str) -> Box<dyn std::any::Any + Send> {
    if let Server::Postgres(_) = server {
        let mut transaction = sqlx::PgPool::connect(&server.url()).await.unwrap().begin().await.unwrap();
        sqlx::raw_sql(sql).execute(&mut *transaction).await.unwrap();
        Box::new(transaction)
    } else {
        let mut transaction = sqlx::MySqlPool::connect(&server.url()).await.unwrap().begin().await.unwrap();
        sqlx::raw_sql(sql).execute(&mut *transaction).await.unwrap();
        Box::new(transaction)
    }
}
