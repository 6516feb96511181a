//! Checks the harness itself, and the calls of a record store without which no client works.

use super::row::{Row, read, store};
use crate::case::declare;
use crate::context::{CaseContext, OrFail, PATIENCE, acquire_now, now, release};
use crate::delay::fail_with;
use dlock_core::backend::record::SwapOutcome;
use std::sync::Arc;

declare! {
    harness:
    record_store_reads_and_swaps [Can(RecordStore)];
    clients_are_separate [];
}

async fn record_store_reads_and_swaps(context: CaseContext) {
    let store = store(&context).await;
    if let Err(error) = store.read(&context.key("missing"), now() + PATIENCE).await {
        fail_with(format!("a missing record is no error, but its read failed: {}", error.chain()), &error);
    }
    let mut row = Row::new(&context, "a").await;
    let old = row.change().await;
    let stored = read(&store, &row.key).await.map(|(_, version)| version);
    assert_eq!(stored, Some(row.version.clone()), "a read (left) must show the new version that swap has returned");
    match store.swap(&row.next_change(Some(&old))).await {
        Ok(SwapOutcome::Written { .. }) => panic!("a swap with an old version succeeded"),
        Ok(_) => {}
        Err(error) => fail_with(
            format!("an old version must give SwapOutcome::Conflict, but swap failed: {}", error.chain()),
            &error,
        ),
    }
}

async fn clients_are_separate(context: CaseContext) {
    let [one, two] = context.clients().await;
    assert!(!Arc::ptr_eq(&one, &two), "Harness::client returned the same client twice");
    release(&acquire_now(&one, &context.request("a")).await).await;
    one.close().or_fail("close").await;
    if let Err(error) = two.inspect(&context.key("a")).await {
        fail_with(format!("after one client was closed, another one failed: {}", error.chain()), &error);
    }
    release(&acquire_now(&two, &context.request("b")).await).await;
}
