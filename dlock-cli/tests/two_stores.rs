//! Runs the conformance suite on `move:` URLs. `DLOCK_MOVE_TEST_ONLY=redis-etcd` selects one pair of stores.
#![allow(clippy::unwrap_used)]

use async_trait::async_trait;
use dlock_conformance::proxy::Framing;
use dlock_conformance::{Fault, Harness, Proxy, run};
use dlock_fixtures::{Store, TestServer, is_full};
use dlocks::backend::LockBackend;
use dlocks::{Result, StoreMove, StoreUrl};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The environment variable that contains the URL in worker processes.
const URL: &str = "DLOCK_MOVE_TEST_URL";

#[derive(Debug)]
struct TwoStores {
    url: String,
    /// The server that gets the faults is the first one.
    servers: Mutex<Vec<Box<dyn TestServer>>>,
    framing: Option<Framing>,
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    BeforeSwitch,
    AfterSwitch,
}

impl TwoStores {
    fn of(old: &str, new: &str, phase: Phase) -> Self {
        let prepare = async {
            let plan = StoreMove::prepare(&dlocks::registry(), &old.parse()?, &new.parse()?).await?;
            if phase == Phase::AfterSwitch {
                let _stored = plan.switch().await?;
            }
            plan.backend().close().await.map(|()| plan.token_offset())
        };
        let offset = tokio::runtime::Runtime::new().unwrap().block_on(prepare).unwrap();
        let new = dlock_fixtures::with_parameters(new, &format!("token_offset={offset}"));
        Self { url: format!("move:{old}|{new}"), servers: Mutex::default(), framing: None }
    }

    /// Only the old store gets faults, because the cases expect a waiter's requests at the proxy.
    fn on_servers(names: [&str; 2], framing: Framing, phase: Phase) -> Self {
        let [(old, old_url), (new, new_url)] = names.map(|name| {
            let (server, url) = Store::named(name).unwrap().start();
            (server, if name == "postgres" { format!("{url}&clock_margin=0s&pool=3&tls=disable") } else { url })
        });
        Self { servers: Mutex::new(vec![old, new]), framing: Some(framing), ..Self::of(&old_url, &new_url, phase) }
    }

    /// Two databases of one server, so that the faults hit the requests to both stores.
    fn on_one_redis() -> Self {
        let (server, url) = Store::named("redis-volatile").unwrap().start();
        let stores = Self::of(&format!("{url}/0"), &format!("{url}/1"), Phase::BeforeSwitch);
        Self { servers: Mutex::new(vec![server]), framing: Some(Framing::Resp), ..stores }
    }

    fn faulty_address(&self) -> String {
        format!("127.0.0.1:{}", self.servers.lock().unwrap()[0].port())
    }
}

async fn connect(url: &str) -> Result<Arc<dyn LockBackend>> {
    dlocks::registry().connect_backend(&url.parse::<StoreUrl>()?).await
}

#[async_trait]
impl Harness for TwoStores {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        connect(&self.url).await
    }

    fn faults(&self) -> &'static [Fault] {
        if self.framing.is_some() { &[Fault::Restart, Fault::Processes, Fault::Death, Fault::Proxy] } else { &[] }
    }

    fn impossible_faults(&self) -> &'static [Fault] {
        // The records of the two stores have harnesses of their own.
        if self.framing.is_some() {
            &[Fault::RecordStore]
        } else {
            &[Fault::RecordStore, Fault::Restart, Fault::Processes, Fault::Proxy, Fault::Password, Fault::Tls]
        }
    }

    async fn restart(&self) -> Result<()> {
        self.servers.lock().unwrap()[0].restart_process();
        Ok(())
    }

    async fn proxy(&self) -> Result<Proxy> {
        Ok(Proxy::tcp(self.framing.unwrap(), self.faulty_address()).await.unwrap())
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        let url = self.url.replace(&self.faulty_address(), &proxy.address().to_string());
        connect(&format!("{url}&op_timeout={}ms", op_timeout.as_millis())).await
    }

    fn worker_environment(&self) -> Vec<(String, String)> {
        vec![(URL.into(), self.url.clone())]
    }
}

fn main() -> ExitCode {
    if let Ok(url) = std::env::var(URL) {
        return run("move", || Ok(TwoStores { url, servers: Mutex::default(), framing: None }));
    }
    let only = std::env::var("DLOCK_MOVE_TEST_ONLY").ok();
    let mut status = ExitCode::SUCCESS;
    let mut test = |name: &str, is_in_level: bool, make: &dyn Fn() -> TwoStores| {
        let is_wanted = only.as_ref().map_or(is_in_level, |only| only == name);
        if is_wanted && run(&format!("move ({name})"), || Ok(make())) != ExitCode::SUCCESS {
            status = ExitCode::FAILURE;
        }
    };
    let has_servers = is_full() && cfg!(all(feature = "redis", feature = "etcd", feature = "sql"));
    test("memory", true, &|| TwoStores::of("memory:old", "memory:new", Phase::AfterSwitch));
    test("redis-etcd", has_servers, &|| {
        TwoStores::on_servers(["redis-volatile", "etcd"], Framing::Resp, Phase::BeforeSwitch)
    });
    test("etcd-postgres", has_servers, &|| {
        TwoStores::on_servers(["etcd", "postgres"], Framing::Http2, Phase::AfterSwitch)
    });
    test("redis-redis", has_servers, &TwoStores::on_one_redis);
    status
}
