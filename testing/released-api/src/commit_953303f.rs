//! Uses the items that `953303f` had, that `7c605ca7` lacked, and that are back.

use dlock_conformance::proxy::{Rule, Way::Up};
use dlocks::sql::{MySqlBackend, MySqlStore, PostgresBackend, PostgresStore};
use dlocks::{Config, Deadline, Locks, LocksBuilder, Moment, Request};

fn client(builder: LocksBuilder, config: Config, locks: &Locks, memory: &dlocks::memory::Memory) {
    let _: LocksBuilder = builder.local_queue(config.local_queue.unwrap_or_default());
    let _: usize = memory.len();
    let _: &dlocks::memory::Store = memory.store();
    let _: Vec<(&str, &[&str])> = dlocks::registry().drivers().iter().map(|one| (one.name(), one.schemes())).collect();
    #[cfg(unix)]
    let _: Option<std::os::fd::OwnedFd> = locks.backend().sign_of_life();
}

async fn stores(zk: &dlocks::zk::ZkBackend) {
    let _: fn(PostgresStore) -> PostgresBackend = PostgresBackend::new;
    let _: fn(MySqlStore) -> MySqlBackend = MySqlBackend::new;
    let _ = dlocks::dynamo::DynamoBackend::new;
    let _: dlocks::Result<dlocks::local::LocalBackend> = dlocks::local::LocalBackend::open("locks.db").await;
    let _: dlocks::Shows = dlocks::local::LocalBackend::CAPABILITIES.shows;
    let _: Vec<i64> = zk.session_ids();
}

fn fenced<D: dlocks::sql::fence::Fenced>() {}

fn backend(request: &Request, deadline: &Deadline, _: dlocks::record::StoreReading) {
    let _: dlocks::HolderId = request.start_anew();
    request.is_waiting(None);
    deadline.is_gone(Moment::MIN);
}

async fn suite(rule: &Rule, report: dlock_conformance::Report) {
    let _: Vec<dlock_conformance::Tested> = report.cases;
    let _: bool = rule.is_struck();
    rule.struck().await;
    rule.let_go();
}
