//! `dlock deadlocks`: prints the scopes that wait for each other in a cycle.

use crate::cli::StoreArgs;
use crate::exit::{Failure, print_message};
use crate::{store, text};
use dlocks::{ErrorKind, Locks};
use futures_util::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::process::ExitCode;

pub(crate) async fn deadlocks(store: &StoreArgs, json: bool) -> Result<ExitCode, Failure> {
    let locks = store::connect_to_look(store, print_message).await?;
    let mut cycles: Vec<_> = locks.deadlocks().await?.into_iter().map(|cycle| (None, cycle)).collect();
    if store.prefix.is_none() && store::url(store)?.param("prefix").is_none() {
        for prefix in prefixes(&locks).await? {
            let with_prefix = Locks::builder(locks.backend().clone()).prefix(&prefix).build()?;
            cycles.extend(with_prefix.deadlocks().await?.into_iter().map(|cycle| (Some(prefix.clone()), cycle)));
        }
    }
    for (prefix, cycle) in &cycles {
        let line = match prefix {
            _ if json => {
                text::printable_json(&serde_json::json!({ "prefix": prefix, "waits": cycle.waits }).to_string())
            }
            Some(prefix) => text::printable(&format!("with the prefix {prefix:?}: {cycle}")),
            None => text::printable(&cycle.to_string()),
        };
        text::print(&(line + "\n"))?;
    }
    if cycles.is_empty() && !json {
        text::print("no scopes wait for each other in a cycle\n")?;
    }
    Ok(if cycles.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The prefixes under which scopes have announced a wait.
async fn prefixes(locks: &Locks) -> dlocks::Result<BTreeSet<String>> {
    let prefix = |key: &str| {
        let (prefix, rest) = key.split_once('/')?;
        let is_prefix = (1..=dlocks::LocksBuilder::MAX_PREFIX_BYTES).contains(&prefix.len());
        (is_prefix && rest.starts_with("dlock-waits/")).then(|| prefix.to_owned())
    };
    let found = locks.list("").filter_map(async |info| match info {
        // Such a lock is no announcement.
        Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported) => None,
        info => info.map(|info| prefix(info.key.as_str())).transpose(),
    });
    found.try_collect().await
}
