//! A client that has met a server that hangs leaves no file descriptor behind.

use crate::*;
use dlock_fixtures::{RedisCluster, RedisSentinels};

/// Has the URLs for the process that counts its descriptors.
const URLS: &str = "DLOCK_TEST_HANGING_URLS";

fn descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

/// What a health probe does.
async fn probe(url: &str) {
    let inspect = async { try_connect(url).await?.inspect("a").await };
    assert!(!matches!(tokio::time::timeout(Duration::from_millis(700), inspect).await, Ok(Ok(_))), "{url}");
}

async fn count_after_probes(urls: &str) {
    // A process keeps the descriptor of its first timer.
    dlock_core::Clock::system().sleep(Duration::from_millis(50)).await;
    let before = descriptors();
    futures_util::future::join_all(urls.lines().flat_map(|url| [url; 3]).map(probe)).await;
    eventually("the descriptors are closed", async || descriptors() <= before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_that_hangs_fails_or_is_dropped_leaves_no_descriptor() {
    if let Ok(urls) = std::env::var(URLS) {
        return count_after_probes(&urls).await;
    }
    let options = RedisOptions::default();
    let single = RedisServer::start();
    let cluster = RedisCluster::start(2, 0, 10 * PATIENCE, &options);
    let sentinels = RedisSentinels::start(0, 10 * PATIENCE, &options, &options);
    assert_eq!(cluster.primary_of("a", 0), Some(1));
    [&single, &cluster.servers[1], &sentinels.servers[0]].into_iter().for_each(RedisServer::pause);
    // A dropped `connect` does not linger until its timeout.
    let mut urls = format!("{}?op_timeout=5m&own_thread=false\n", single.url());
    for url in [single.url(), cluster.servers[0].url(), sentinels.url()] {
        for timeout in ["100ms", "3s"] {
            for client in ["lazy=false", "lazy=true", "own_thread=false"] {
                urls += &format!("{url}?op_timeout={timeout}&{client}\n");
            }
        }
    }
    // The other tests of this process open descriptors too.
    let mut alone = std::process::Command::new(std::env::current_exe().unwrap());
    alone.args(["--exact", "descriptors::connect_that_hangs_fails_or_is_dropped_leaves_no_descriptor"]);
    let report = String::from_utf8(blocking(|| alone.env(URLS, urls).output()).unwrap().stdout).unwrap();
    assert!(report.contains("ok. 1 passed"), "{report}");
}
