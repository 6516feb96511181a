//! The cases of the group `purge` in which a request or a reply is lost or late.

use super::inject::{for_each_request, interrupted, retry};
use super::purging::{Purging, idle, stop_if_unsupported};
use crate::Proxy;
use crate::case::declare;
use crate::context::{CaseContext, OP_TIMEOUT, PATIENCE, acquire_now, now, release, within};
use crate::hooks::CONNECTION_FAULTS;
use crate::proxy::{Action, Requests};
use dlock_core::{Error, ErrorKind, LockKey, Result};
use futures_util::TryStreamExt;
use std::time::Duration;

declare! {
    purge:
    late_deletion_spares_the_next_holder [Records];
    unanswered_deletion_is_an_error [Records];
    failed_scan_is_not_an_empty_one [Records];
    calls_fail_in_time_when_the_server_is_silent [Records];
}

/// Returns a direct client, a proxy, and a client behind that proxy. Ends the case if no fault can reach the store's
/// connection.
async fn connect(context: &CaseContext, op_timeout: Duration) -> (Purging, Proxy, Purging) {
    let direct = Purging::connect(context).await;
    let proxy = context.own_proxy(direct.store.read_clock().is_some()).await.or_stop(CONNECTION_FAULTS);
    let proxied = Purging::from(context.purging_store(Some(&proxy), op_timeout).await.or_stop(CONNECTION_FAULTS));
    // The first deletion may send further requests, for example to test the server.
    let key = context.key("first");
    direct.write(&key, &idle()).await;
    retry("Purge::delete", async || delete_present(&proxied, &key).await).await;
    (direct, proxy, proxied)
}

/// Reads a record, and deletes that version. A version may be valid only for the client that has read it.
async fn delete_present(purging: &Purging, key: &LockKey) -> Result<()> {
    if let Some(version) = purging.store.read(key, now() + OP_TIMEOUT).await?.version {
        let deleted = purging.store.delete(key, &version).await;
        stop_if_unsupported(&deleted);
        deleted?;
    }
    Ok(())
}

fn expect_unavailable(call: &str, fault: &str, error: &Error) {
    let kind = error.kind();
    assert!(
        kind == ErrorKind::Unavailable,
        "{call} must fail as Unavailable after {fault}, not as {kind:?}: {}",
        error.chain()
    );
}

async fn late_deletion_spares_the_next_holder(context: CaseContext) {
    let (direct, proxy, proxied) = connect(&context, PATIENCE).await;
    let client = context.client().await;
    for_each_request(&context, &proxy, &[Action::Hold], async |round| {
        let key = round.key();
        let version = proxied.write(&key, &idle()).await;
        round.begin("Purge::delete");
        let request = context.request(round.part());
        let late = proxied.store.delete(&key, &version);
        let (deleted, lease) = interrupted(&round.arm(), late, acquire_now(&client, &request)).await;
        if let Err(error) = deleted {
            round.check_error(&error);
        }
        assert!(
            direct.read(&key).await.record.holders.iter().any(|holder| holder.entry.id == lease.holder()),
            "two holders: a late request of Purge::delete removed the record of a lock that was taken in the meantime"
        );
        release(&lease).await;
    })
    .await;
}

async fn unanswered_deletion_is_an_error(context: CaseContext) {
    let (direct, proxy, proxied) = connect(&context, OP_TIMEOUT).await;
    let actions = [Action::LoseRequest, Action::LoseReply, Action::CutReply, Action::Stall];
    for_each_request(&context, &proxy, &actions, async |round| {
        let key = round.key();
        round.begin("Purge::delete");
        let version = async || retry("read", async || proxied.store.read(&key, now() + OP_TIMEOUT).await).await.version;
        direct.write(&key, &idle()).await;
        let expected = version().await.expect("a record was written");
        let rule = round.arm();
        let deleted = within(PATIENCE, "Purge::delete returns", proxied.store.delete(&key, &expected)).await;
        rule.end();
        match deleted {
            // A repeated request may find that the first one has deleted the record.
            Ok(is_deleted) => assert!(
                !direct.has(&key).await || !is_deleted && version().await != Some(expected),
                "after {}, Purge::delete returned {is_deleted}, but the record still has that version",
                round.fault()
            ),
            Err(error) => round.check_error(&error),
        }
    })
    .await;
}

async fn failed_scan_is_not_an_empty_one(context: CaseContext) {
    let (direct, proxy, proxied) = connect(&context, OP_TIMEOUT).await;
    let key = context.key("a");
    direct.write(&key, &idle()).await;
    // The record is then unused for every server of the store.
    direct.scan_until(key.as_str(), Duration::from_secs(1), std::slice::from_ref(&key)).await;
    for (action, nth) in (0..3).flat_map(|nth| [(Action::LoseReply, nth), (Action::CutReply, nth)]) {
        retry("read", async || proxied.store.read(&key, now() + OP_TIMEOUT).await).await;
        let fault = format!("{action:?} of request {nth} (from 0)");
        let rule = proxy.on(Requests::all(), nth, action);
        let scan = proxied.store.scan_unused(key.as_str(), Duration::ZERO).try_collect::<Vec<_>>();
        match within(PATIENCE, "Purge::scan_unused returns", scan).await {
            Ok(found) => {
                assert!(!found.is_empty(), "after {fault}, Purge::scan_unused found nothing, without an error")
            }
            Err(error) => expect_unavailable("Purge::scan_unused", &fault, &error),
        }
        rule.end();
    }
}

async fn calls_fail_in_time_when_the_server_is_silent(context: CaseContext) {
    let (direct, proxy, proxied) = connect(&context, OP_TIMEOUT).await;
    let key = context.key("a");
    direct.write(&key, &idle()).await;
    let version = retry("read", async || proxied.store.read(&key, now() + OP_TIMEOUT).await).await.version;
    let version = version.expect("a record was written");
    proxy.freeze_both();
    let scan = proxied.store.scan_unused(context.prefix(), Duration::ZERO).try_collect::<Vec<_>>();
    let (deleted, found) = tokio::join!(
        within(PATIENCE, "Purge::delete gives up on a silent server", proxied.store.delete(&key, &version)),
        within(PATIENCE, "Purge::scan_unused gives up on a silent server", scan)
    );
    let error = found.expect_err("Purge::scan_unused succeeded without a reply");
    expect_unavailable("Purge::scan_unused", "a timeout", &error);
    match deleted {
        // A client may know without a request that the version is from an earlier connection.
        Ok(is_deleted) => assert!(!is_deleted, "Purge::delete returned true without a reply"),
        Err(error) => expect_unavailable("Purge::delete", "a timeout", &error),
    }
    proxy.heal().await;
    retry("Purge::delete after the server answers again", async || delete_present(&proxied, &key).await).await;
}
