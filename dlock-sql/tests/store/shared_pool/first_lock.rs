//! A lazy client connects at its first lock, when the service's handlers have already used the pool.

use super::{Database, client, on_all, pool_of};
use crate::common::{Server, connect};
use dlock_core::{ErrorKind, Locks, Registry};
use dlock_fixtures::warnings;
use sqlx::{MySql, Pool, Postgres};

fn registry<DB: Database>(pool: &Pool<DB>) -> Registry {
    Registry::new().with(dlock_sql::driver_with(pool.clone()))
}

async fn is_busy(locks: &Locks) -> bool {
    locks.lock("k").try_acquire().await.unwrap().is_none()
}

fn tables_in(server: &Server, schema: &str) -> String {
    server.sql(&format!("SELECT count(*) FROM information_schema.tables WHERE table_schema = '{schema}'"))
}

async fn switched_session_gets_no_second_table<DB: Database>(server: &Server) {
    server.sql("CREATE SCHEMA tenant");
    let url = format!("{}?create=true", server.url());
    let guard = connect(&url).await.unwrap().lock("k").acquire().await.unwrap();
    let pool = pool_of::<DB>(&server.url(), 1);
    let locks = registry(&pool).connect(&format!("{url}&lazy=true")).await.unwrap();
    on_all(&pool, &DB::switch_to("tenant")).await;
    let remedy = format!("table={}.dlock_locks", DB::home());
    for error in [
        locks.lock("k").try_acquire().await.unwrap_err(),
        registry(&pool).connect(&server.url()).await.unwrap_err(),
        Box::pin(registry(&pool).init(&server.url().parse().unwrap())).await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
        assert!(error.to_string().contains(&remedy), "{error}");
    }
    assert_eq!(tables_in(server, "tenant"), "0");
    assert!(is_busy(&registry(&pool).connect(&format!("{url}&{remedy}")).await.unwrap()).await);
    on_all(&pool, &DB::switch_to(DB::home())).await;
    assert!(is_busy(&locks).await);
    guard.release().await.unwrap();
}

async fn table_in_another_schema_can_be_used_on_purpose<DB: Database>(server: &Server) {
    server.sql("CREATE SCHEMA chosen");
    let url = format!("{}?create=true", server.url());
    let pool = pool_of::<DB>(&server.url(), 1);
    on_all(&pool, &DB::switch_to("chosen")).await;
    let by_name = registry(&pool).connect(&format!("{url}&table=chosen.dlock_locks")).await.unwrap();
    let guard = by_name.lock("k").acquire().await.unwrap();
    assert!(is_busy(&registry(&pool).connect(&url).await.unwrap()).await);
    guard.release().await.unwrap();
}

#[tokio::test]
async fn first_lock_creates_no_second_table_in_postgres() {
    let server = Server::postgres();
    Box::pin(switched_session_gets_no_second_table::<Postgres>(&server)).await;
    Box::pin(table_in_another_schema_can_be_used_on_purpose::<Postgres>(&server)).await;
}

#[tokio::test]
async fn first_lock_creates_no_second_table_in_mariadb() {
    // Other tests cause the same warning, so only this thread's count.
    let new_warnings = || warnings::take().matches("may be in the wrong database").count();
    new_warnings();
    let server = Server::mariadb();
    Box::pin(switched_session_gets_no_second_table::<MySql>(&server)).await;
    Box::pin(table_in_another_schema_can_be_used_on_purpose::<MySql>(&server)).await;

    // A URL with another database than the pool's gets its own connections.
    server.sql("CREATE SCHEMA locks");
    let pool = pool_of::<MySql>(&server.url(), 1);
    on_all(&pool, "USE tenant").await;
    registry(&pool).connect(&format!("{}?create=true", server.url().replace("/test", "/locks"))).await.unwrap();
    assert_eq!([tables_in(&server, "locks"), tables_in(&server, "tenant")], ["2", "0"]);

    // A URL without a database leaves the choice to the session.
    assert_eq!(new_warnings(), 0);
    client(&pool, "").await.unwrap();
    assert_eq!(tables_in(&server, "tenant"), "2");
    assert_eq!(new_warnings(), 1);
}
