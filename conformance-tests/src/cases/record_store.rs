//! Checks the swaps, reads and scans of a record store.

use super::inject::retry;
use super::row::{LIMIT, Row, Write, read, store, swap, swap_until_not_throttled};
use super::tokens::clock_passes;
use super::variants::CROWDED;
use crate::Fault;
use crate::any_store::AnyVersion;
use crate::case::{Requirement, declare};
use crate::context::{CaseContext, Must, NOTICED, OrFail, acquire_now, in_time, joined, now, release, sleep};
use crate::unchecked::does_not_apply;
use dlock_core::HolderId;
use dlock_core::backend::record::{Change, Entry, Record, SwapOutcome, Waiter};
use futures_util::{FutureExt, TryStreamExt};
use tokio::task::JoinSet;

declare! {
    record_store:
    swap_needs_the_current_version [Can(RecordStore)];
    swap_to_an_idle_record_needs_the_current_version [Can(RecordStore)];
    version_is_never_used_again [Can(RecordStore)];
    old_version_is_refused_after_a_loss_of_data Alone [Can(RecordStore), Can(LoseData)];
    one_of_many_swaps_succeeds [Can(RecordStore)];
    swap_returns_the_version_that_it_wrote [Can(RecordStore)];
    batch_writes_each_record_only_once [Can(RecordStore)];
    full_batch_reports_the_outcome_of_each_change [Can(RecordStore)];
    conflict_returns_the_current_record [Can(RecordStore)];
    clients_have_their_own_notifiers [Can(RecordStore), Event];
    waiter_is_woken_by_a_grant_at_any_time [Can(RecordStore), Event];
    records_of_any_size_are_kept [Can(RecordStore)] => Call;
    scan_returns_all_large_records Alone Slow [Can(RecordStore)];
}

async fn swap_needs_the_current_version(context: CaseContext) {
    let mut row = Row::new(&context, "a").await;
    let mut old = Vec::new();
    let stolen = Record { last_token: row.record.last_token + 1000, ..row.record.clone() };
    // Write until one version number is a prefix of another, such as 2 and 24.
    for _ in 0..25 {
        old.push(row.change().await);
        for version in old.iter().take(5).chain(old.iter().skip(5).rev().take(2)).map(Some).chain([None]) {
            let swapped = swap(&row.store, &row.key, version, &stolen).await;
            assert!(
                swapped.is_none(),
                "a swap expected the old version {version:?} and succeeded at {:?}",
                row.version
            );
        }
        row.check_unchanged("a refused swap").await;
    }
    let missing = context.key("missing");
    let swapped = swap(&row.store, &missing, Some(&row.version), &stolen).await;
    assert!(swapped.is_none(), "a swap of a missing record succeeded, although it expected a version");
    assert!(read(&row.store, &missing).await.is_none(), "a refused swap created a record");
}

async fn version_is_never_used_again(context: CaseContext) {
    let mut row = Row::new(&context, "a").await;
    let mut seen = vec![row.version.clone()];
    let mut check = |version: &AnyVersion, after: &str| {
        assert!(
            !seen.contains(version),
            "the version {version:?} was used for an earlier state of the record: {after}"
        );
        seen.push(version.clone());
    };
    let contents = [row.record.last_token, row.record.last_token + 1];
    for round in 0..10 {
        row.record.last_token = contents[round % 2];
        let next = swap(&row.store, &row.key, Some(&row.version), &row.record).await;
        row.version = next.expect("a swap with the present version was refused");
        check(&row.version, "the content of the record came back");
    }
    if !context.can_check("the version of a record that is created again", &[Requirement::Can(Fault::Purge)]) {
        return;
    }
    for _ in 0..3 {
        clock_passes(row.record.last_token).await;
        context.harness.purge(&row.key).await.expect("the harness purges the record");
        row = Row::new(&context, "a").await;
        check(&row.version, "the record was removed and created again");
    }
}

/// Wipes the store before writing each of two records. If the version counter restarts, both records get the same
/// version.
async fn old_version_is_refused_after_a_loss_of_data(context: CaseContext) {
    context.harness.lose_data().await.expect("the harness deletes all data");
    let old = Row::new(&context, "a").await;
    clock_passes(old.record.last_token).await;
    context.harness.lose_data().await.expect("the harness deletes all data");
    let new = Row::new(&context, "a").await;
    let swapped = retry("a swap after the loss of all data", async || {
        let change = Change {
            key: old.key.clone(),
            expected: Some(old.version.clone()),
            next: old.record.clone(),
            granted: Vec::new(),
            answer_by: now() + LIMIT,
        };
        match old.store.swap(&change).await? {
            SwapOutcome::Throttled(error) => Err(error),
            outcome => Ok(outcome),
        }
    });
    assert!(
        matches!(swapped.await, SwapOutcome::Conflict(_)),
        "the store lost its data, and the old holder could overwrite the new holder's lease: their versions are {:?} \
         and {:?}",
        old.version,
        new.version
    );
}

