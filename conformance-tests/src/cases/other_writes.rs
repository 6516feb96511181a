//! The cases of the group `record_store` for the writes that a store may offer besides `swap`. Each must be as atomic
//! as `swap`.

use super::row::{Row, read, store};
use crate::any_store::{AnyRecordStore, AnyVersion};
use crate::case::declare;
use crate::context::{CaseContext, OrFail};
use dlock_core::backend::record::{Change, Record, SwapOutcome};
use futures_util::future::join_all;

declare! {
    record_store:
    one_of_many_batches_succeeds [Can(RecordStore)];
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
