//! Runs the conformance suite on the example, with a Redis server of its own.

use async_trait::async_trait;
use dlock_conformance::{Fault, Harness, Proxy, run};
use dlock_core::backend::LockBackend;
use dlock_core::{LockKey, LocksBuilder, Result};
use dlock_fixtures::{RedisOptions, RedisServer};
use short_backend::ShortBackend;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

/// `RedisServer` runs `redis-server` on a free port until it is dropped.
#[derive(Debug)]
struct Redis(RedisServer);

#[async_trait]
impl Harness for Redis {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(Arc::new(ShortBackend::connect(&self.0.url(), LocksBuilder::OP_TIMEOUT).await?))
    }

    fn faults(&self) -> &'static [Fault] {
        &[Fault::Proxy, Fault::Password, Fault::Garbage]
    }

    async fn proxy(&self) -> Result<Proxy> {
        Ok(Proxy::any_protocol(format!("127.0.0.1:{}", self.0.port())).await.expect("a free port"))
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        Ok(Arc::new(ShortBackend::connect(&format!("redis://{}", proxy.address()), op_timeout).await?))
    }

    async fn client_with_password(&self, password: &str, right: &str) -> Result<Arc<dyn LockBackend>> {
        let server = RedisServer::start_with(&RedisOptions { password: Some(right.into()), ..Default::default() });
        let url = format!("redis://:{password}@127.0.0.1:{}", server.port());
        Ok(Arc::new(ShortBackend::connect(&url, LocksBuilder::OP_TIMEOUT).await?))
    }

    async fn put_garbage(&self, key: &LockKey) -> Result<()> {
        self.0.expect_ok(&["SET", &format!("lock:{}", key.as_str()), "not a lock"]);
        Ok(())
    }

    async fn raw(&self, key: &LockKey) -> Result<Vec<u8>> {
        Ok(self.0.command(&["GET", &format!("lock:{}", key.as_str())]).into_bytes())
    }

    fn refusals(&self) -> &'static [&'static str] {
        &["OOM"]
    }

    async fn refuse_writes(&self, _refusal: &str, is_on: bool) -> Result<()> {
        self.0.expect_ok(&["CONFIG", "SET", "maxmemory", if is_on { "1" } else { "0" }]);
        Ok(())
    }
}

fn main() -> ExitCode {
    run("short", || Ok(Redis(RedisServer::start())))
}
