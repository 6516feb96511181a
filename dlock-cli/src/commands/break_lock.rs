//! `dlock break`: takes a lock away from its holder.

use crate::cli::StoreArgs;
use crate::exit::{Failure, HELD_BY_OTHERS, USAGE};
use crate::{store, text};
use dlocks::{FencingToken, HolderId, HolderInfo, LockInfo};
use std::process::ExitCode;

pub(crate) async fn break_lock(
    store: &StoreArgs,
    key: &str,
    holder: Option<String>,
    token: Option<u64>,
    force: bool,
) -> Result<ExitCode, Failure> {
    let locks = store::connect_existing(store, crate::exit::print_message).await?;
    let info = locks.inspect(key).await?;
    let id = choose(&info, holder, token.map(FencingToken))?;
    if !force && locks.capabilities().shows.label && may_be_foreign(&info, &id) {
        let message = format!(
            "the key {key:?} has another program's value, which may be data, such as a cache entry, and not a lock; \
             check the key and the prefix, and add --force to delete that value"
        );
        return Err(Failure::new(USAGE, message));
    }
    let name = text::printable(id.as_str());
    if !locks.break_lock(key, &id).await? {
        return Err(Failure::new(
            HELD_BY_OTHERS,
            format!("{name} neither holds {key:?} nor waits for it; nothing was changed"),
        ));
    }
    text::print(&match info.holders.iter().find(|holder| holder.id == id) {
        Some(holder) if is_foreign(holder) => format!("deleted another program's value under the key {key:?}\n"),
        Some(holder) => format!("took {key:?} from {}\n", text::holder_name(holder)),
        None => format!("removed {name} from the queue of {key:?}; this waiter may join the end of the queue again\n"),
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Each dlock client stores a label.
fn is_foreign(holder: &HolderInfo) -> bool {
    holder.label.is_none() && !holder.has_left
}

/// Whether removing this id may delete what another program has stored.
fn may_be_foreign(info: &LockInfo, id: &HolderId) -> bool {
    if let Some(waiter) = info.waiters.iter().flatten().find(|waiter| waiter.id == *id) {
        return waiter.label.is_none();
    }
    match info.holders.iter().find(|holder| holder.id == *id) {
        Some(holder) => is_foreign(holder),
        // Redis also takes the value itself for an id.
        None => info.holders.iter().any(is_foreign),
    }
}

/// Returns the id of the holder or waiter to remove.
fn choose(info: &LockInfo, holder: Option<String>, token: Option<FencingToken>) -> Result<HolderId, Failure> {
    if let Some(id) = holder {
        return Ok(id.parse()?);
    }
    let matching: Vec<_> = info.holders.iter().filter(|holder| token.is_none() || holder.token == token).collect();
    match matching.as_slice() {
        [only] => Ok(only.id.clone()),
        [] => Err(Failure::new(HELD_BY_OTHERS, why_no_holder(info, token))),
        several => {
            let ids: Vec<_> = several.iter().map(|holder| text::printable(holder.id.as_str())).collect();
            let message = format!(
                "{:?} has {} holders; choose one with --holder: {}",
                info.key.as_str(),
                several.len(),
                ids.join(", ")
            );
            Err(Failure::new(USAGE, message))
        }
    }
}

fn why_no_holder(info: &LockInfo, token: Option<FencingToken>) -> String {
    let key = info.key.as_str();
    match token {
        Some(token) if !info.holders.is_empty() => format!(
            "{key:?} is held, but not with the token {token}, so nothing was changed; `dlock show {}` lists its \
             holders",
            text::quoted(key)
        ),
        _ => format!("{key:?} is free, so there is nothing to break; `dlock ls` lists the locks that are held"),
    }
}
