//! With the default URL, the events of a healthy deployment fail no call and cost no lock.

use crate::servers::RIGHTS;
use crate::*;
use dlock_fixtures::{RedisCluster, RedisSentinels};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

/// No server fails over by itself, however busy the machine is.
const NEVER: Duration = Duration::from_secs(600);
/// Long enough for the client to read the replicas again.
const AFTER_EVENT: Duration = Duration::from_millis(2_500);

/// A client that holds one lock, and takes another again and again. In a cluster, both are on the first primary.
struct Load {
    url: String,
    held: LockGuard,
    grants: Arc<AtomicUsize>,
    is_over: Arc<AtomicBool>,
    /// Ends with the longest time between two grants.
    task: JoinHandle<Duration>,
}

impl Load {
    /// With `is_strict`, no call may fail. Otherwise, a call may wait, but must not lose its lock.
    async fn start(url: &str, is_strict: bool) -> Self {
        let locks = connect(url).await;
        let held = locks.lock("{b}held").ttl(Duration::from_secs(9)).acquire().await.unwrap();
        let grants = Arc::new(AtomicUsize::new(0));
        let is_over = Arc::new(AtomicBool::new(false));
        let count = grants.clone();
        let must_end = is_over.clone();
        let task = tokio::spawn(async move {
            let mut last = Instant::now();
            let mut longest = Duration::ZERO;
            while !must_end.load(SeqCst) {
                let lock = locks.lock(format!("{{b}}{}", count.load(SeqCst)));
                let guard =
                    if is_strict { lock.try_acquire().await.unwrap().unwrap() } else { lock.acquire().await.unwrap() };
                longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
                tokio::time::sleep(Duration::from_millis(20)).await;
                guard.release().await.unwrap();
                count.fetch_add(1, SeqCst);
            }
            longest
        });
        Self { url: url.to_owned(), held, grants, is_over, task }
    }

    /// Also lets a new client take a lock.
    async fn survives(&self, event: &str) {
        println!("{event}");
        let newcomer = connect(&self.url).await;
        newcomer.lock("{b}new").try_acquire().await.unwrap().unwrap().release().await.unwrap();
        tokio::time::sleep(AFTER_EVENT).await;
        let before = self.grants.load(SeqCst);
        eventually(event, async || self.grants.load(SeqCst) > before || self.task.is_finished()).await;
        assert!(!self.task.is_finished(), "a call has failed after this: {event}");
        self.held.check().unwrap();
    }

    async fn finish(self) {
        self.is_over.store(true, SeqCst);
        let longest = self.task.await.unwrap();
        self.held.release().await.unwrap();
        println!("grants have paused for {longest:?}");
        assert!(longest <= Duration::from_secs(4), "[delay] grants have paused for {longest:?}");
    }
}

fn sentinels(replicas: usize, options: &RedisOptions) -> RedisSentinels {
    RedisSentinels::start(replicas, NEVER, options, &RedisOptions::default())
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_hangs_fails_no_call_whatever_the_user_may_run() {
    let users = ["all +info", "blind", "hasty +info -wait"].map(|user| {
        let (name, rights) = user.split_once(' ').unwrap_or((user, "-info"));
        format!("{name} on nopass {RIGHTS} {rights}")
    });
    let deployment = sentinels(2, &RedisOptions { users: users.to_vec(), ..RedisOptions::default() });
    let mut loads = Vec::new();
    for (database, name) in ["all", "blind", "hasty"].into_iter().enumerate() {
        let url = deployment.url().replace("//", &format!("//{name}:any@"));
        loads.push(Load::start(&format!("{url}/{database}?prefix=billing"), true).await);
    }
    deployment.servers[1].pause();
    futures_util::future::join_all(loads.iter().map(|load| load.survives("a replica hangs"))).await;
    for load in loads {
        load.finish().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: each event takes seconds"]
async fn replicas_and_sentinels_hang_restart_and_join() {
    let options = RedisOptions::default();
    let mut deployment = sentinels(2, &options);
    let port = deployment.servers[0].port().to_string();
    let load = Load::start(&deployment.url(), true).await;
    deployment.sentinels[0].pause();
    load.survives("a Sentinel hangs").await;
    deployment.servers[1].pause();
    load.survives("a replica hangs too").await;
    blocking(|| deployment.sentinels[0].restart());
    load.survives("the Sentinel restarts").await;
    blocking(|| deployment.servers[1].restart());
    deployment.servers[1].expect_ok(&["REPLICAOF", "127.0.0.1", &port]);
    load.survives("the replica restarts").await;
    let _replica = RedisServer::start_for_replication(&options, &["--replicaof", "127.0.0.1", &port]);
    load.survives("a replica joins").await;
    let _sentinel = RedisServer::start_sentinel(&options, &format!("sentinel monitor locks 127.0.0.1 {port} 2\n"));
    load.survives("a Sentinel joins").await;
    load.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_of_a_cluster_hangs_and_restarts() {
    let mut cluster = RedisCluster::start(3, 1, NEVER, &RedisOptions::default());
    let load = Load::start(&cluster.url(), true).await;
    cluster.servers[3].pause();
    load.survives("the replica hangs").await;
    blocking(|| cluster.servers[3].restart());
    load.survives("the replica restarts and joins").await;
    load.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_failover_of_sentinel_loses_no_lock() {
    let deployment = sentinels(2, &RedisOptions::default());
    let load = Load::start(&deployment.url(), false).await;
    blocking(|| deployment.fail_over());
    load.survives("a replica takes over").await;
    load.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_failover_of_a_cluster_loses_no_lock() {
    let cluster = RedisCluster::start(3, 1, NEVER, &RedisOptions::default());
    let load = Load::start(&cluster.url(), false).await;
    cluster.servers[3].expect_ok(&["CLUSTER", "FAILOVER"]);
    eventually("the replica has taken over", async || cluster.primary_of("{b}held", 1) == Some(3)).await;
    load.survives("a replica takes over").await;
    load.finish().await;
}
