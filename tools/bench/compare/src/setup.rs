//! [`Setup`]: what the benchmark on loopback measures on one store.

use crate::stores;
use dlock_bench::{Dlock, RequestCounter, Role, SubjectSpec};
use futures_util::FutureExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct Setup {
    store: String,
    url: String,
    pub(crate) request_counter: Option<Box<dyn RequestCounter>>,
}

impl Setup {
    pub(crate) fn new(store: &str, url: &str) -> Self {
        Self { store: store.to_owned(), url: url.to_owned(), request_counter: stores::request_counter(store, url) }
    }

    /// Whether different processes can use the same locks in this store.
    pub(crate) fn supports_processes(&self) -> bool {
        self.store != "memory"
    }

    /// Returns dlock, and the dlock of `other`, which is this program from another checkout.
    pub(crate) fn specs(&self, other: Option<&Path>) -> Vec<SubjectSpec> {
        let mut own = self.spec(&self.url);
        let Some(program) = other else { return vec![own] };
        // Both run in processes of their own, so that neither has an advantage.
        own.in_process = None;
        let name = "dlock of the other checkout".to_owned();
        let mut other = SubjectSpec { name, role: Role::Baseline, ..own.clone() };
        other.command[0] = program.display().to_string();
        vec![own, other]
    }

    pub(crate) fn with_ttl(&self, ttl: Duration) -> SubjectSpec {
        let separator = if self.url.contains('?') { '&' } else { '?' };
        self.spec(&format!("{}{separator}ttl={}s", self.url, ttl.as_secs()))
    }

    fn spec(&self, url: &str) -> SubjectSpec {
        let program = std::env::current_exe().unwrap_or_default().display().to_string();
        SubjectSpec {
            name: "dlock".to_owned(),
            role: Role::Dlock,
            in_process: Some(Arc::new(dlock(url))),
            command: [program.as_str(), "serve", &self.store, url, "dlock"].map(String::from).to_vec(),
            note: "",
        }
    }

    /// If the store is Redis, deletes all data, so that each workload starts with an empty database. Does nothing for
    /// other stores.
    pub(crate) async fn clear(&self) {
        #[cfg(feature = "redis")]
        if self.store == "redis" {
            if let Err(error) = stores::redis::clear(plain_url(&self.url)).await {
                eprintln!("the Redis database could not be emptied: {error}");
            }
        }
    }
}

/// Returns a URL without dlock's parameters.
pub(crate) fn plain_url(url: &str) -> &str {
    url.split('?').next().unwrap_or_default()
}

pub(crate) fn dlock(url: &str) -> Dlock {
    let url = url.to_owned();
    Dlock::new(move || {
        let url = url.clone();
        async move { dlocks::connect(&url).await }.boxed()
    })
}
