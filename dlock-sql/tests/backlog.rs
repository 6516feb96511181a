//! Tests a client that has more requests than connections.
#![allow(clippy::unwrap_used)]

mod common;

use common::{Server, connect};
use dlock_core::backend::record::{Change, Record, RecordStore};
use dlock_core::{Clock, Effect, ErrorKind, FencingToken, LockKey, Locks, Result};
use dlock_fixtures::{Relay, warnings};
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
        let locks = connect(&format!("{}?create=true", relay.url(&server.url()))).await.unwrap();
        let jobs: JoinSet<_> = (0..1_000).map(|number| locks.lock(format!("k{number}")).run(async |_| {})).collect();
        jobs.join_all().await.into_iter().for_each(Result::unwrap);
    }
}

/// Characters that are special in SQL or JSON.
const LABEL: &str = "it's a \"label\" \\ $1 é\t";

fn keys() -> Vec<String> {
    (0..100).map(|number| format!("k/{number}")).chain(["it's $1 \\ \"é\" 🔒".to_owned(), "K/1 ".to_owned()]).collect()
}

async fn use_once(locks: &Locks, key: &str) -> Result<FencingToken> {
    let guard = locks.lock(key).label(LABEL).acquire().await?;
    let token = guard.token();
    guard.release().await.map(|()| token)
}

#[tokio::test]
async fn requests_that_gather_share_a_statement() {
    warnings::take();
    for server in Server::both() {
        let relay = Relay::slow(server.port(), Duration::from_millis(30));
        let keys = keys();
        let mut tokens = vec![FencingToken(0); keys.len()];
        // The first client inserts the rows, and the others find them idle.
        for has_pooler in [false, false, true] {
            let url = format!("{}?create=true&tls=disable&op_timeout=1m&pooler={has_pooler}", relay.url(&server.url()));
            let locks = connect(&url).await.unwrap();
            relay.take_exchanges();
            let guards = join_all(keys.iter().map(|key| locks.lock(key).label(LABEL).acquire())).await;
            let guards: Vec<_> = guards.into_iter().map(Result::unwrap).collect();
            let hex = if let Server::Postgres(_) = server {
                "encode(convert_to(record, 'UTF8'), 'hex')"
            } else {
                "HEX(record)"
            };
            let rows =
                server.sql(&format!("SELECT {hex} FROM dlock_locks WHERE holders <> '' AND expires IS NOT NULL"));
            assert_eq!(rows.lines().count(), keys.len());
            for row in rows.lines() {
                let text: Vec<_> =
                    (0..row.len()).step_by(2).map(|at| u8::from_str_radix(&row[at..at + 2], 16).unwrap()).collect();
                let record = Record::decode(&text).unwrap();
                assert_eq!((record.encode().into_bytes(), record.holders[0].entry.label.as_str()), (text, LABEL));
            }
            for (guard, last) in guards.iter().zip(&mut tokens) {
                assert!(std::mem::replace(last, guard.token()) < guard.token());
            }
            join_all(guards.into_iter().map(|guard| guard.release())).await.into_iter().for_each(Result::unwrap);
            assert!(relay.exchanges() < keys.len(), "{} exchanges for {} locks", relay.exchanges(), keys.len());
        }
        assert_eq!(warnings::take(), "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_bad_key_fails_alone() {
    let servers = Server::both();
    let mut clients = Vec::new();
    let mut locked_rows = Vec::new();
    for server in &servers {
        let locks = connect(&format!("{}?create=true&op_timeout=8s", server.url())).await.unwrap();
        use_once(&locks, "k/7").await.unwrap();
        server.sql("ALTER TABLE dlock_locks ADD CONSTRAINT not_eight CHECK (dlock_locks.key <> 'k/8')");
        server.sql("INSERT INTO dlock_locks VALUES ('k/9', 1, '{ no record', '', NULL, 0, '2020-01-01')");
        locked_rows.push(common::lock_row(server).await);
        clients.push(locks);
    }
    let check = async |locks: &Locks, key: &str| {
        let used = use_once(locks, key).await;
        match key {
            "k/7" | "k/8" => assert!(used.is_err(), "{key}"),
            "k/9" => assert_eq!(used.unwrap_err().kind(), ErrorKind::Corrupt),
            _ => assert!(used.is_ok(), "{key}: {used:?}"),
        }
    };
    let keys = keys();
    join_all(clients.iter().map(|locks| join_all(keys.iter().map(|key| check(locks, key))))).await;
    drop(locked_rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_with_the_same_keys_exclude_each_other_and_never_deadlock() {
    for server in Server::both() {
        let url = format!("{}?create=true&op_timeout=1m", server.url());
        let mut clients = Vec::new();
        for has_pooler in [false, false, true] {
            clients.push(connect(&format!("{url}&pooler={has_pooler}")).await.unwrap());
        }
        for round in 0..6 {
            let holders: Vec<_> = (0..40).map(|_| std::sync::Mutex::new((false, FencingToken(0)))).collect();
            let hold = async |locks: &Locks, number: usize| {
                let guard = locks.lock(format!("{}/{number}", round / 2)).acquire().await.unwrap();
                let (was_held, last) = std::mem::replace(&mut *holders[number].lock().unwrap(), (true, guard.token()));
                assert!(!was_held && last < guard.token(), "two holders, or a token that did not grow");
                tokio::task::yield_now().await;
                holders[number].lock().unwrap().0 = false;
                guard.release().await.unwrap();
            };
            let steps = clients.iter().zip([1, 39, 7]);
            let calls = (0..40).flat_map(|call| steps.clone().map(move |(locks, step)| (locks, call * step % 40)));
            join_all(calls.map(|(locks, number)| hold(locks, number))).await;
        }
        join_all(clients.iter().map(Locks::close)).await.into_iter().for_each(Result::unwrap);
        let deadlocks = match server {
            Server::Postgres(_) => "SELECT sum(deadlocks) FROM pg_stat_database",
            Server::MariaDb(_) => "SELECT count FROM information_schema.innodb_metrics WHERE name = 'lock_deadlocks'",
        };
        assert_eq!(server.sql(deadlocks), "0");
    }
}
