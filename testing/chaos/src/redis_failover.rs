//! Redis with Sentinel and Redis Cluster. The nemesis sees each deployment as one server, and each fault of that server
//! is a failover:
//!
//! - A kill hits a primary, and lasts at least until a replica has taken over.
//! - A pause promotes a replica, while the former primary keeps serving its clients. See [`Promotion`].

use dlock_fixtures::{RedisCluster, RedisOptions, RedisSentinels, RedisServer, TestServer, wait_until};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// How long a primary must be silent before a replica takes over.
const FAIL_AFTER: Duration = Duration::from_secs(1);
/// How long a primary grants locks that its replicas don't receive. Most leases are shorter, so the new primary finds
/// their locks free.
const HELD_BACK: Duration = Duration::from_millis(1_200);
const FAILOVER_LIMIT: Duration = Duration::from_secs(120);
const REPLICAS: usize = 2;

/// A way to deploy Redis, and how its clients connect.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deployment {
    is_cluster: bool,
    /// The query of the URL.
    parameters: &'static str,
    promotion: Promotion,
}

/// How a pause replaces a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Promotion {
    /// In turn, the primary hangs until it is replaced, and an operator asks for a failover.
    Ordinary,
    /// An operator promotes a replica whose link is down, and so discards writes. Only `wait_replicas` survives that.
    Forced,
}

/// The deployments by name. Those that accept the risk are controls, in which the checker must find two holders.
pub(crate) const DEPLOYMENTS: [(&str, Deployment); 6] = [
    ("redis-sentinel", Deployment { is_cluster: false, parameters: "", promotion: Promotion::Ordinary }),
    ("redis-cluster", Deployment { is_cluster: true, parameters: "", promotion: Promotion::Ordinary }),
    ("redis-sentinel-wait", Deployment::forced(false, "?wait_replicas=2")),
    ("redis-cluster-wait", Deployment::forced(true, "?wait_replicas=2")),
    ("redis-sentinel-control", Deployment::forced(false, "?allow_two_holders=failover")),
    ("redis-cluster-control", Deployment::forced(true, "?allow_two_holders=failover")),
];

impl Deployment {
    const fn forced(is_cluster: bool, parameters: &'static str) -> Self {
        Self { is_cluster, parameters, promotion: Promotion::Forced }
    }

    pub(crate) fn start(self) -> Box<dyn TestServer> {
        let options = RedisOptions::default();
        let servers = if self.is_cluster {
            Servers::Cluster(RedisCluster::start(3, REPLICAS, FAIL_AFTER, &options))
        } else {
            Servers::Sentinel(RedisSentinels::start(REPLICAS, FAIL_AFTER, &options, &options))
        };
        Box::new(Failovers { deployment: self, servers, killed: 0, count: AtomicUsize::new(0) })
    }

    /// The URL for a Sentinel or a cluster node at this port. Clients reach the primaries directly.
    pub(crate) fn url(self, port: u16) -> String {
        let Self { is_cluster, parameters, .. } = self;
        let (variant, service) = if is_cluster { ("", "") } else { ("+sentinel", RedisSentinels::SERVICE) };
        format!("redis{variant}://127.0.0.1:{port}/{service}{parameters}")
    }
}

#[derive(Debug)]
enum Servers {
    Sentinel(RedisSentinels),
    Cluster(RedisCluster),
}

#[derive(Debug)]
struct Failovers {
    deployment: Deployment,
    servers: Servers,
    /// The index of the server that was killed last.
    killed: usize,
    /// The number of failovers so far.
    count: AtomicUsize,
}

impl Failovers {
    fn all(&self) -> &[RedisServer] {
        match &self.servers {
            Servers::Sentinel(deployment) => &deployment.servers,
            Servers::Cluster(cluster) => &cluster.servers,
        }
    }

    fn server(&mut self, at: usize) -> &mut RedisServer {
        match &mut self.servers {
            Servers::Sentinel(deployment) => &mut deployment.servers[at],
            Servers::Cluster(cluster) => &mut cluster.servers[at],
        }
    }