async fn one_of_many_swaps_succeeds(context: CaseContext) {
    let mut row = Row::new(&context, "a").await;
    let mut stores = Vec::new();
    for _ in 0..8 {
        stores.push(store(&context).await);
    }
    for round in 0..10 {
        let mut swaps = JoinSet::new();
        for (store, number) in stores.iter().cloned().zip(1..) {
            let key = row.key.clone();
            let version = row.version.clone();
            let mut next = row.record.clone();
            next.last_token += number;
            swaps.spawn(async move { Some((swap(&store, &key, Some(&version), &next).await?, next)) });
        }
        let mut done = Vec::new();
        while let Some(swapped) = swaps.join_next().await {
            done.extend(joined(swapped));
        }
        assert_eq!(done.len(), 1, "round {round}: of 8 swaps with the same version, {} succeeded", done.len());
        (row.version, row.record) = done.remove(0);
        row.check_unchanged("a refused swap").await;
    }
}

/// Several clients write the same record. Each client must get back the version that it wrote, not a later one.
async fn swap_returns_the_version_that_it_wrote(context: CaseContext) {
    const WRITES: usize = 5;
    let row = Row::new(&context, "a").await;
    let mut writers = JoinSet::new();
    for _ in 0..6 {
        let store = store(&context).await;
        let key = row.key.clone();
        writers.spawn(async move {
            let mut versions = Vec::new();
            while versions.len() < WRITES {
                let (mut record, version) = read(&store, &key).await.expect("the record exists");
                record.last_token += 1;
                versions.extend(swap(&store, &key, Some(&version), &record).await);
            }
            versions
        });
    }
    let mut seen: Vec<AnyVersion> = Vec::new();
    while let Some(versions) = writers.join_next().await {
        for version in joined(versions) {
            assert!(!seen.contains(&version), "two swaps returned the same version {version:?}");
            seen.push(version);
        }
    }
}

async fn batch_writes_each_record_only_once(context: CaseContext) {
    let mut row = Row::new(&context, "a").await;
    let other = Row::new(&context, "b").await;
    let change = |row: &Row, more: u64| Change {
        key: row.key.clone(),
        expected: Some(row.version.clone()),
        next: Record { last_token: row.record.last_token + more, ..row.record.clone() },
        granted: Vec::new(),
        answer_by: now() + LIMIT,
    };
    // Two renewals of the same lock can be due at the same time, for example if a client holds several permits.
    let changes = [change(&row, 1), change(&other, 1), change(&row, 2)];
    let outcomes = row.store.swap_many(&changes).or_fail("swap_many").await;
    assert_eq!(outcomes.len(), changes.len(), "swap_many must return one outcome per change");
    assert!(
        !matches!(outcomes[1], SwapOutcome::Conflict(_)),
        "a record was not written, because another one was refused"
    );
    let written = changes.iter().zip(outcomes).filter_map(|(change, outcome)| match outcome {
        SwapOutcome::Written { version, .. } if change.key == row.key => Some((change.next.clone(), version)),
        _ => None,
    });
    let mut written: Vec<_> = written.collect();
    assert_eq!(written.len(), 1, "of two changes to the same version of a record, {} were written", written.len());
    let (record, version) = written.remove(0);
    (row.record, row.version) = (record, version.expect("the record is in use"));
    row.check_unchanged("a refused change in the same batch").await;
}

async fn full_batch_reports_the_outcome_of_each_change(context: CaseContext) {
    let count = store(&context).await.max_batch_size().clamp(4, 128);
    let mut rows = Row::many(&context, count).await;
    let is_stale = |number: usize| number % 3 == 1;
    let mut expected = Vec::new();
    for (number, row) in rows.iter_mut().enumerate() {
        expected.push(if is_stale(number) { row.change().await } else { row.version.clone() });
    }
    let changes: Vec<_> = rows.iter().zip(&expected).map(|(row, version)| row.next_change(Some(version))).collect();
    let store = rows[0].store.clone();
    let mut outcomes = Vec::new();
    for batch in changes.chunks(store.max_batch_size().max(1)) {
        outcomes.extend(store.swap_many(batch).or_fail("swap_many of a full batch").await);
    }
    assert_eq!(outcomes.len(), count, "swap_many must return one outcome per change");
    for (number, (row, outcome)) in rows.iter_mut().zip(outcomes).enumerate() {
        let reported = format!("change {number} of {count}, which swap_many reported as {outcome:?},");
        if let SwapOutcome::Written { version, .. } = outcome {
            assert!(!is_stale(number), "{reported} must conflict, because it expected a stale version");
            (row.record, row.version) = (changes[number].next.clone(), version.expect("the record is in use"));
        }
        let stored = read(&store, &row.key).await;
        assert!(stored == Some((row.record.clone(), row.version.clone())), "{reported} left this record: {stored:?}");
    }
}

async fn conflict_returns_the_current_record(context: CaseContext) {
    let mut row = Row::new(&context, "a").await;
    let old = row.change().await;
    let other = store(&context).await;
    let with_old_version = Write::all_of(&other).into_iter().map(|write| (write, Some(&old)));
    for (write, expected) in with_old_version.chain([(Write::Swap, None)]) {
        let call = write.name();
        let outcome = write.send(&other, &row.next_change(expected)).await;
        assert!(!matches!(outcome, SwapOutcome::Written { .. }), "{call} with the wrong version succeeded");
        if let SwapOutcome::Conflict(Some(shown)) = outcome {
            assert_eq!(shown.version.as_ref(), Some(&row.version), "a conflict of {call} has the wrong version (left)");
            assert_eq!(shown.record, row.record, "a conflict of {call} has the wrong record (left)");
        }
    }
}

