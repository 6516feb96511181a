//! Runs the conformance suite on each way to deploy Redis.
#![allow(clippy::unwrap_used)]

use async_trait::async_trait;
use dlock_conformance::proxy::Framing;
use dlock_conformance::{Fault, Harness, Proxy, run};
use dlock_core::backend::LockBackend;
use dlock_core::{LockKey, Result};
use dlock_fixtures::{RedisCluster, RedisOptions, RedisSentinels, RedisServer, is_full, program};
use dlock_redis::RedisBackend;
use redis::Commands;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The environment variable that contains the store's URL in worker processes.
const URL: &str = "DLOCK_REDIS_TEST_SERVER";
/// No server fails over by itself, however busy the machine is.
const NEVER: Duration = Duration::from_secs(600);

#[derive(Debug)]
struct Redis {
    url: String,
    /// The URLs of the primaries, for direct access.
    primaries: Vec<String>,
    faults: &'static [Fault],
    servers: Mutex<Vec<RedisServer>>,
    /// A primary that never answers, so that its replica keeps its data.
    silent: TcpListener,
}

/// What the harness can do through direct access to the primaries.
const DIRECT: &[Fault] =
    &[Fault::LoseData, Fault::Purge, Fault::Garbage, Fault::Leftovers, Fault::Requests, Fault::Processes];
/// What it can do if all requests go to the address in the URL.
const PROXIED: &[Fault] = &[Fault::Proxy, Fault::Twice];
const SINGLE: &[Fault] = &[
    Fault::Restart,
    Fault::Password,
    #[cfg(feature = "tls")]
    Fault::Tls,
];

impl Redis {
    /// The first `primaries` servers are the primaries.
    fn new(url: String, servers: Vec<RedisServer>, primaries: usize, faults: &[&[Fault]]) -> Self {
        let primaries = servers[..primaries].iter().map(RedisServer::url).collect();
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        Self { url, primaries, faults: faults.concat().leak(), servers: Mutex::new(servers), silent }
    }

    fn single(program: Option<PathBuf>) -> Self {
        let server = RedisServer::start_with(&RedisOptions { program, ..RedisOptions::default() });
        Self::new(server.url(), vec![server], 1, &[DIRECT, PROXIED, SINGLE])
    }

    fn cluster(shards: usize, replicas: usize, faults: &[&[Fault]]) -> Self {
        let cluster = RedisCluster::start(shards, replicas, NEVER, &RedisOptions::default());
        Self::new(cluster.servers[0].url(), cluster.servers, shards, faults)
    }

    fn sentinel(parameters: &str) -> Self {
        let deployment = RedisSentinels::start(2, NEVER, &RedisOptions::default(), &RedisOptions::default());
        let url = deployment.url() + parameters;
        Self::new(url, deployment.servers.into_iter().chain(deployment.sentinels).collect(), 1, &[DIRECT])
    }

    #[cfg(feature = "tls")]
    fn tls(folder: &std::path::Path) -> Self {
        let certificate = dlock_fixtures::Certificate::make(folder);
        let ca = certificate.certificate.display().to_string();
        let server =
            RedisServer::start_with(&RedisOptions { certificate: Some(certificate), ..RedisOptions::default() });
        Self::new(format!("{}?ca={ca}", server.url()), vec![server], 0, &[])
    }

    fn raws(&self) -> impl Iterator<Item = redis::Connection> {
        self.primaries.iter().map(|url| redis::Client::open(url.as_str()).unwrap().get_connection().unwrap())
    }

    /// Sends a command to the primary that has its key.
    fn query<T: redis::FromRedisValue>(&self, command: &redis::Cmd) -> T {
        let mut replies = self.raws().map(|mut raw| command.query(&mut raw));
        replies.find(|reply| !reply.as_ref().is_err_and(|error| error.code() == Some("MOVED"))).unwrap().unwrap()
    }
}

