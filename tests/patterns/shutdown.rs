//! A process that ends many elections while its server is frozen waits about one `op_timeout` (rule T9).

use dlock_fixtures::{Store, with_parameters};
use dlocks::ErrorKind;
use futures_util::TryStreamExt;
use std::time::{Duration, Instant};

const OP_TIMEOUT: Duration = Duration::from_secs(2);
const ELECTIONS: usize = 64;

#[tokio::test(flavor = "multi_thread")]
async fn on_etcd() {
    shutdown_waits_once("etcd").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_redis() {
    shutdown_waits_once("redis-volatile").await;
}

async fn shutdown_waits_once(store: &str) {
    let (server, url) = Store::named(store).unwrap().start();
    let other = dlocks::connect(&url).await.unwrap();
    let keys = || (0..ELECTIONS).map(|number| format!("shard/{number}"));
    let _leaders = other.all(keys().step_by(2)).acquire().await.unwrap();
    let locks = dlocks::connect(&with_parameters(&url, "op_timeout=2s")).await.unwrap();
    let _held = locks.lock("held").acquire().await.unwrap();
    let candidates: Vec<_> = keys().map(|key| locks.election(key).spawn("here", |held| held.resigning())).collect();
    let end = Instant::now() + Duration::from_secs(60);
    loop {
        let found: Vec<_> = other.list("shard/").try_collect().await.unwrap();
        let standbys = found.iter().flat_map(|info| info.waiters.iter().flatten()).count();
        if standbys + candidates.iter().filter(|candidate| candidate.is_leader()).count() == ELECTIONS {
            break;
        }
        assert!(Instant::now() < end, "not all candidates lead or stand by");
    }
    server.pause();
    let began = Instant::now();
    for (number, candidate) in candidates.iter().enumerate() {
        let resigned =
            if number < 8 { candidate.resign_within(OP_TIMEOUT / 2).await } else { candidate.resign().await };
        assert_eq!(resigned.err().map(|error| error.kind()), (number % 2 == 1).then_some(ErrorKind::Unavailable));
    }
    assert_eq!(locks.close().await.unwrap_err().kind(), ErrorKind::Unavailable);
    let took = began.elapsed();
    println!("{store}: the shutdown took {took:?}");
    // Even a quarter of a second for each call would take twice this time.
    assert!(took >= OP_TIMEOUT && took < OP_TIMEOUT * 4, "{took:?}");
    server.resume();
}
