//! The cases of the group `record_store` for the writes that a store may offer besides `swap`. Each must be as atomic
//! as `swap`.

use super::row::{LIMIT, Row, Write, read, store, swap};
use crate::any_store::{AnyRecordStore, AnyVersion};
use crate::case::declare;
use crate::context::{CaseContext, OrFail, answered, now};
use crate::delay::fail_with;
use crate::unchecked::{does_not_apply, testing};
use dlock_core::LockKey;
use dlock_core::backend::record::{Change, Record, SwapOutcome};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

declare! {
    record_store:
    one_of_many_batches_succeeds [Can(RecordStore)];
    batches_in_opposite_orders_do_not_deadlock [Can(RecordStore)];
    other_writes_are_one_step [Can(RecordStore)];
}

const WRITERS: usize = 6;
const ROUNDS: usize = 6;

async fn stores(context: &CaseContext) -> Vec<AnyRecordStore> {
    join_all((0..WRITERS).map(|_| store(context))).await
}

/// Lets all stores write at once. Each writes `change` with another token. Returns the records that they report as
/// written.
#[allow(clippy::future_not_send, reason = "each case has its own thread")]
async fn compete(
    stores: &[AnyRecordStore],
    change: &Change<AnyVersion>,
    write: impl AsyncFn(&AnyRecordStore, &Change<AnyVersion>) -> bool,
) -> Vec<Record> {
    let writes = stores.iter().enumerate().map(async |(number, store)| {
        let mut change = change.clone();
        change.next.last_token += number as u64;
        write(store, &change).await.then_some(change.next)
    });
    join_all(writes).await.into_iter().flatten().collect()
}

async fn one_of_many_batches_succeeds(context: CaseContext) {
    let mut row = Row::new(&context, "a").await;
    let stores = stores(&context).await;
    for round in 0..ROUNDS {
        let creates = round % 2 == 1 && row.store.max_bulk_size() > 1;
        let mut change = row.next_change((!creates).then_some(&row.version));
        if creates {
            change.key = context.key(&format!("new{round}"));
        }
        let written = compete(&stores, &change, async |store, change| {
            let outcomes = store.swap_many(std::slice::from_ref(change)).or_fail("swap_many").await;
            matches!(outcomes[..], [SwapOutcome::Written { .. }])
        });
        // A batch may report a conflict for a record that another one is writing, so all of them may fail.
        let written = written.await;
        assert!(
            written.len() <= 1,
            "two holders: {} batches that expected {:?} succeeded",
            written.len(),
            change.expected
        );
        let Some(written) = written.first() else { continue };
        let (record, version) = read(&row.store, &change.key).await.expect("the record was written");
        assert_eq!(record, *written, "a refused batch changed the record in the store (left)");
        if !creates {
            (row.record, row.version) = (record, version);
        }
    }
}

async fn batches_in_opposite_orders_do_not_deadlock(context: CaseContext) {
    /// The longer a batch takes, the more likely it overlaps with another one.
    const MOST_KEYS: usize = 100;
    /// A slow store plays only these rounds, which create the records and change them.
    const FEWEST_ROUNDS: usize = 2;
    const MOST_ROUNDS: usize = 40;
    let Row { store: first, record, .. } = Row::new(&context, "a").await;
    let can_create = first.max_bulk_size() > 1;
    let size = if can_create { first.max_bulk_size() } else { first.max_batch_size() }.min(MOST_KEYS);
    if size < 2 {
        does_not_apply("no batches");
    }
    let keys_of = |round: usize| (0..size).map(move |number| format!("r{round}-{number:03}"));
    let mut versions = BTreeMap::new();
    if !can_create {
        for key in keys_of(0).map(|key| context.key(&key)) {
            versions.insert(key.clone(), swap(&first, &key, None, &record).await);
        }
    }
    let stores = join_all((0..4).map(|_| store(&context))).await;
    let end = now() + Duration::from_millis(1_500);
    for round in (0..MOST_ROUNDS).take_while(|round| *round < FEWEST_ROUNDS || now() < end) {
        // A batch that creates records waits for other transactions too, and often has a statement of its own.
        if can_create && round % 3 == 0 {
            versions = keys_of(round).map(|key| (context.key(&key), None)).collect();
        }
        let change = |(key, expected): (&LockKey, &Option<AnyVersion>)| Change {
            key: key.clone(),
            expected: expected.clone(),
            next: record.clone(),
            granted: Vec::new(),
            answer_by: now() + LIMIT,
        };
        let changes: Vec<_> = versions.iter().map(change).collect();
        let reversed: Vec<_> = changes.iter().rev().cloned().collect();
        let batches = stores.iter().zip([&changes, &reversed].into_iter().cycle());
        let mut written = BTreeMap::new();
        for (key, version) in join_all(batches.map(|(store, batch)| write_batch(store, batch))).await.concat() {
            assert!(!written.contains_key(&key), "two holders: two batches that expected the same version wrote {key}");
            written.insert(key, version);
        }
        versions.extend(written);
    }
}

/// Returns the keys that the batch has written, with their new versions.
async fn write_batch(store: &AnyRecordStore, changes: &[Change<AnyVersion>]) -> Vec<(LockKey, Option<AnyVersion>)> {
    let outcomes = answered("swap_many", || store.swap_many(changes)).await.unwrap_or_else(|error| {
        let failure = format!("one failed with {:?}: {}", error.kind(), error.chain());
        fail_with(format!("calls of swap_many with the same keys in opposite orders deadlock: {failure}"), &error)
    });
    let written = changes.iter().zip(outcomes).filter_map(|(change, outcome)| match outcome {
        SwapOutcome::Written { version, .. } => Some((change.key.clone(), version)),
        SwapOutcome::Conflict(_) | SwapOutcome::Throttled(_) => None,
    });
    written.collect()
}

async fn other_writes_are_one_step(context: CaseContext) {
    let mut writes = Write::all_of(&store(&context).await);
    writes.retain(|write| *write != Write::Swap);
    if writes.is_empty() {
        does_not_apply("no batches and no inboxes");
    }
    let stores = stores(&context).await;
    for write in writes {
        let row = Row::new(&context, write.name()).await;
        testing(|| Some(format!("`{}`", write.name())), race(&stores, &row, write)).await;
    }
}

/// Lets each store read and write the row again and again, so that a write can follow another one within its call.
async fn race(stores: &[AnyRecordStore], row: &Row, write: Write) {
    let writers = stores.iter().map(async |store| {
        let mut written = Vec::new();
        for _ in 0..2 * ROUNDS {
            let (_, old) = read(store, &row.key).await.expect("the record exists");
            if let SwapOutcome::Written { version, .. } = write.send(store, &row.next_change(Some(&old))).await {
                written.push((old, version));
            }
        }
        written
    });
    let written = join_all(writers).await.concat();
    let call = write.name();
    for (index, (old, new)) in written.iter().enumerate() {
        for (other_old, other_new) in &written[..index] {
            assert!(old != other_old, "two holders: two calls of {call} that expected {old:?} succeeded");
            assert!(new != other_new, "two calls of {call} returned the same version {new:?}");
        }
    }
}