#[async_trait]
impl Harness for Redis {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(Arc::new(RedisBackend::connect(&self.url.parse()?).await?))
    }

    fn faults(&self) -> &'static [Fault] {
        self.faults
    }

    async fn restart(&self) -> Result<()> {
        self.servers.lock().unwrap()[0].restart();
        Ok(())
    }

    async fn lose_data(&self) -> Result<()> {
        self.raws().for_each(|mut raw| redis::cmd("FLUSHALL").exec(&mut raw).unwrap());
        Ok(())
    }

    async fn purge(&self, key: &LockKey) -> Result<()> {
        let () = self.query(redis::cmd("DEL").arg(format!("{{{key}}}\tfence")));
        Ok(())
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        let () = self.query(redis::cmd("RPUSH").arg(key.as_str()).arg("not a lock"));
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        Ok(self.query(redis::cmd("DUMP").arg(key.as_str())))
    }

    async fn leftovers(&self, prefix: &str) -> Result<usize> {
        let count = |mut raw: redis::Connection| {
            let plain: Vec<String> = raw.keys(format!("{prefix}*")).unwrap();
            let beside: Vec<String> = raw.keys(format!("{{{prefix}*")).unwrap();
            // Ignore the keys that store the last fencing tokens, because they expire soon.
            plain.len() + beside.iter().filter(|name| !name.ends_with("\tfence")).count()
        };
        Ok(self.raws().map(count).sum())
    }

    async fn requests(&self) -> Result<u64> {
        let count = |mut raw: redis::Connection| {
            let info: String = redis::cmd("INFO").arg("stats").query(&mut raw).unwrap();
            let count = info.lines().find_map(|line| line.strip_prefix("total_commands_processed:"));
            count.unwrap().parse::<u64>().unwrap()
        };
        Ok(self.raws().map(count).sum())
    }

    fn refusals(&self) -> &'static [&'static str] {
        match self.faults.contains(&Fault::Restart) {
            true => &["OOM", "NOREPLICAS", "READONLY"],
            false if self.primaries.is_empty() => &[],
            false => &["OOM"],
        }
    }

    async fn refuse_writes(&self, refusal: &str, is_on: bool) -> Result<()> {
        let command = match refusal {
            "OOM" => format!("CONFIG SET maxmemory {}", u8::from(is_on)),
            "NOREPLICAS" => format!("CONFIG SET min-replicas-to-write {}", u8::from(is_on)),
            _ if is_on => format!("REPLICAOF 127.0.0.1 {}", self.silent.local_addr().unwrap().port()),
            _ => "REPLICAOF NO ONE".to_owned(),
        };
        let words: Vec<_> = command.split(' ').collect();
        self.raws().for_each(|mut raw| redis::Cmd::new().arg(&words).exec(&mut raw).unwrap());
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        Ok(Proxy::tcp(Framing::Resp, self.url.trim_start_matches("redis://")).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        let url = format!("redis://{}?op_timeout={}ms", proxy.address(), op_timeout.as_millis());
        Ok(Arc::new(RedisBackend::connect(&url.parse()?).await?))
    }

    async fn client_with_password(&self, password: &str, right: &str) -> Result<Arc<dyn LockBackend>> {
        let server = RedisServer::start_with(&RedisOptions { password: Some(right.into()), ..Default::default() });
        let url = format!("redis://:{password}@127.0.0.1:{}", server.port());
        Ok(Arc::new(RedisBackend::connect(&url.parse()?).await?))
    }

    #[cfg(feature = "tls")]
    async fn client_by_tls(&self, password: &str) -> Result<Arc<dyn LockBackend>> {
        let folder = tempfile::TempDir::new().unwrap();
        let certificate = Some(dlock_fixtures::Certificate::make(folder.path()));
        let options = RedisOptions { certificate, password: Some(password.to_owned()), ..Default::default() };
        let server = RedisServer::start_with(&options);
        let url = format!("rediss://:{password}@127.0.0.1:{}?op_timeout=5s", server.port());
        Ok(Arc::new(RedisBackend::connect(&url.parse()?).await?))
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(URL.into(), self.url.clone())]
    }
}

/// The short level tests one server, and a cluster without faults. `DLOCK_REDIS_TEST_ONLY=sentinel` selects one
/// deployment.
fn main() -> ExitCode {
    if let Ok(url) = std::env::var(URL) {
        return run("redis", || Ok(Redis::new(url, Vec::new(), 0, &[])));
    }
    let only = std::env::var("DLOCK_REDIS_TEST_ONLY").ok();
    let mut status = ExitCode::SUCCESS;
    let mut test = |name: &str, is_short: bool, make: &dyn Fn() -> Result<Redis, String>| {
        let is_wanted = only.as_ref().map_or(is_short || is_full(), |only| only == name);
        if is_wanted && run(&format!("redis ({name})"), make) != ExitCode::SUCCESS {
            status = ExitCode::FAILURE;
        }
    };
    test("cluster", true, &|| Ok(if is_full() { Redis::cluster(3, 1, &[DIRECT]) } else { Redis::cluster(3, 0, &[]) }));
    test("one-shard", false, &|| Ok(Redis::cluster(1, 0, &[DIRECT, PROXIED])));
    test("sentinel", false, &|| Ok(Redis::sentinel("")));
    test("wait-replicas", false, &|| Ok(Redis::sentinel("?wait_replicas=2")));
    test("valkey", false, &|| {
        let valkey =
            program("valkey-server").ok_or("valkey-server is missing; `cargo xtask test --full` installs it")?;
        Ok(Redis::single(Some(valkey)))
    });
    #[cfg(feature = "tls")]
    {
        let folder = tempfile::TempDir::new().unwrap();
        test("tls", false, &|| Ok(Redis::tls(folder.path())));
    }
    test("single", true, &|| Ok(Redis::single(None)));
    status
}
