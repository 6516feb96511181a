//! [`Deployment`]: the servers of one column, with their default settings.

use dlock_conformance::proxy::{Framing, Proxy, Requests, Rule};
use dlock_fixtures::{
    EtcdServer, PATIENT, PostgresServer, RedisOptions, RedisSentinels, RedisServer, Store, ZooKeeperServer,
    with_parameters, with_stock_settings,
};
use serde_json::{Value, json};
use std::any::Any;
use std::io::Write;
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;
use tokio::runtime::Runtime;

pub(super) struct Deployment {
    pub(super) url: String,
    /// The ports in the URL.
    pub(super) ports: Vec<u16>,
    framing: Framing,
    servers: Box<dyn Any>,
    /// Runs the proxies.
    runtime: Runtime,
}

/// The way of one client to the servers.
pub(super) struct Line<'a> {
    pub(super) url: String,
    proxies: Vec<(Proxy, Rule)>,
    deployment: &'a Deployment,
    on_primary_before: usize,
}

pub(super) fn with_ports(url: &str, ports: &[u16], mut replace: impl FnMut(u16) -> u16) -> String {
    ports.iter().fold(url.to_owned(), |url, port| url.replace(&format!(":{port}"), &format!(":{}", replace(*port))))
}

impl Deployment {
    pub(super) fn start(column: &str) -> Self {
        let runtime = Runtime::new().unwrap();
        let (store, framing) = match column {
            "Sentinel" => {
                let options = RedisOptions::default();
                let servers = RedisSentinels::start(1, Duration::from_secs(30), &options, &options);
                let ports = servers.sentinels.iter().map(RedisServer::port).collect();
                return Self { url: servers.url(), ports, framing: Framing::Resp, servers: Box::new(servers), runtime };
            }
            "Redis, `volatile-`" => {
                let settings = ["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"];
                let options = RedisOptions::default().with_settings(&settings);
                let server = with_stock_settings(|| RedisServer::start_with(&options));
                let ports = vec![server.port()];
                return Self { url: server.url(), ports, framing: Framing::Resp, servers: Box::new(server), runtime };
            }
            "Redis" => ("redis-volatile", Framing::Resp),
            "etcd" => ("etcd", Framing::Http2),
            "ZooKeeper" => ("zk", Framing::ZooKeeper),
            "DynamoDB" => ("dynamo", Framing::Http1),
            "PostgreSQL" => ("postgres", Framing::Postgres),
            other => panic!("{other}"),
        };
        let (server, url) = Store::named(store).unwrap().start_stock();
        Self { url, ports: vec![server.port()], framing, servers: server, runtime }
    }

    /// The URL for the other clients.
    pub(super) fn patient_url(&self) -> String {
        with_parameters(&self.url, PATIENT)
    }

    pub(super) fn line(&self) -> Line<'_> {
        let mut proxies = Vec::new();
        let url = with_ports(&self.url, &self.ports, |port| {
            let proxy = self.runtime.block_on(Proxy::tcp(self.framing, format!("127.0.0.1:{port}"))).unwrap();
            proxies.push((proxy.clone(), proxy.count(Requests::all())));
            proxy.address().port()
        });
        Line { url, proxies, deployment: self, on_primary_before: self.requests_on_primary() }
    }

    fn primary(&self) -> Option<&RedisServer> {
        self.servers.downcast_ref::<RedisSentinels>().map(|deployment| &deployment.servers[0])
    }

    /// A client of Sentinels reaches the primary without a proxy. That server also counts the commands within scripts,
    /// and the Sentinels' `PING` and `INFO`, so only these commands are surely a client's requests.
    fn requests_on_primary(&self) -> usize {
        let Some(primary) = self.primary() else { return 0 };
        let statistics = primary.command(&["INFO", "commandstats"]);
        let calls = |command: &str| {
            let (_, rest) = statistics.split_once(&format!("cmdstat_{command}:calls="))?;
            rest.split_once(',')?.0.parse::<usize>().ok()
        };
        ["eval", "evalsha", "scan", "wait"].into_iter().filter_map(calls).sum()
    }

    /// The keys, nodes, items or rows in the store.
    pub(super) fn entries(&self) -> usize {
        let count = if let Some(redis) = self.primary().or(self.servers.downcast_ref()) {
            redis.command(&["DBSIZE"])
        } else if let Some(etcd) = self.servers.downcast_ref::<EtcdServer>() {
            return etcd.keys("").len();
        } else if let Some(zookeeper) = self.servers.downcast_ref::<ZooKeeperServer>() {
            let status = zookeeper.four_letter_command("srvr");
            status.lines().find_map(|line| line.strip_prefix("Node count: ")).unwrap().to_owned()
        } else if let Some(postgres) = self.servers.downcast_ref::<PostgresServer>() {
            postgres.sql("SELECT count(*) FROM dlock_locks")
        } else {
            return items_in_dynamo(self.ports[0]);
        };
        count.trim().parse().unwrap()
    }
}

impl Line<'_> {
    pub(super) fn requests(&self) -> usize {
        let on_primary = self.deployment.requests_on_primary() - self.on_primary_before;
        on_primary + self.proxies.iter().map(|(_, requests)| requests.seen()).sum::<usize>()
    }
}

fn items_in_dynamo(port: u16) -> usize {
    let mut scan = json!({ "TableName": "locks", "Select": "COUNT" });
    let mut count = 0;
    loop {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        write!(
            stream,
            "POST / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nX-Amz-Target: DynamoDB_20120810.Scan\r\n\
             Authorization: AWS4-HMAC-SHA256 Credential=test/20270101/us-east-1/dynamodb/aws4_request, \
             SignedHeaders=host, Signature=0\r\nx-amz-date: 20270101T000000Z\r\n\
             Content-Type: application/x-amz-json-1.0\r\nContent-Length: {}\r\n\r\n{scan}",
            scan.to_string().len()
        )
        .unwrap();
        let reply = std::io::read_to_string(stream).unwrap();
        let page: Value = reply.split_once("\r\n\r\n").unwrap().1.parse().unwrap();
        count += usize::try_from(page["Count"].as_u64().unwrap()).unwrap();
        if page["LastEvaluatedKey"].is_null() {
            return count;
        }
        scan["ExclusiveStartKey"] = page["LastEvaluatedKey"].clone();
    }
}
