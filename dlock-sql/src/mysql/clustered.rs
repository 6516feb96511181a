//! [`Cluster`]: a MySQL or MariaDB server that is one of several nodes.
//!
//! By default, a node answers reads before it has applied the other nodes' writes. A client would then miss its own
//! lease, report it as lost, and leave it held. So each session waits for these writes (rule E4).

use sqlx::mysql::MySqlRow;
use sqlx::{AssertSqlSafe, MySqlConnection, Row};

/// Unlike `SELECT @@name`, this statement works on servers that lack a variable.
const VARIABLES: &str = "SHOW SESSION VARIABLES WHERE Variable_name IN ('wsrep_on', 'wsrep_sync_wait', \
                         'group_replication_group_name', 'group_replication_consistency')";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Cluster {
    pub(crate) name: &'static str,
    /// The statement that makes the session's reads current, unless they already are.
    pub(crate) lacks: Option<&'static str>,
}

impl Cluster {
    /// `None` for a single server. The statements in `before` travel in the same request.
    pub(crate) async fn of(connection: &mut MySqlConnection, before: &str) -> sqlx::Result<Option<Self>> {
        let rows = sqlx::raw_sql(AssertSqlSafe(format!("{before}{VARIABLES}"))).fetch_all(connection).await?;
        let text = |row: &MySqlRow, at: usize| row.try_get_unchecked::<String, _>(at).unwrap_or_default();
        Ok(Self::with(|name| rows.iter().find(|row| text(row, 0) == name).map(|row| text(row, 1)).unwrap_or_default()))
    }

    fn with(variable: impl Fn(&str) -> String) -> Option<Self> {
        if variable("wsrep_on") == "ON" {
            // The bits stand for reads, for updates and deletions, and for insertions.
            let is_current = variable("wsrep_sync_wait").parse::<u8>().is_ok_and(|bits| bits & 7 == 7);
            return Some(Self { name: "Galera", lacks: (!is_current).then_some("SET SESSION wsrep_sync_wait = 7") });
        }
        let is_current = ["BEFORE", "BEFORE_AND_AFTER"].contains(&&*variable("group_replication_consistency"));
        let lacks = (!is_current).then_some("SET SESSION group_replication_consistency = 'BEFORE'");
        (!variable("group_replication_group_name").is_empty()).then_some(Self { name: "Group Replication", lacks })
    }

    /// What is wrong with the connections of an application's pool.
    pub(crate) fn problem(self) -> Option<String> {
        let Self { name, lacks } = self;
        Some(format!(
            "a {name} node that lags makes clients lose their locks; run {} on each connection of the pool",
            lacks?
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sessions_of_a_cluster_wait_for_other_nodes() {
        for (variables, expected) in [
            ("", None),
            ("wsrep_on=OFF wsrep_sync_wait=0", None),
            ("group_replication_consistency=EVENTUAL", None),
            ("wsrep_on=ON wsrep_sync_wait=1", Some(("Galera", true))),
            ("wsrep_on=ON wsrep_sync_wait=15", Some(("Galera", false))),
            (
                "group_replication_group_name=a group_replication_consistency=EVENTUAL",
                Some(("Group Replication", true)),
            ),
            ("group_replication_group_name=a group_replication_consistency=BEFORE", Some(("Group Replication", false))),
        ] {
            let variable = |name: &str| {
                let value = variables.split(' ').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
                value.unwrap_or_default().to_owned()
            };
            let found = Cluster::with(variable).map(|cluster| (cluster.name, cluster.lacks.is_some()));
            assert_eq!(found, expected, "{variables}");
        }
    }
}
