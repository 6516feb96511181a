//! Checks the obligations of [`Inboxes`].

use super::row::{LIMIT, Read, Row, TEXT, Write, read, store, swap};
use super::variants::CROWDED;
use crate::any_store::{AnyRecordStore, AnyVersion};
use crate::case::declare;
use crate::context::{CaseContext, Must, NOTICED, OrFail, STALL, expect_held, now, waiters, within};
use crate::unchecked::{does_not_apply, testing};
use dlock_core::backend::record::{Entry, Inboxes, Snapshot, SwapOutcome};
use dlock_core::{HolderId, LockKey};
use futures_util::future::join_all;

declare! {
    inboxes:
    post_stops_an_older_write [Can(RecordStore)];
    duplicated_post_repeats_no_version [Can(RecordStore)];
    posts_are_all_kept_as_they_are [Can(RecordStore)];
    every_snapshot_has_the_whole_inbox [Can(RecordStore)];
    post_creates_no_record [Can(RecordStore)];
    swap_empties_the_inbox [Can(RecordStore)];
    duplicated_post_creates_no_entry_after_a_break [Can(RecordStore)];
    swap_and_keep_notifies_as_swap_does [Can(RecordStore), Event];
}

fn inboxes(store: &AnyRecordStore) -> &dyn Inboxes<AnyVersion> {
    store.inboxes().unwrap_or_else(|| does_not_apply("no inboxes"))
}

async fn row(context: &CaseContext) -> Row {
    inboxes(&store(context).await);
    Row::new(context, "a").await
}

/// A store may append nothing, for example after a conflict in a cluster, but not every time.
async fn post(store: &AnyRecordStore, key: &LockKey, text: &str) -> Snapshot<AnyVersion> {
    for _ in 0..100 {
        if let Some(present) = inboxes(store).post(key, text, now() + LIMIT).or_fail("post").await {
            return present;
        }
    }
    panic!("post returned None for a record that exists, and whose inbox is short")
}

async fn keep(row: &mut Row, text: &str) {
    let change = row.next_change(Some(&row.version));
    let outcome = inboxes(&row.store).swap_and_keep(&change, text).or_fail("swap_and_keep").await;
    let SwapOutcome::Written { version: Some(version), .. } = outcome else {
        panic!("swap_and_keep with the present version returned {outcome:?}")
    };
    (row.record, row.version) = (change.next, version);
}

async fn version_of(row: &Row) -> AnyVersion {
    read(&row.store, &row.key).await.expect("the record exists").1
}

async fn post_stops_an_older_write(context: CaseContext) {
    let mut row = row(&context).await;
    for before in ["an empty inbox", "an inbox with a post", "an inbox with a text that a swap has kept"] {
        if before.ends_with("kept") {
            keep(&mut row, TEXT).await;
        }
        let change = row.next_change(Some(&row.version));
        post(&row.store, &row.key, TEXT).await;
        let plain = row.store.swap(&change).or_fail("swap").await;
        let keeping = inboxes(&row.store).swap_and_keep(&change, TEXT).or_fail("swap_and_keep").await;
        let batch = row.store.swap_many(&[change]).or_fail("swap_many").await;
        for outcome in [plain, keeping].into_iter().chain(batch) {
            assert!(!matches!(outcome, SwapOutcome::Written { .. }), "a swap succeeded after a post to {before}");
        }
        row.version = version_of(&row).await;
        row.check_unchanged("a post").await;
    }
}

async fn duplicated_post_repeats_no_version(context: CaseContext) {
    let mut row = row(&context).await;
    let mut earlier = vec![row.version.clone()];
    for _ in 0..3 {
        for _ in 0..2 {
            post(&row.store, &row.key, TEXT).await;
            row.version = version_of(&row).await;
            assert!(!earlier.contains(&row.version), "a repeated post brought the version {:?} back", row.version);
            earlier.push(row.version.clone());
        }
        for old in &earlier[..earlier.len() - 1] {
            let swapped = swap(&row.store, &row.key, Some(old), &row.record).await;
            assert!(swapped.is_none(), "after a repeated post, a swap with the old version {old:?} succeeded");
        }
        row.change().await;
        earlier.push(row.version.clone());
    }
}

