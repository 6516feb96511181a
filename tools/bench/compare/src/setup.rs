//! [`Setup`]: what the benchmark measures on one store.

use crate::stores;
use dlock_bench::{BoxError, Dlock, NotRun, RequestCounter, Role, Subject, SubjectSpec};
use futures_util::FutureExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct Setup {
    store: String,
    url: String,
    pub(crate) specs: Vec<SubjectSpec>,
    pub(crate) not_run: Vec<NotRun>,
    pub(crate) request_counter: Option<Arc<dyn RequestCounter>>,
}

impl Setup {
    /// `peers` is the folder with the peer benchmark programs built by `cargo xtask bench`.
    pub(crate) fn new(store: &str, url: &str, peers: Option<&Path>) -> Result<Self, BoxError> {
        let mut setup = Self {
            store: store.to_owned(),
            url: url.to_owned(),
            specs: Vec::new(),
            not_run: Vec::new(),
            request_counter: None,
        };
        setup.add("dlock", Role::Dlock, "", dlock(url));
        match store {
            #[cfg(feature = "redis")]
            "redis" => stores::redis::add_subjects(&mut setup)?,
            #[cfg(feature = "sql")]
            "postgres" => stores::postgres::add_subjects(&mut setup)?,
            #[cfg(feature = "sql")]
            "mariadb" => stores::mariadb::add_subjects(&mut setup)?,
            #[cfg(feature = "mongo")]
            "mongodb" => stores::mongodb::add_subjects(&mut setup),
            #[cfg(feature = "etcd")]
            "etcd" => stores::etcd::add_subjects(&mut setup)?,
            #[cfg(feature = "zk")]
            "zookeeper" => stores::zookeeper::add_subjects(&mut setup)?,
            #[cfg(feature = "dynamo")]
            "dynamodb" => stores::dynamodb::add_subjects(&mut setup)?,
            #[cfg(feature = "nats")]
            "nats" => stores::nats::add_subjects(&mut setup)?,
            #[cfg(feature = "consul")]
            "consul" => stores::consul::add_subjects(&mut setup),
            #[cfg(feature = "kube")]
            "kubernetes" => stores::kubernetes::add_subjects(&mut setup)?,
            #[cfg(feature = "local")]
            "local" => stores::local::add_subjects(&mut setup),
            "memory" => setup
                .add_not_run("workloads with several processes", "the locks of this store only exist in one process"),
            _ => return Err(format!("unknown store {store:?}, or this program was built without its feature").into()),
        }
        if let Some(folder) = peers {
            setup.add_peer_programs(folder)?;
        }
        Ok(setup)
    }

    /// Returns the store's URL without dlock's parameters.
    pub(crate) fn plain_url(&self) -> &str {
        plain_url(&self.url)
    }

    #[cfg(any(feature = "dynamo", feature = "kube"))]
    pub(crate) fn parameter(&self, name: &str) -> Option<String> {
        let (_, query) = self.url.split_once('?')?;
        let value = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
        Some(value.replace("%3A", ":").replace("%2F", "/"))
    }

    /// Whether different processes can use the same locks in this store.
    pub(crate) fn supports_processes(&self) -> bool {
        self.store != "memory"
    }

    pub(crate) fn add_not_run(&mut self, what: &str, why: &str) {
        self.not_run.push(NotRun { store: self.store.clone(), what: what.to_owned(), why: why.to_owned() });
    }

    pub(crate) fn add(&mut self, name: &str, role: Role, note: &'static str, subject: impl Subject + 'static) {
        let command = self.command(name, &self.url);
        let in_process: Option<Arc<dyn Subject>> = Some(Arc::new(subject));
        self.specs.push(SubjectSpec { name: name.to_owned(), role, in_process, command, note });
    }

    /// Adds two baselines for the comparison: one for uncontended locks, and one for contended locks. Use this function for
    /// stores in which the fastest hand-over is a release followed by an acquire request.
    #[cfg(any(feature = "sql", feature = "dynamo", feature = "kube", feature = "local"))]
    pub(crate) fn add_pair_baselines<S: Subject + 'static>(
        &mut self,
        name: &str,
        note: &'static str,
        make_subject: impl Fn() -> S,
    ) {
        self.add(name, Role::PairBaseline, note, make_subject());
        let note = "all tasks take turns in one process, so none of them waits in the store";
        let subject = crate::closures::sequential(make_subject());
        self.add("sequential raw pairs", Role::SequentialBaseline, note, subject);
    }

    /// Measures only dlock, and compares it with the benchmark binary from another checkout.
    pub(crate) fn compare_with(&mut self, program: &Path) {
        self.not_run.clear();
        self.specs.retain(|spec| spec.role == Role::Dlock);
        for spec in &mut self.specs {
            spec.in_process = None;
        }
        let mut others = self.specs.clone();
        for spec in &mut others {
            spec.name = "dlock of the other checkout".to_owned();
            spec.role = Role::Baseline;
            spec.command[0] = program.display().to_string();
        }
        self.specs.extend(others);
    }

    fn command(&self, name: &str, url: &str) -> Vec<String> {
        let program = std::env::current_exe().unwrap_or_default().display().to_string();
        [program.as_str(), "serve", &self.store, url, name].map(String::from).to_vec()
    }

    /// Adds the lock libraries listed in `peers.json`.
    fn add_peer_programs(&mut self, folder: &Path) -> Result<(), BoxError> {
        let peers: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(folder.join("peers.json"))?)?;
        let text = |value: &serde_json::Value, name: &str| value[name].as_str().unwrap_or_default().to_owned();
        for peer in peers[&self.store].as_array().into_iter().flatten() {
            let name = text(peer, "name");
            if let Some(why) = peer["why"].as_str() {
                self.add_not_run(&name, why);
                continue;
            }
            let mut command: Vec<String> = serde_json::from_value(peer["command"].clone())?;
            command.push(self.plain_url().to_owned());
            let note = text(peer, "note").leak();
            self.specs.push(SubjectSpec { name, role: Role::Peer, in_process: None, command, note });
        }
        Ok(())
    }

    pub(crate) fn subject(&self, name: &str) -> Result<Arc<dyn Subject>, BoxError> {
        let spec = self.specs.iter().find(|spec| spec.name == name);
        let subject = spec.and_then(|spec| spec.in_process.clone());
        subject.ok_or_else(|| format!("there is no subject {name:?} for this store").into())
    }

    /// Returns a copy of `spec` with this TTL, or `None` for lock libraries other than dlock.
    pub(crate) fn with_ttl(&self, spec: &SubjectSpec, ttl: Duration) -> Option<SubjectSpec> {
        if spec.role != Role::Dlock {
            return None;
        }
        let separator = if self.url.contains('?') { '&' } else { '?' };
        let url = format!("{}{separator}ttl={}s", self.url, ttl.as_secs());
        let command = self.command(&spec.name, &url);
        Some(SubjectSpec { in_process: Some(Arc::new(dlock(&url))), command, ..spec.clone() })
    }

    /// If the store is Redis, deletes all data, so that each workload starts with an empty database. Does nothing for other
    /// stores.
    pub(crate) async fn clear(&self) {
        #[cfg(feature = "redis")]
        if self.store == "redis" {
            if let Err(error) = stores::redis::clear(self.plain_url()).await {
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
