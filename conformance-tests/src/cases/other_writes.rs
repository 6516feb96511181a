//! The cases of the group `record_store` for the writes that a store may offer besides `swap`. Each must be as atomic as `swap`.

use super::row::{Row, read, store, swap_until_not_throttled};
use crate::any_store::{AnyRecordStore, AnyVersion};
use crate::case::declare;
use crate::context::{CaseContext, OrFail};
use crate::unchecked::ignore;
use dlock_core::record::{Change, HandOver, Record, SwapOutcome};
use futures_util::future::join_all;

declare! {
    record_store:
    one_of_many_batches_succeeds [Can(RecordStore)];
    one_of_many_hand_overs_and_swaps_succeeds [Can(RecordStore)];
}

const WRITERS: usize = 6;
const ROUNDS: usize = 6;

async fn stores(context: &CaseContext) -> Vec<AnyRecordStore> {
    join_all((0..WRITERS).map(|_| store(context))).await
}

/// Lets all stores write at once. Each writes `change` with another token. Returns the records that they report as written.
#[allow(clippy::future_not_send, reason = "each case has its own thread")]
async fn compete(
    stores: &[AnyRecordStore],
    change: &Change<AnyVersion>,
    write: impl AsyncFn(usize, &AnyRecordStore, &Change<AnyVersion>) -> bool,
) -> Vec<Record> {
    let writes = stores.iter().enumerate().map(async |(number, store)| {
        let mut change = change.clone();
        change.next.last_token += number as u64;
        write(number, store, &change).await.then_some(change.next)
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
        let written = compete(&stores, &change, async |_, store, change| {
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

async fn one_of_many_hand_overs_and_swaps_succeeds(context: CaseContext) {
    let mut row = Row::new(&context, "a").await;
    if !row.store.can_hand_over() {
        return ignore("no hand-overs");
    }
    let stores = stores(&context).await;
    for round in 0..ROUNDS {
        let change = row.next_change(Some(&row.version));
        let written = compete(&stores, &change, async |number, store, change| {
            if round % 2 == 1 && number % 2 == 1 {
                return matches!(swap_until_not_throttled(store, change).await, SwapOutcome::Written { .. });
            }
            let fronts = HandOver::new(front(&row.record), front(&change.next));
            store.hand_over(change, &fronts).or_fail("hand_over").await.is_some()
        });
        let written = written.await;
        assert!(written.len() <= 1, "two holders: {} hand-overs and swaps of the same record succeeded", written.len());
        let (record, version) = read(&row.store, &row.key).await.expect("the record is in use");
        assert_eq!(Some(&record), written.first(), "the store has another record (left) than the write that succeeded");
        assert_ne!(version, row.version, "a hand-over or a swap kept the version");
        (row.record, row.version) = (record, version);
    }
}

/// The beginning of a record's text, with its tokens.
pub(super) fn front(record: &Record) -> String {
    let text = record.encode();
    text[..text.find(r#""holders""#).expect("the record has a holder")].to_owned()
}
