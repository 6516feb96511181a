//! Judges the server's settings for `dlock doctor`.

use crate::mysql::clustered::Cluster;
use crate::schema::Found;
use crate::statements::reply::Reply;
use dlock_core::__private::Risk;
use dlock_core::Diagnosis;

/// What the client can see of the server's replication.
#[derive(Debug, Default)]
pub struct Replication {
    /// Whether the user lacks the right to see the server's replication threads.
    pub(crate) is_hidden: bool,
    pub(crate) cluster: Option<Cluster>,
    pub(crate) failover: Failover,
}

/// What the client does after an asynchronous failover.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Failover {
    Pauses,
    /// The user has turned the pause off.
    Accepted,
    /// The server does not tell this user its timeline.
    Hidden,
    /// No user of this kind of database can see a failover.
    #[default]
    Invisible,
}

impl Failover {
    fn judge(self, diagnosis: &mut Diagnosis) {
        let remedy = match self {
            Self::Pauses => {
                let message = "this is a primary with an asynchronous standby; after a failover, locks wait for their \
                               TTL, which protects leases of up to a minute";
                return diagnosis.ok("replica", message);
            }
            Self::Accepted => format!("remove {}", Risk::Failover.setting()),
            Self::Hidden => "let this user call pg_postmaster_start_time, pg_control_checkpoint and the functions of \
                             the write-ahead log"
                .to_owned(),
            Self::Invisible => "check fencing tokens".to_owned(),
        };
        let advice =
            format!("a failover to an asynchronous replica can undo a grant; replicate synchronously, or {remedy}");
        diagnosis.warn("replica", advice);
    }
}

/// `reply` has one row per setting, with the name as its key and the value as its record.
pub(crate) fn judge(reply: &Reply, table: &str, found: &Found, replication: &Replication) -> Diagnosis {
    let setting = |name: &str| {
        let row = reply.rows.iter().find(|row| row.key.as_deref() == Some(name.as_bytes()));
        row.and_then(|row| row.record.as_deref()).unwrap_or_default()
    };
    let is_not = |name, sound: &[&str]| !setting(name).is_empty() && !sound.contains(&setting(name));
    let mut diagnosis = Diagnosis::new(setting("version"));

    let table = found.full_name.as_deref().unwrap_or(table);
    match found.second_table() {
        _ if is_not("engine", &["InnoDB"]) => {
            diagnosis.warn("table", format!("{table} has no transactions; run ALTER TABLE {table} ENGINE = InnoDB"));
        }
        _ if is_not("logged", &["p"]) => {
            diagnosis.warn("table", format!("a crash empties {table}; run ALTER TABLE {table} SET LOGGED"));
        }
        Some(problem) => diagnosis.warn("table", problem),
        None => diagnosis.ok("table", format!("the locks are in {table}")),
    }

    if is_not("collation", &["C"]) {
        let advice = format!(
            "the column key lacks COLLATE \"C\", so listings by prefix may read every row; at a quiet time, \
             run ALTER TABLE {table} ALTER key TYPE text COLLATE \"C\""
        );
        diagnosis.warn("collation", advice);
    } else if is_not("key_type", &["varbinary"]) {
        let advice = format!(
            "the column key is not varbinary, so different keys may count as one, and batches may read every row; at \
             a quiet time, run ALTER TABLE {table} MODIFY `key` varbinary(255)"
        );
        diagnosis.warn("collation", advice);
    }

    let needed = [("fsync", "on"), ("innodb_flush_log_at_trx_commit", "1")];
    match needed.iter().find(|(name, value)| is_not(name, &[value, "3"])) {
        Some((name, value)) => diagnosis.warn(
            "persistence",
            format!("{name} is {}, so a power failure can undo a grant; set it to {value}", setting(name)),
        ),
        None => diagnosis.ok("persistence", "each grant is on disk before it counts"),
    }

    let is_synchronous = !setting("synchronous_standby_names").is_empty() && setting("synchronous_commit") != "local";
    if let Some(cluster) = replication.cluster {
        match cluster.problem() {
            Some(problem) => diagnosis.warn("cluster", problem),
            None => diagnosis.ok(
                "cluster",
                format!("this is a {} node, and each statement waits for the other nodes' writes", cluster.name),
            ),
        }
    }
    if replication.is_hidden {
        let advice = "without the PROCESS privilege, this user can't see whether the server is a replica that allows \
                      writes; check that the URL names the primary";
        diagnosis.unknown("replica", advice);
    } else if is_not("sources", &["0"]) {
        diagnosis.warn("replica", "this server is a replica that allows writes; name the primary in the URL");
    } else if !is_not("replicas", &["0"]) {
        diagnosis.ok("replica", "this is a primary, and this user sees no replica");
    } else if is_synchronous {
        diagnosis.ok("replica", "this is a primary, and a grant waits for a synchronous replica");
    } else {
        replication.failover.judge(&mut diagnosis);
    }
    diagnosis
}
