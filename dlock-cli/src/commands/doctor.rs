//! `dlock doctor`: checks in a few seconds whether a store is fit for locks.

use crate::cli::StoreArgs;
use crate::exit::{CONFIG, Failure, USAGE};
use crate::{store, switches, text};
use dlocks::{Config, Diagnosis, Locks, Severity, StoreUrl};
use futures_util::StreamExt;
use futures_util::future::join_all;
use std::process::ExitCode;
use std::time::Instant;
use tokio::time::timeout;

/// The exit status if locks work, but a setting is risky.
const RISKY: u8 = 1;
/// Some stores keep a record for each key that was ever locked, so all runs use the same key if they can.
const KEY: &str = "dlock-doctor";

pub(super) struct Examination {
    pub(super) diagnosis: Diagnosis,
    /// The exit status of the first step that failed with an error.
    code: Option<u8>,
    is_connected: bool,
}

pub(crate) async fn doctor(store: &StoreArgs, json: bool) -> Result<ExitCode, Failure> {
    let url = store::url(store)?;
    let (mut examination, hosts) = tokio::join!(examine(store, &url), try_each_host(store, &url));
    if examination.is_connected && !hosts.is_empty() {
        judge_hosts(&mut examination.diagnosis, &hosts);
    }
    let worst = examination.diagnosis.findings.iter().map(|finding| finding.severity).max();
    let (verdict, summary, code) = match examination.failure() {
        Some(failure) => ("unfit", "locks don't work on this store", failure.code),
        None if worst == Some(Severity::Warning) => ("risky", "locks work, but see the warnings", RISKY),
        None if worst == Some(Severity::Unknown) => {
            ("fit", "this store is suitable for locks, but some settings could not be checked", 0)
        }
        None => ("fit", "this store is suitable for locks", 0),
    };
    let Diagnosis { version, findings, .. } = &examination.diagnosis;
    if json {
        let report = serde_json::json!({
            "store": url.to_string(), "verdict": verdict, "version": version, "findings": findings,
        });
        text::print(&format!("{report:#}\n"))?;
        return Ok(code.into());
    }
    let mut lines = String::new();
    for finding in findings {
        let mark = match finding.severity {
            Severity::Ok => "ok",
            Severity::Warning => "WARNING",
            Severity::Failure => "FAILED",
            _ => "unknown",
        };
        lines.push_str(&format!("{mark:8}{:12}{}\n", finding.topic, text::printable(&finding.message)));
    }
    text::print(&format!("{lines}{summary} ({})\n", text::printable(&url.to_string())))?;
    Ok(code.into())
}