    /// Returns the primary for the next failover, and its replicas. In a cluster, the primaries of the workers' keys
    /// take turns.
    fn next_victim(&self) -> (usize, Vec<usize>) {
        self.wait_until_ready();
        let keys = crate::worker::keys();
        let (key, _) = keys[self.count.fetch_add(1, Ordering::Relaxed) % keys.len()];
        let primary = match &self.servers {
            Servers::Sentinel(deployment) => deployment.primary(),
            Servers::Cluster(cluster) => cluster.primary_of(key, 0).expect("the cluster is healthy"),
        };
        let line = format!("master_port:{}\r", self.all()[primary].port());
        let follows = |at: &usize| self.all()[*at].command(&["INFO", "replication"]).contains(&line);
        (primary, (0..self.all().len()).filter(follows).collect())
    }

    fn ask_for_failover(&self, replica: usize, in_a_cluster: &[&str]) {
        match &self.servers {
            Servers::Sentinel(deployment) => deployment.fail_over(),
            Servers::Cluster(_) => self.all()[replica].expect_ok(in_a_cluster),
        }
    }

    fn force_promotion(&self, replicas: &[usize]) {
        let servers = || replicas.iter().map(|at| &self.all()[*at]);
        for replica in servers() {
            // With a password that the primary does not have, the replica can't connect again.
            replica.expect_ok(&["CONFIG", "SET", "masterauth", "held back"]);
            replica.command(&["CLIENT", "KILL", "TYPE", "master"]);
        }
        std::thread::sleep(HELD_BACK);
        self.ask_for_failover(replicas[0], &["CLUSTER", "FAILOVER", "TAKEOVER"]);
        self.wait_for_promotion(replicas);
        servers().for_each(|replica| replica.expect_ok(&["CONFIG", "SET", "masterauth", ""]));
    }

    fn wait_for_promotion(&self, replicas: &[usize]) {
        wait_until("a replica has taken over", FAILOVER_LIMIT, || {
            std::thread::sleep(Duration::from_millis(100));
            replicas.iter().any(|at| self.all()[*at].command(&["ROLE"]).starts_with("master"))
        });
    }
}

impl TestServer for Failovers {
    fn url(&self) -> String {
        self.deployment.url(self.port())
    }

    fn port(&self) -> u16 {
        match &self.servers {
            Servers::Sentinel(deployment) => deployment.sentinels[0].port(),
            Servers::Cluster(cluster) => cluster.servers[0].port(),
        }
    }

    /// The server comes back without its data, so it must not come back before the failover.
    fn kill(&mut self) {
        let (primary, replicas) = self.next_victim();
        self.killed = primary;
        self.server(primary).kill();
        self.wait_for_promotion(&replicas);
        if let Servers::Sentinel(deployment) = &self.servers {
            // Until then, a Sentinel would send clients to the empty server, where they would find their locks gone.
            deployment.wait_until_replaced(primary);
        }
    }

    fn restart_process(&mut self) {
        self.server(self.killed).restart();
    }

    fn wait_until_ready(&self) {
        match &self.servers {
            Servers::Sentinel(deployment) => deployment.wait_until_healthy(),
            Servers::Cluster(cluster) => cluster.wait_until_healthy(),
        }
    }

    fn pause(&self) {
        let (primary, replicas) = self.next_victim();
        if self.deployment.promotion == Promotion::Forced {
            return self.force_promotion(&replicas);
        }
        if self.count.load(Ordering::Relaxed).is_multiple_of(2) {
            self.all()[primary].pause();
            self.wait_for_promotion(&replicas);
            self.all()[primary].resume();
        } else {
            self.ask_for_failover(replicas[0], &["CLUSTER", "FAILOVER"]);
            self.wait_for_promotion(&replicas);
        }
    }

    fn resume(&self) {}
}
