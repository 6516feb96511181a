//! Uses pairs of values that a loose comparison takes for the same. `exclusion` has the case for keys.

use super::row::{read, store};
use crate::any_store::AnyVersion;
use crate::case::declare;
use crate::context::{CaseContext, OrFail, PATIENCE, acquire_now, expect_held, expect_holders, inspect, now, release};
use crate::unchecked::{blame, not_checked};
use dlock_core::HolderId;
use dlock_core::backend::Request;
use dlock_core::backend::record::{Change, Record, SwapOutcome};
use std::collections::HashMap;

declare! {
    similar:
    holder_ids_are_compared_exactly [];
    versions_are_compared_exactly [Can(RecordStore)];
}

/// Returns two requests whose holder ids have the same `part`.
fn colliding(context: &CaseContext, key: &str, part: fn(&str) -> Option<&str>) -> [Request; 2] {
    let mut seen = HashMap::new();
    loop {
        let request = context.request(key);
        let Some(part) = part(request.holder().as_str()).map(str::to_owned) else { continue };
        if let Some(earlier) = seen.insert(part, request.clone()) {
            return [earlier, request];
        }
    }
}

async fn holder_ids_are_compared_exactly(context: CaseContext) {
    let [one, two] = context.clients().await;
    let pairs = [
        colliding(&context, "same-beginning", |id| id.get(..6)),
        colliding(&context, "same-end", |id| id.get(id.len() - 6..)),
        // As numbers, SQL databases take both ids for 0.
        colliding(&context, "no-number", |id| id.starts_with(char::is_alphabetic).then_some("")),
    ];
    for [first, second] in pairs {
        let key = first.key();
        let lease = acquire_now(&one, &first).await;
        expect_held(&two, &second).await;
        two.withdraw(&second).or_fail("withdraw").await;
        let id = lease.holder();
        if !inspect(&two, key).await.is_held() {
            blame("`withdraw`");
            panic!("withdraw of {} freed the lock of {id}, so it compares no holder id, or a part", second.holder());
        }
        let id = id.as_str();
        for other in [second.holder().as_str(), &id[..id.len() - 1], &id[1..], &format!("{id}0")] {
            let other = HolderId::from_store(other);
            let broken = two.break_lock(key, &other).or_fail("break_lock").await;
            assert!(!broken, "break_lock took the id {other} for that of the holder, {id}");
        }
        expect_holders(&two, key, &[&lease]).await;
        release(&lease).await;
    }
}

/// Returns versions that a loose comparison takes for `version`. If the suite can't make any, the run reports that.
pub(super) fn similar_to(version: &AnyVersion) -> Vec<AnyVersion> {
    let similar = version.similar();
    if similar.is_empty() {
        not_checked("versions that are similar to the present one; use u64, i64 or a String without a colon");
    }
    similar
}

async fn versions_are_compared_exactly(context: CaseContext) {
    let client = context.client().await;
    let store = store(&context).await;
    let key = context.key("a");
    let lease = acquire_now(&client, &context.request("a")).await;
    let (record, version) = read(&store, &key).await.expect("a lock is held, but the store has no record of it");
    for expected in similar_to(&version) {
        let next = Record { last_token: record.last_token + 1, ..record.clone() };
        let change = Change {
            key: key.clone(),
            expected: Some(expected),
            next,
            granted: Vec::new(),
            answer_by: now() + PATIENCE,
        };
        // The store may reject a version that it can't have issued.
        let is_written = matches!(store.swap(&change).await, Ok(SwapOutcome::Written { .. }));
        assert!(!is_written, "a swap expected the version {:?}, and succeeded at {version:?}", change.expected);
    }
    release(&lease).await;
}

#[cfg(test)]
mod tests {
    use crate::any_store::AnyVersion;

    #[test]
    fn integer_of_any_sign_has_similar_versions() {
        for number in [i64::MIN, -7_302_118_554_120_931_007, -1, 0, 1, i64::MAX] {
            let version = AnyVersion::new(number);
            let similar = version.similar();
            assert!(similar.len() >= 4 && !similar.contains(&version), "{number}: {similar:?}");
        }
        assert!(AnyVersion::new(-24_i64).similar().contains(&AnyVersion::new(24_i64)));
    }
}