/// Connects, takes and releases one lock, and reads the store's settings.
pub(super) async fn examine(store: &StoreArgs, url: &StoreUrl) -> Examination {
    let mut examination = Examination { diagnosis: Diagnosis::default(), code: None, is_connected: false };
    for warning in url.warnings().into_iter().chain(url.swallowed_parameters()) {
        examination.diagnosis.warn("url", warning);
    }
    let locks = match store::connect_to(url.clone(), store, Some("dlock doctor".to_owned())).await {
        Ok(locks) => locks,
        Err(failure) => {
            examination.fail("connection", failure);
            return examination;
        }
    };
    examination.is_connected = true;
    let limit = Config::op_timeout_of(url).unwrap_or(dlocks::LocksBuilder::OP_TIMEOUT);
    let (settings, locked) = tokio::join!(timeout(limit, locks.backend().diagnose()), lock_once(&locks));
    let settings = settings.map_err(|_| "the store did not respond".to_owned());
    let settings = settings.and_then(|read| read.map_err(|error| error.chain()));
    let version = settings.as_ref().ok().and_then(|settings| settings.version.clone());
    let server = version.as_deref().unwrap_or(locks.backend().name());
    examination.diagnosis.ok("connection", format!("connected to {server}"));
    examination.diagnosis.version = version;
    if let Ok(Some(warning)) = timeout(limit / 2, locks.move_warning(url)).await {
        examination.diagnosis.warn("move", warning);
    } else if locked.is_ok() && url.stores_of_move().is_none() && url.param("token_offset") != Some("0") {
        // A stored switch may be only a parked lock.
        let stored = switches::stored(&**locks.backend(), limit / 2).await;
        let own = switches::offset_of(url);
        if let Some(offset) = stored.iter().map(|switch| switch.new).max()
            && stored.iter().all(|switch| switch.new != own)
        {
            let message = format!(
                "locks have moved from or to this store with token_offset={offset}, which this URL lacks, so \
                 resources may reject its tokens; if your program took part, use the URL of the move's last step"
            );
            examination.diagnosis.warn("move", message);
        }
    }
    match locked {
        Err(failure) => examination.fail("lock", failure),
        // A listing reads many keys, so in a large store it may take long.
        Ok(done) => match timeout(limit / 2, locks.list(KEY).next()).await {
            Ok(Some(Err(error))) => {
                examination.diagnosis.warn("lock", format!("{done}, but `dlock ls` fails: {error}"))
            }
            _ => examination.diagnosis.ok("lock", done),
        },
    }
    match settings {
        Ok(settings) => examination.diagnosis.findings.extend(settings.findings),
        Err(why) => examination.diagnosis.unknown("settings", format!("can't be read: {why}")),
    }
    // The lock is already released, so a failure here changes no finding.
    let _ = locks.close().await;
    examination
}

/// Connects to each host of a cluster alone, because a client leaves a sick host in silence. Returns each host, and
/// whether it works.
async fn try_each_host(store: &StoreArgs, url: &StoreUrl) -> Vec<(String, bool)> {
    let try_host = async |url: StoreUrl| {
        let host = url.hosts()[0].to_string();
        let Ok(locks) = store::connect_to(url, store, None).await else { return (host, false) };
        let _ = locks.close().await;
        (host, true)
    };
    let urls = Some(url.split_hosts()).filter(|urls| urls.len() > 1).unwrap_or_default();
    join_all(urls.into_iter().map(try_host)).await
}

fn judge_hosts(diagnosis: &mut Diagnosis, hosts: &[(String, bool)]) {
    let sick: Vec<_> = hosts.iter().filter(|(_, works)| !works).map(|(host, _)| host.as_str()).collect();
    if sick.is_empty() {
        diagnosis.ok("hosts", format!("each of the {} hosts serves clients", hosts.len()));
    } else {
        let sick = sick.join(", ");
        diagnosis.warn("hosts", format!("no service from {sick}; run `dlock doctor` with only that host to see why"));
    }
}

async fn lock_once(locks: &Locks) -> Result<String, Failure> {
    let started = Instant::now();
    // Another run may hold the lock at this moment.
    for key in [KEY.to_owned(), format!("{KEY}-{}", dlocks::HolderId::random())] {
        if let Some(guard) = locks.lock(key).try_acquire().await? {
            let key = guard.key().clone();
            guard.release().await?;
            return Ok(format!("took and released {key} in {} ms", started.elapsed().as_millis()));
        }
    }
    Err(Failure::new(CONFIG, "the store reports a new lock as held; run `dlock check`"))
}

impl Examination {
    fn fail(&mut self, topic: &'static str, failure: Failure) {
        // The command line has no key or TTL, so the cause is the URL or the store.
        self.code = self.code.or(Some(if failure.code == USAGE { CONFIG } else { failure.code }));
        self.diagnosis.fail(topic, failure.message);
    }

    /// The first reason why locks don't work.
    pub(super) fn failure(&self) -> Option<Failure> {
        let failed = self.diagnosis.findings.iter().find(|finding| finding.severity == Severity::Failure)?;
        Some(Failure::new(self.code.unwrap_or(CONFIG), failed.message.clone()))
    }
}
