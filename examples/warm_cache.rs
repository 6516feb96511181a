//! Many requests miss a cache simultaneously, and only one loads the value: `cargo run --example warm_cache`
#![allow(clippy::future_not_send, reason = "the future of `get` is `Send` if its arguments are")]

use dlocks::Locks;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// The loads that are running in this process.
#[derive(Default)]
pub(crate) struct Loads(Mutex<HashMap<String, Arc<OnceCell<String>>>>);

impl Loads {
    /// `read` asks your shared cache. `load` computes the value, and writes it there.
    pub(crate) async fn get<Read: Future<Output = Result<Option<String>, Error>>>(
        &self,
        locks: &Locks,
        key: &str,
        read: impl Fn() -> Read,
        load: impl Future<Output = Result<String, Error>>,
    ) -> Result<String, Error> {
        if let Some(value) = read().await? {
            return Ok(value);
        }
        let unless_loaded = |_| async {
            match read().await? {
                Some(value) => Ok(value), // another replica has loaded it
                None => load.await,
            }
        };
        let deadline = Instant::now() + Duration::from_secs(60); // the callers try in turn, so their turns count too
        let under_lock = || async {
            let left = deadline.checked_duration_since(Instant::now()).ok_or("timed out waiting for the cache")?;
            locks.lock(format!("cache/{key}")).wait_at_most(left).run_fallible(unless_loaded).await
        };
        self.cell(key).get_or_try_init(under_lock).await.cloned()
    }

    fn cell(&self, key: &str) -> Arc<OnceCell<String>> {
        let mut loads = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        loads.retain(|_, cell| !cell.initialized() && Arc::strong_count(cell) > 1);
        loads.entry(key.to_owned()).or_default().clone()
    }
}

/// Stands for a cache that all processes share.
static CACHE: std::sync::OnceLock<String> = std::sync::OnceLock::new();

async fn load_price() -> Result<String, Error> {
    println!("computing the price");
    tokio::time::sleep(Duration::from_millis(50)).await;
    CACHE.set("42".to_owned()).expect("only one request computes the price");
    Ok("42".to_owned())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let locks = dlocks::connect("memory:").await?;
    let loads = Loads::default();
    let price = |_| loads.get(&locks, "price", async || Ok(CACHE.get().cloned()), load_price());
    assert_eq!(futures_util::future::try_join_all((0..100).map(price)).await?, ["42"; 100]);
    Ok(())
}
