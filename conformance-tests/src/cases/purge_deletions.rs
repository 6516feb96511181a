//! The cases of the group `purge` for [`Purge::delete`](dlock_core::backend::record::Purge::delete).

use super::notes::{notes_of, text_of, write};
use super::purging::{Purging, idle};
use super::similar::similar_to;
use crate::case::declare;
use crate::context::{
    CaseContext, Client, OrFail, PATIENCE, acquire_now, answered, eventually, expect_held, joined, release,
};
use dlock_core::LockKey;
use dlock_core::backend::record::{Record, SwapOutcome};
use futures_util::{StreamExt, TryStreamExt, stream};
use std::time::Duration;

declare! {
    purge:
    deletion_spares_a_lock_that_was_taken_after_the_scan [Records];
    deletion_needs_the_current_version [Records];
    deletion_and_swap_do_not_both_succeed [Records];
    deletion_removes_only_its_own_record [Records];
    lock_works_after_its_record_was_deleted [Records];
    deletion_spares_the_note_of_the_same_name Lasting [Records];
    scan_leaves_out_notes Lasting [Records];
}

async fn deletion_spares_a_lock_that_was_taken_after_the_scan(context: CaseContext) {
    let purging = Purging::connect(&context).await;
    let [one, two] = context.clients().await;
    let key = context.key("a");
    purging.write(&key, &idle()).await;
    let (_, version) = purging.scanned(&key).await;
    let lease = acquire_now(&one, &context.request("a")).await;
    let is_deleted = purging.delete(&key, &version).await;
    assert!(
        purging.has(&key).await,
        "two holders: Purge::delete removed the record of a held lock, although it had the version from before the \
         grant"
    );
    assert!(!is_deleted, "Purge::delete returned true, although the record is still there");
    expect_held(&two, &context.request("a")).await;
    release(&lease).await;
}

async fn deletion_needs_the_current_version(context: CaseContext) {
    let purging = Purging::connect(&context).await;
    let key = context.key("a");
    let expect_refused = async |version, which: &str| {
        let before = purging.read(&key).await.version;
        let is_deleted = purging.delete(&key, &version).await;
        assert_eq!(purging.read(&key).await.version, before, "Purge::delete with {which} changed the version (left)");
        assert!(!is_deleted, "Purge::delete with {which} returned true, although it deleted nothing");
    };
    let first = purging.write(&key, &idle()).await;
    // A withdrawal changes only the version (rule R3).
    let second = purging.write(&key, &idle()).await;
    expect_refused(first.clone(), "the version from before a write of the same record").await;
    for similar in similar_to(&second) {
        // The store may reject a version that it can't have issued.
        let _ = purging.store.delete(&key, &similar).await;
        assert!(purging.has(&key).await, "Purge::delete took the version {similar:?} for {second:?}");
    }
    purging.remove(&key, &second).await;
    expect_refused(second.clone(), "the version of a record that is already gone").await;
    purging.write(&key, &idle()).await;
    for earlier in [first, second] {
        expect_refused(earlier, "the version of an earlier record of the same key").await;
    }
    // A purger passes its records on together, and a store may have a statement of its own for that.
    let used = context.key("used");
    let stale = purging.write(&used, &idle()).await;
    purging.write(&used, &idle()).await;
    let records = [(used.clone(), stale), (key.clone(), purging.write(&key, &idle()).await)];
    let deleted = purging.store.delete_all(stream::iter(records).map(Ok).boxed()).or_fail("a purge").await;
    assert!(purging.has(&used).await, "a purge of several records deleted one that was written after the scan");
    assert_eq!(deleted, u64::from(!purging.has(&key).await), "the number (left) of records that a purge has deleted");
}

async fn deletion_and_swap_do_not_both_succeed(context: CaseContext) {
    let deleter = Purging::connect(&context).await;
    let writer = Purging::connect(&context).await;
    for round in 0..20 {
        let key = context.key(&format!("r{round}"));
        let version = deleter.write(&key, &idle()).await;
        let change = writer.change(&key, &Record { last_token: 8, ..idle() }).await;
        let store = writer.store.clone();
        let swap = async move {
            // Each round lets the swap arrive at another point of the deletion.
            tokio::time::sleep(Duration::from_micros(250) * round).await;
            store.swap(&change).or_fail("swap").await
        };
        let (swapped, is_deleted) = tokio::join!(tokio::spawn(swap), deleter.delete(&key, &version));
        let is_written = matches!(joined(swapped), SwapOutcome::Written { .. });
        let is_there = deleter.has(&key).await;
        assert!(!is_written || is_there, "two holders: Purge::delete removed a record that a swap had just replaced");
        assert_eq!(is_deleted, !is_there, "the answer of Purge::delete (left), and whether the record is gone");
    }
}