async fn posts_are_all_kept_as_they_are(context: CaseContext) {
    let row = row(&context).await;
    let texts_of = |client: usize| {
        let label = serde_json::json!(r#"it's ä 🔒 \ %_ $1 $2; ,"inbox":[ ]}"#);
        [0, 1, 2].map(|number| format!(r#"{{"client":{client},"number":{number},"label":{label},"list":[{{}}]}}"#))
    };
    let client = async |client: usize| {
        let store = store(&context).await;
        for text in texts_of(client) {
            let reply = post(&store, &row.key, &text).await.version.expect("the reply to a post has the record");
            assert!(inboxes(&store).inbox(&reply).contains(&text), "the reply to a post lacks it: {reply:?}");
        }
    };
    join_all((0..4).map(client)).await;
    let (record, version) = read(&row.store, &row.key).await.expect("the record exists");
    assert_eq!(record, row.record, "posts changed the record (left)");
    let inbox = inboxes(&row.store).inbox(&version);
    for sent in (0..4).map(texts_of) {
        let found: Vec<_> = inbox.iter().filter(|text| sent.contains(text)).cloned().collect();
        assert_eq!(found, sent, "the inbox (left) lacks posts of a client, or has them in another order");
    }
}

/// A client's next write applies the posts of the snapshot that it has, and removes all others.
async fn every_snapshot_has_the_whole_inbox(context: CaseContext) {
    let mut row = row(&context).await;
    keep(&mut row, r#"{"kept":1}"#).await;
    let stale = row.next_change(Some(&row.version));
    post(&row.store, &row.key, TEXT).await;
    let reply = post(&row.store, &row.key, r#"{"post":2}"#).await;
    let check = |source: &str, found: &Snapshot<AnyVersion>| {
        let inbox = found.version.as_ref().map_or(&[][..], |version| inboxes(&row.store).inbox(version));
        assert!(inbox == [r#"{"kept":1}"#, TEXT, r#"{"post":2}"#], "the record from {source} has the inbox {inbox:?}");
    };
    for read in Read::ALL {
        check(read.name(), &read.send(&row).await);
    }
    check("post", &reply);
    for write in Write::all_of(&row.store) {
        if let SwapOutcome::Conflict(Some(found)) = write.send(&row.store, &stale).await {
            check(&format!("a conflict of {}", write.name()), &found);
        }
    }
}

async fn post_creates_no_record(context: CaseContext) {
    let store = store(&context).await;
    let key = context.key("missing");
    let reply = inboxes(&store).post(&key, TEXT, now() + LIMIT).or_fail("post").await;
    assert!(
        reply.is_none() && read(&store, &key).await.is_none(),
        "a post to a key without a record returned {reply:?}"
    );
}

async fn swap_empties_the_inbox(context: CaseContext) {
    let mut row = row(&context).await;
    for write in Write::all_of(&row.store) {
        post(&row.store, &row.key, r#"{"post":2}"#).await;
        let change = row.next_change(Some(&version_of(&row).await));
        let call = write.name();
        let outcome = write.send(&row.store, &change).await;
        let SwapOutcome::Written { version: Some(version), .. } = outcome else {
            // A batch does not wait for other transactions.
            assert!(write == Write::SwapMany, "{call} with the present version returned {outcome:?}");
            continue;
        };
        (row.record, row.version) = (change.next, version);
        row.check_unchanged(&format!("a read after {call}")).await;
        let kept = Vec::from_iter((write == Write::SwapAndKeep).then_some(TEXT));
        assert_eq!(inboxes(&row.store).inbox(&row.version), kept, "{call} left other texts (left) in the inbox");
    }
}

/// The texts have the stored format, and real clients apply them.
async fn duplicated_post_creates_no_entry_after_a_break(context: CaseContext) {
    let mut row = row(&context).await;
    let start =
        row.store.read(&row.key, now() + LIMIT).or_fail("read").await.reading.or_else(|| row.store.read_clock());
    let start = start.expect("a read reports the store's time").at;
    let receipts =
        serde_json::json!({ "receipts": { "list": 7, "trimmed": start, "dropped": 0, "old": 0, "ids": [] } });
    keep(&mut row, &receipts.to_string()).await;
    let id = HolderId::random();
    let entry = serde_json::json!({
        "mode": "exclusive", "ttl_ms": 60_000, "label": "suite", "tokens": 1, "tokens_if_held": 1, "max_queue": 1
    });
    let text = serde_json::json!({ "post": {
        "until": u64::MAX, "seen": { "list": 7, "count": 0 }, "edits": [{ "id": id, "do": { "acquire": entry } }]
    } });
    for expected in [vec![id.clone()], vec![]] {
        post(&row.store, &row.key, &text.to_string()).await;
        let client = context.client().await;
        let request = context.request("a");
        expect_held(&client, &request).await;
        client.withdraw(&request).or_fail("withdraw").await;
        assert_eq!(waiters(&client, &row.key).await, expected, "after a post and a write, the queue (left) is wrong");
        client.break_lock(&row.key, &id).or_fail("break_lock").await;
    }
}

/// dlock passes no change that grants a lock to `swap_many`.
async fn swap_and_keep_notifies_as_swap_does(context: CaseContext) {
    let mut row = row(&context).await;
    let waiter = store(&context).await;
    for write in [Write::Swap, Write::SwapAndKeep] {
        let id = HolderId::random();
        let subscription = waiter.notifier().subscribe(id.clone());
        let mut change = row.next_change(Some(&row.version));
        let holder = &mut change.next.holders[0];
        holder.entry = Entry { id: id.clone(), origin: waiter.origin(), ..holder.entry.clone() };
        holder.token = change.next.last_token;
        change.granted.push(id.clone());
        let since = row.version.clone();
        let mut is_woken = std::pin::pin!(async {
            tokio::select! {
                () = subscription.notified() => {}
                woken = waiter.wait_for_change(&change.key, &id, Some(&since), LIMIT) => woken.must("wait_for_change"),
            }
        });
        // A store may wake a waiter without a reason.
        let is_woken_early = tokio::time::timeout(NOTICED / 2, &mut is_woken).await.is_ok();
        let call = write.name();
        let outcome = write.send(&row.store, &change).await;
        let SwapOutcome::Written { version: Some(version), .. } = outcome else {
            panic!("{call} with the present version returned {outcome:?}")
        };
        (row.record, row.version) = (change.next.clone(), version);
        // dlock does this after each write, which is enough if the clients of one machine share their notifier.
        row.store.notifier().notify(&id);
        if !is_woken_early {
            let what = format!("{call} notifies the waiter in Change::granted");
            let limit = context.hand_over_limit() + CROWDED + STALL;
            testing(|| Some(format!("`{call}`")), within(limit, &what, is_woken)).await;
        }
    }
}