/// Together, the records are larger than 1 MB. Many stores end a page at that size, or earlier.
async fn scan_returns_all_large_records(context: CaseContext) {
    let mut rows = Row::many(&context, 18).await;
    for row in &mut rows {
        row.record.holders = vec![row.record.holders[0].clone(); 400];
        row.change().await;
    }
    let found: Vec<_> = rows[0].store.scan(context.prefix()).try_collect().or_fail("scan").await;
    assert_eq!(found.len(), rows.len(), "scan found the wrong number (left) of large records");
    for row in &mut rows {
        let is_found = found.iter().any(|(key, found)| *key == row.key && found.record == row.record);
        assert!(is_found, "scan did not return the current record of {}", row.key);
        row.record.holders.truncate(1);
        row.change().await;
    }
}

async fn records_of_any_size_are_kept(context: CaseContext) {
    let mut row = Row::new(&context, "a").await;
    let holder = row.record.holders[0].clone();
    // With 400 holders, a record is larger than 64 KB.
    for holders in [1, 20, 100, 400] {
        row.record.holders = vec![holder.clone(); holders];
        row.change().await;
        row.check_unchanged(&format!("writing a record with {holders} holders")).await;
    }
    let found: Vec<_> = row.store.scan(context.prefix()).try_collect().or_fail("scan").await;
    assert_eq!(found.len(), 1, "one record has this prefix, and scan found {}", found.len());
    assert_eq!(found[0].0, row.key, "scan found another key");
    assert_eq!(found[0].1.record, row.record, "scan found another record (left)");
    row.record.holders.truncate(1);
    row.change().await;
}

/// dlock itself wakes the waiters of the notifier whose client has granted the lock. So with a shared notifier, the
/// hand-overs of all other cases need no notification.
async fn clients_have_their_own_notifiers(context: CaseContext) {
    let one = store(&context).await;
    let two = store(&context).await;
    if one.read_clock().is_some() || context.is_in_one_process() {
        does_not_apply("the store is on this machine");
    }
    let is_heard = |_| {
        let id = HolderId::random();
        let subscription = two.notifier().subscribe(id.clone());
        one.notifier().notify(&id);
        subscription.notified().now_or_never().is_some()
    };
    // A client may wake all its waiters at any moment, but not in each round.
    assert!(
        !(0..100).all(is_heard),
        "two clients share one WaiterNotifier, which hides whether swap notifies the waiters of other processes"
    );
}

/// The case acts as the waiter, so that it can choose when to call `wait_for_change`.
async fn waiter_is_woken_by_a_grant_at_any_time(context: CaseContext) {
    let client = context.client().await;
    let store = store(&context).await;
    for when in ["before", "during"] {
        let key = context.key(when);
        let lease = acquire_now(&client, &context.request(when)).await;
        let id = HolderId::random();
        let subscription = store.notifier().subscribe(id.clone());
        let (mut record, version) =
            read(&store, &key).await.expect("a lock is held, but the store has no record of it");
        let holder = &record.holders[0];
        let entry = Entry { id: id.clone(), origin: store.origin(), ..holder.entry.clone() };
        record.queue.push(Waiter { entry, alive_until: holder.expires });
        let since =
            swap(&store, &key, Some(&version), &record).await.expect("a swap with the present version was refused");
        let is_woken = async {
            tokio::select! {
                () = subscription.notified() => {}
                woken = store.wait_for_change(&key, &id, Some(&since), 2 * LIMIT) => woken.must("wait_for_change"),
            }
        };
        let mut is_woken = std::pin::pin!(is_woken);
        // A store may wake a waiter without a reason.
        let is_woken_early = when == "during" && tokio::time::timeout(NOTICED / 2, &mut is_woken).await.is_ok();
        release(&lease).await;
        if !is_woken_early {
            sleep(NOTICED / 5).await;
            let what = format!("waking a waiter that got the lock {when} its call to wait_for_change");
            in_time(context.hand_over_limit() + CROWDED, &what, is_woken).await;
        }
        client.break_lock(&key, &id).or_fail("break_lock").await;
    }
}

/// A store may have separate code for idle records, for example to remove them or to give them a TTL.
async fn swap_to_an_idle_record_needs_the_current_version(context: CaseContext) {
    let mut row = Row::new(&context, "a").await;
    let old = row.change().await;
    for expected in [Some(&old), None] {
        let mut change = row.next_change(expected);
        change.next.holders.clear();
        assert!(
            !matches!(swap_until_not_throttled(&row.store, &change).await, SwapOutcome::Written { .. }),
            "a swap that writes an idle record succeeded, although it expected version {expected:?} and the store had \
             {:?}",
            row.version
        );
        row.check_unchanged("a refused swap to an idle record").await;
    }
}
