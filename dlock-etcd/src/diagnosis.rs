//! Reads the server's state for `dlock doctor`.

use crate::connection::ClientHandle;
use crate::error::{from_etcd, is_out_of_range};
use crate::requests::Requests;
use dlock_core::{Diagnosis, Result};
use etcd_client::GetOptions;

/// The default of `--quota-backend-bytes`. Servers before version 3.6 don't report their own.
const QUOTA: i64 = 2 << 30;
/// With a history of more revisions than this, the server evidently does not compact it.
const LONG_HISTORY: i64 = 100_000;
/// Each read of a lock's queue passes its deleted entries, until a compaction removes them.
const BUSY_KEYS: &str = "a lock slows down with each acquisition since the last compaction, so for more than five a \
                         second, use --auto-compaction-retention=30s";

pub(crate) async fn diagnose(requests: &Requests) -> Result<Diagnosis> {
    // Older servers tell their status without a look at the auth token.
    requests.probe().await?;
    let status = requests.answer(|mut client| async move { client.status().await }).await;
    let ClientHandle { mut client, user, .. } = requests.connection.current();
    let key = requests.connection.probe_key();
    let hosts = requests.connection.hosts();
    let status = match status.map_err(from_etcd) {
        Ok(status) => status,
        Err(error) if error.is_retryable() => return Err(error),
        Err(_) => {
            let mut diagnosis = Diagnosis::default();
            diagnosis.unknown(
                "settings",
                "this user may not read the server's status; run `etcdctl endpoint status` as root",
            );
            return Ok(diagnosis);
        }
    };
    let mut diagnosis = Diagnosis::new(format!("etcd {}", status.version()));
    if ["3.5.0", "3.5.1", "3.5.2"].contains(&status.version()) {
        diagnosis.warn("persistence", "this version can lose a write when it crashes; update to 3.5.3 or newer");
    }

    if user.is_some_and(|user| !user.has_token()) {
        diagnosis
            .warn("login", "the URL has a password, but the server has no authentication; run `etcdctl auth enable`");
    }

    let quota = Some(status.db_size_quota()).filter(|quota| *quota > 0);
    let size = format!("the database has {} MiB", status.db_size() >> 20);
    if status.errors().iter().any(|error| error.contains("NOSPACE")) {
        diagnosis.fail("space", "the database is full; compact it, defragment it, and run `etcdctl alarm disarm`");
    } else if let Some(error) = status.errors().first() {
        diagnosis.fail("alarm", format!("the server reports {}; see `etcdctl endpoint status`", error.trim()));
    } else if status.db_size() > quota.unwrap_or(QUOTA) / 5 * 4 {
        let limit = if quota.is_some() { "its quota" } else { "the default quota" };
        diagnosis.warn("space", format!("{size}, over 80% of {limit}; compact and defragment it"));
    } else {
        diagnosis.ok("space", size);
    }

    // Each lock adds two revisions. A read of a compacted revision fails.
    let revision = status.header().map_or(0, |header| header.revision());
    let advice = format!("start etcd with --auto-compaction-retention=5m; {BUSY_KEYS}");
    match client.get(key, Some(GetOptions::new().with_revision(1).with_count_only())).await {
        Err(error) if is_out_of_range(&error) => {
            diagnosis.ok("compaction", format!("the history has been compacted; {BUSY_KEYS}"))
        }
        Ok(_) if revision > LONG_HISTORY => {
            diagnosis.warn(
                "compaction",
                format!("all {revision} revisions are kept, so the database will fill up; {advice}"),
            );
        }
        _ => diagnosis.unknown(
            "compaction",
            format!("the history has not been compacted yet; unless you have done so, {advice}"),
        ),
    }

    if let Ok(list) = client.member_list().await {
        match list.members().iter().filter(|member| !member.is_learner()).count() {
            1 => diagnosis.ok("cluster", "1 member, so locks wait while it is down"),
            2 => diagnosis.warn("cluster", "2 members, so locks stop if either is down; add a third"),
            members if members > hosts => diagnosis.unknown(
                "cluster",
                format!(
                    "{members} members, but the URL names {hosts}, and the others were not tried; list all, unless a \
                     proxy chooses"
                ),
            ),
            members => diagnosis.ok("cluster", format!("{members} members")),
        }
    }
    Ok(diagnosis)
}
