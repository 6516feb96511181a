//! A client stays within the table "A client's footprint" of `costs.md`, while other clients hold many locks.
#![cfg(target_os = "linux")]

mod deployment;
mod program;

use deployment::Deployment;
use dlock_fixtures::{Relay, Store, free_port, is_full};
use program::{BUSY_KEY, Program};
use std::time::{Duration, Instant};

/// Idle connections are closed and a free lock's keys expire only after a while.
const SETTLES_WITHIN: Duration = Duration::from_secs(90);
/// The requests with which a client connects and gets into a state. A sweep of the others' locks needs more.
const REQUESTS_TO_START: usize = 100;
/// The requests that can fall into any short time, such as a check that is due only once a minute.
const REQUESTS_AT_ONCE: usize = 12;

/// One column of the table.
struct Limits(&'static str);

impl Limits {
    fn of(&self, row: &str) -> usize {
        let page = include_str!("../../../docs/reference/costs.md");
        let table = page.split_once("## A client's footprint").unwrap().1;
        let mut rows = table.lines().filter(|line| line.starts_with('|'));
        let cells = |line: &'static str| line.split('|').map(str::trim).collect::<Vec<_>>();
        let column = cells(rows.next().unwrap()).iter().position(|name| *name == self.0).unwrap();
        let cells = rows.map(cells).find(|cells| cells[1] == row).unwrap_or_else(|| panic!("no row {row:?}"));
        cells[column].parse().unwrap()
    }

    /// Waits until a figure is within its limit.
    fn check(&self, row: &str, figure: impl Fn() -> usize) {
        let figure = settled(self.of(row), figure);
        println!("{} | {row} | {figure}", self.0);
        assert!(figure <= self.of(row), "{}, {row}: {figure} instead of {}", self.0, self.of(row));
    }
}

/// Returns the figure as soon as it is within `limit`, or after [`SETTLES_WITHIN`].
fn settled(limit: usize, figure: impl Fn() -> usize) -> usize {
    let began = Instant::now();
    loop {
        let now = figure();
        if now <= limit || began.elapsed() > SETTLES_WITHIN {
            return now;
        }
        std::thread::sleep(Duration::from_millis(250));
    }
}

/// The requests that a rate per minute allows since a moment. A busy machine only makes that time longer.
fn allowed(per_minute: usize, since: Instant) -> usize {
    (per_minute * usize::try_from(since.elapsed().as_millis()).unwrap()).div_ceil(60_000)
}

/// What a client does, and how it ends. The program keeps the handles of a closed client.
const LIVES: [(&str, &str); 5] =
    [("idle", "close"), ("holding", "close"), ("holding", "drop"), ("waiting", "drop"), ("after a job", "close")];

fn check_column(name: &'static str) {
    let limits = Limits(name);
    let deployment = Deployment::start(name);
    let others = dlocks::blocking::connect(&deployment.patient_url()).unwrap();
    let ttl = others.capabilities().ttl.max.min(Duration::from_secs(3_600));
    let hundred = |group| others.all((0..100).map(|key| format!("other/{group}/{key}"))).ttl(ttl).acquire().unwrap();
    let _held: Vec<_> = (0..if is_full() { 30 } else { 3 }).map(hundred).collect();
    let _busy = others.lock(BUSY_KEY).ttl(ttl).acquire().unwrap();
    let window = Duration::from_secs(if is_full() { 65 } else { 2 });

    for (number, (state, end)) in LIVES.into_iter().enumerate() {
        let entries_before = deployment.entries();
        let entries = || deployment.entries().saturating_sub(entries_before);
        let line = deployment.line();
        let mut program = Program::start(&line.url);
        let started = Instant::now();
        program.ask(&format!("{state}:key-{number}"));
        if state == "waiting" {
            let is_queued = || !others.inspect(BUSY_KEY).unwrap().waiters.unwrap_or_default().is_empty();
            dlock_fixtures::wait_until("the client is in the queue", SETTLES_WITHIN, is_queued);
        }

        let rate = limits.of(&format!("requests a minute, {state}"));
        let (began, before) = (Instant::now(), line.requests());
        std::thread::sleep(window);
        let all = line.requests();
        println!("{name} | requests, {state} | {before}, and then {} in {window:?}", all - before);
        assert!(all <= REQUESTS_TO_START + allowed(rate, started), "{name}, {state}: {all} requests");
        assert!(all - before <= REQUESTS_AT_ONCE + allowed(rate, began), "{name}, {state}: {} requests", all - before);

        limits.check(&format!("entries, {state}"), entries);
        limits.check(&format!("connections, {state}"), || program.connections());
        limits.check("other file descriptors", || program.other_descriptors());
        limits.check("threads", || program.threads());

        program.ask(end);
        limits.check("descriptors and threads, closed or dropped", || program.remains());
        if state == "holding" {
            limits.check("entries, closed or dropped", entries);
        }
    }
    for url in failing_urls(&deployment.url, &deployment.ports) {
        let mut program = Program::start(&url);
        program.ask("fail");
        limits.check("descriptors and threads, after a failed `connect`", || program.remains());
    }
}

/// Returns the URL with ports that never respond, and with ports that refuse connections.
fn failing_urls(url: &str, ports: &[u16]) -> [String; 2] {
    let hanging = |port| {
        let relay = Relay::to(port);
        relay.cut();
        relay.port()
    };
    [deployment::with_ports(url, ports, hanging), deployment::with_ports(url, ports, |_| free_port())]
}

#[test]
fn on_redis() {
    check_column("Redis");
}

#[test]
fn on_redis_that_evicts() {
    check_column("Redis, `volatile-`");
}

#[test]
fn on_sentinel() {
    check_column("Sentinel");
}

#[test]
fn on_etcd() {
    check_column("etcd");
}

#[test]
fn on_zookeeper() {
    check_column("ZooKeeper");
}

#[test]
fn on_dynamo() {
    check_column("DynamoDB");
}

#[test]
fn on_postgres() {
    check_column("PostgreSQL");
}

#[test]
#[ignore = "full: starts every other server"]
fn other_stores_leak_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let mut leaks = leaks_of("local", &format!("local:{}/locks.db", folder.path().display()), &[]);
    for store in Store::each().filter(|store| !["redis", "etcd", "zk", "dynamo", "postgres"].contains(&store.name)) {
        let (_server, url) = store.start();
        // The port in the URL may be another one than the fixture's, as for Kubernetes.
        let after_host = url.split_once("127.0.0.1:").unwrap().1;
        let port = after_host.split(|digit: char| !digit.is_ascii_digit()).next().unwrap();
        leaks.extend(leaks_of(store.name, &url, &[port.parse().unwrap()]));
    }
    assert!(leaks.is_empty(), "{leaks:#?}");
}

fn leaks_of(name: &str, url: &str, ports: &[u16]) -> Vec<String> {
    let _held = dlocks::blocking::connect(url).unwrap().lock(BUSY_KEY).acquire().unwrap();
    let mut leaks = Vec::new();
    let mut check = |what: &str, program: &Program| {
        if settled(0, || program.remains()) > 0 {
            leaks.push(format!("{name}, {what}: {} descriptors and threads", program.remains()));
        }
    };
    for (number, (state, end)) in LIVES.into_iter().enumerate() {
        let mut program = Program::start(url);
        program.ask(&format!("{state}:key-{number}"));
        let figures = [program.connections(), program.other_descriptors(), program.threads()];
        println!("{name} | {state} | connections, other descriptors and threads: {figures:?}");
        program.ask(end);
        check(&format!("{state}, {end}"), &program);
    }
    if !ports.is_empty() {
        for url in failing_urls(url, ports) {
            let mut program = Program::start(&url);
            program.ask("fail");
            check("a failed connect", &program);
        }
    }
    leaks
}
