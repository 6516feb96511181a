//! A server that also has an application's data, and clients that only look.

use crate::*;
use dlock_core::backend::Driver;
use dlock_core::{Config, HolderId, LockInfo, StoreUrl};
use dlock_fixtures::{RedisCluster, RedisService, Relay, needed};
use dlock_redis::Survey;
use futures_util::TryStreamExt;

async fn observer(driver: Driver, url: &str) -> Locks {
    let config = Config::new(url.parse::<StoreUrl>().unwrap().read_only());
    Registry::new().with(driver).connect_with(&config).await.unwrap()
}

async fn list(locks: &Locks) -> Vec<LockInfo> {
    let mut all: Vec<_> = locks.list("").try_collect().await.unwrap();
    all.sort_by_key(|lock| lock.key.clone());
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_value_is_never_shown_and_can_be_broken() {
    let server = RedisServer::start();
    let service = RedisService::start(&[]);
    for url in [server.url(), service.url()] {
        let mut raw = redis::Client::open(url.as_str()).unwrap().get_connection().unwrap();
        let locks = connect(&url).await;
        let observer = observer(dlock_redis::driver(), &url).await;
        for (value, expiry) in
            [(PASSWORD.as_bytes(), &[][..]), (b"\xffhunter2", &["EX", "600"]), (b"", &[]), (b"42|17|3|done", &[])]
        {
            redis::cmd("SET").arg("k").arg(value).arg(expiry).exec(&mut raw).unwrap();
            let error = locks.lock("k").wait_at_most(Duration::ZERO).acquire().await.unwrap_err();
            check_error(&error, ErrorKind::TimedOut, "other-");
            let holder = locks.inspect("k").await.unwrap().holders.remove(0);
            assert_eq!(holder.is_foreign_data, expiry.is_empty());
            let seen = observer.inspect("k").await.unwrap().holders.remove(0);
            assert_eq!((&seen.id, seen.is_foreign_data), (&holder.id, holder.is_foreign_data));
            assert!(locks.break_lock("k", &holder.id).await.unwrap());
        }
        redis::cmd("SET").arg(&["known", "token"]).exec(&mut raw).unwrap();
        assert!(locks.break_lock("known", &HolderId::from_store("token")).await.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn user_who_may_only_read_sees_what_a_writer_sees() {
    let users = vec!["monitor on nopass %R~* resetchannels +@read +cluster|slots".to_owned()];
    let options = RedisOptions { users, ..RedisOptions::default() };
    let server = RedisServer::start_with(&options);
    let cluster = RedisCluster::start(3, 0, PATIENCE, &options);
    for url in [server.url(), cluster.url()] {
        let locks = connect(&url).await;
        let mut guards = Vec::new();
        for lock in [
            locks.lock("a}b").label("x|\"ü"),
            locks.lock("s").shared(),
            locks.lock("s").shared(),
            locks.lock("p").permits(2),
        ] {
            guards.push(lock.acquire().await.unwrap());
        }
        let _waiters = [enqueue(&url, "a}b").await, enqueue(&url, "a}b").await, enqueue(&url, "s").await];
        let observer = observer(dlock_redis::driver(), &url.replace("//", "//monitor:any@")).await;
        let mut views = [list(&locks).await, list(&observer).await];
        for holder in views.iter_mut().flatten().flat_map(|lock| &mut lock.holders) {
            assert!(holder.remaining.take().unwrap() <= Duration::from_secs(30));
        }
        assert_eq!(views[0].len(), 3);
        assert_eq!(views[0], views[1]);
        assert!(!observer.inspect("free").await.unwrap().is_held());
    }
    let observer = observer(dlock_redis::driver(), &server.url()).await;
    for (write, key, value, kind) in [
        ("SET", "k", "~v3|", ErrorKind::Unsupported),
        ("SET", "{k}\tfence", "x", ErrorKind::Corrupt),
        ("RPUSH", "k", "x", ErrorKind::Corrupt),
    ] {
        server.expect_ok(&["FLUSHALL"]);
        server.command(&[write, key, value]);
        assert_eq!(observer.inspect("k").await.unwrap_err().kind(), kind);
    }
}

/// Returns the application's keys whose counters for eviction a listing has changed.
async fn touched_by_a_listing(options: RedisOptions) -> Vec<&'static str> {
    let counts_each_use = ["--maxmemory-policy", "allkeys-lfu", "--lfu-log-factor", "0", "--lfu-decay-time", "0"];
    let server = RedisServer::start_with(&options.with_settings(&counts_each_use));
    let long = "x".repeat(200);
    server.expect_ok(&["SET", "lasting", &long]);
    server.expect_ok(&["SET", "monthly", &long, "EX", "2600000"]);
    server.expect_ok(&["SET", "short", "x", "EX", "600"]);
    server.expect_ok(&["SET", "like-a-lock", &long, "EX", "600"]);
    let uses = |key: &str| server.command(&["OBJECT", "FREQ", key]).parse::<u8>().unwrap();
    let unused = uses("short");
    let locks = connect(&server.url()).await;
    let _guard = locks.lock("k").label("").ttl(dlock_core::Ttl::MAX_DURATION).acquire().await.unwrap();
    assert_eq!(list(&locks).await.len(), 1);
    let before = uses("k");
    locks.inspect("k").await.unwrap();
    assert!(uses("k") > before, "the client's own requests no longer count as a use");
    ["lasting", "monthly", "short", "like-a-lock"].into_iter().filter(|key| uses(key) > unused).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_reads_only_keys_that_could_be_locks() {
    let touched = touched_by_a_listing(RedisOptions::default()).await;
    assert!(touched.iter().all(|key| *key == "like-a-lock"), "{touched:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: needs Valkey"]
async fn listing_touches_no_key_on_a_current_server() {
    let options = RedisOptions { program: Some(needed("valkey-server").into()), ..RedisOptions::default() };
    assert_eq!(touched_by_a_listing(options).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn survey_stops_searching_when_its_share_is_used_and_still_reads_known_locks() {
    // Without `TIME`, the survey charges whole round trips, so a slow link uses up its share.
    let users = vec!["monitor on nopass ~* +@read".to_owned()];
    let server = RedisServer::start_with(&RedisOptions { users, ..RedisOptions::default() });
    let relay = Relay::slow(server.port(), Duration::from_millis(20));
    let guard = connect(&server.url()).await.lock("k").acquire().await.unwrap();
    let survey = Survey::default();
    let url = relay.url(&server.url()).replace("//", "//monitor:any@");
    let observer = observer(survey.driver(), &format!("{url}?op_timeout=1m")).await;
    assert_eq!(survey.complete_as_of(), None);
    for _ in 0..20 {
        assert_eq!(list(&observer).await.len(), 1);
    }
    let statistics = server.command(&["INFO", "commandstats"]);
    let scans: u32 =
        statistics.split_once("cmdstat_scan:calls=").unwrap().1.split(',').next().unwrap().parse().unwrap();
    assert!(scans < 10, "{scans} scans");
    assert!(scans == 1 || survey.complete_as_of().is_some());
    assert!(survey.pause() > Duration::ZERO);
    guard.release().await.unwrap();
    assert_eq!(list(&observer).await, []);
}