async fn deletion_removes_only_its_own_record(context: CaseContext) {
    let purging = Purging::connect(&context).await;
    // The keys that a store may take for a pattern or a folder are written last, and deleted first.
    let parts = ["a/b", "a.b", "ab", "A", "ä", "a ", "a_", "a%", "a.*", "a.>", "a"];
    let mut records = Vec::new();
    for key in parts.map(|part| context.key(part)) {
        let version = purging.write(&key, &idle()).await;
        records.push((key, version));
    }
    while let Some((key, version)) = records.pop() {
        purging.remove(&key, &version).await;
        for (other, _) in &records {
            assert!(purging.has(other).await, "Purge::delete of {key:?} removed the record of {other:?}");
        }
    }
}

/// Deletes a lock's record as a purge does: only after the store's clock has passed its last token (rule F1).
async fn purge(purging: &Purging, key: &LockKey) {
    let is_over = async || {
        let (snapshot, _) = purging.scanned(key).await;
        snapshot.reading.is_some_and(|reading| reading.unix_micros > snapshot.record.last_token)
    };
    eventually(PATIENCE, "the clock reading of Purge::scan_unused passes the record's last token", is_over).await;
    purging.remove(key, &purging.scanned(key).await.1).await;
}

async fn lock_works_after_its_record_was_deleted(context: CaseContext) {
    let purging = Purging::connect(&context).await;
    let [one, two] = context.clients().await;
    let key = context.key("a");
    purging.write(&key, &idle()).await;
    let mut last = acquire_now(&one, &context.request("a")).await;
    release(&last).await;
    // The first client still has the deleted record in its cache. The record of the second round has a holder, as after
    // a crash.
    for (client, other) in [(&one, &two), (&two, &one)] {
        purge(&purging, &key).await;
        let next = acquire_now(client, &context.request("a")).await;
        assert!(next.token() > last.last_token(), "after Purge::delete, {} followed {}", next.token(), last.token());
        expect_held(other, &context.request("a")).await;
        last = next;
    }
    release(&last).await;
}

async fn expect_note(client: &Client, name: &LockKey, text: &str) {
    let listed = answered("list_notes", || notes_of(client).list_notes(name.as_str()).try_collect::<Vec<_>>());
    assert!(
        text_of(client, name).await.as_deref() == Some(text) && listed.or_fail("list_notes").await.len() == 1,
        "a job would run twice: Purge::delete of the lock {name} removed or changed the note of the same name"
    );
}

async fn deletion_spares_the_note_of_the_same_name(context: CaseContext) {
    let purging = Purging::connect(&context).await;
    let [one, two] = context.clients().await;
    let keys = ["before", "after", "during"].map(|part| context.key(part));
    let [before, after, during] = &keys;
    write(&one, before, None, "done").await;
    for key in &keys {
        purging.write(key, &idle()).await;
    }
    write(&one, after, None, "done").await;
    let found = purging.scan_until(context.prefix(), Duration::ZERO, &keys).await;
    write(&one, during, None, "done").await;
    for key in &keys {
        // In a store that keeps both in one row, the last note may have changed the record's version.
        purging.delete(key, found[key].version.as_ref().expect("a record was written")).await;
        expect_note(&two, key, "done").await;
    }
    for key in [before, after] {
        assert!(!purging.has(key).await, "Purge::delete did not remove the record of {key}, which has a note");
    }
}

async fn scan_leaves_out_notes(context: CaseContext) {
    let purging = Purging::connect(&context).await;
    let client = context.client().await;
    write(&client, &context.key("plain"), None, "done").await;
    write(&client, &context.key("like-a-record"), None, &idle().encode()).await;
    let key = context.key("lock");
    purging.write(&key, &idle()).await;
    let found = purging.scan_until(context.prefix(), Duration::ZERO, std::slice::from_ref(&key)).await;
    let other = found.keys().find(|other| **other != key);
    assert!(other.is_none(), "Purge::scan_unused returned the note {other:?}, which a purge would then delete");
}
