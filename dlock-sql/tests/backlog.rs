//! Tests a client that has more statements than its connections can run in time.
#![allow(clippy::unwrap_used)]

mod common;

use common::Server;
use dlock_core::record::{Change, Record, RecordStore};
use dlock_core::{Clock, Effect, LockKey};
use dlock_fixtures::Relay;
use dlock_sql::PostgresStore;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::task::JoinSet;

#[tokio::test(flavor = "multi_thread")]
async fn statement_is_not_sent_if_too_little_time_is_left() {
    let server = Server::postgres();
    let store = PostgresStore::connect(&format!("{}?create=true&pool=2", server.url()).parse().unwrap()).await.unwrap();
    server.sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.1); RETURN NEW; END';
         CREATE TRIGGER slow BEFORE INSERT ON dlock_locks FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    let attempts = join_all((0..200).map(async |number| {
        let key = LockKey::new(format!("k{number}")).unwrap();
        let answer_by = Clock::system().now() + Duration::from_secs(4);
        store.swap(&Change { key, expected: None, next: Record::default(), granted: Vec::new(), answer_by }).await
    }));
    let errors: Vec<_> = attempts.await.into_iter().filter_map(Result::err).collect();
    assert!((1..200).contains(&errors.len()), "{} of 200 requests failed", errors.len());
    for error in errors {
        assert_eq!(error.effect(), Effect::NotApplied, "a statement was sent and timed out: {}", error.chain());
        assert!(error.chain().contains("connections of the pool"), "{}", error.chain());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_of_keys_over_a_slow_link_is_served() {
    for server in Server::both() {
        let relay = Relay::slow(server.port(), Duration::from_millis(50));
        let locks = common::connect(&format!("{}?create=true", relay.url(&server.url()))).await.unwrap();
        let jobs: JoinSet<_> = (0..1_000).map(|number| locks.lock(format!("k{number}")).run(async |_| {})).collect();
        jobs.join_all().await.into_iter().for_each(Result::unwrap);
    }
}
