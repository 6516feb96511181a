//! Cases that inspect, list and break locks.

use super::inject::retry;
use super::lease::expect_loss;
use crate::case::declare;
use crate::context::{
    CaseContext, Must, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, acquire_now, check_time, eventually, expect_held,
    expect_holders, inspect, is_unused, joined, list, now, only_holder, release, renew, sleep, wait_for, waiters,
    within,
};
use crate::delay::{QUEUE_TTL, check_until, loss_of};
use crate::proxy::Direction;
use dlock_core::backend::{Attempt, Lifetime, Release, Request};
use dlock_core::{ErrorKind, HolderId, LockInfo, LockKey, LocksBuilder, LostCause, Mode};
use futures_util::{StreamExt, poll};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

declare! {
    inspect:
    inspect_shows_holders_and_waiters [];
    labels_are_shown_unchanged [];
    remaining_time_follows_renewals [OwnTtl];
    dropped_inspect_does_not_disturb_other_calls [];
    inspect_shows_all_earlier_changes [Can(Proxy)];
    list_shows_each_held_lock_once Alone [];
    list_is_complete_while_other_locks_change Alone [];
    list_waits_for_a_slow_caller Slow [] => Call;
    list_takes_its_prefix_literally [];
    broken_lock_is_free_and_its_holder_is_notified [];
    breaking_an_unknown_holder_changes_nothing [] => RefuseHeld, ShowHolders;
    waiter_can_be_removed [] => Grant;
    corrupt_record_is_reported_and_kept [Can(Garbage)];
    corrupt_record_does_not_hide_other_locks [Can(Garbage)];
}

/// The ids of the holders and of the waiters.
fn ids(info: &LockInfo) -> [Vec<HolderId>; 2] {
    let waiters = info.waiters.iter().flatten().map(|waiter| waiter.id.clone());
    [info.holders.iter().map(|holder| holder.id.clone()).collect(), waiters.collect()]
}

async fn inspect_shows_holders_and_waiters(context: CaseContext) {
    let [one, two] = context.clients().await;
    let shows = context.capabilities.shows;
    assert!(is_unused(&one, &context.key("a")).await, "inspect shows holders or waiters of a lock that nobody used");
    let start = SystemTime::now();
    let requested = now();
    let lease = acquire_now(&one, &context.request("a").with_label("the holder")).await;
    let end = now() + QUEUE_TTL;
    let waiting = wait_for(&two, &context.request("a").with_label("the waiter"));
    context.queued(&one, "a", 1).await;
    let info = inspect(&two, &context.key("a")).await;
    assert_eq!(info.key, context.key("a"), "inspect answered for another key");
    let holder = only_holder(&two, &context.key("a")).await;
    assert_eq!((&holder.id, holder.token), (&lease.holder(), Some(lease.token())), "inspect (left), lease (right)");
    // A backend may show more than it declares, but nothing wrong.
    let check_label = |shown: Option<&str>, label: &str| {
        assert!(shown == Some(label) || shown.is_none() && !shows.label, "the label of {label} is {shown:?}");
    };
    check_label(holder.label.as_deref(), "the holder");
    assert_eq!(holder.mode, shows.label.then_some(Mode::Exclusive).or(holder.mode), "the mode of the holder");
    assert!(holder.remaining.is_some() || !shows.remaining, "inspect lacks the remaining time, which is declared");
    if let Some(remaining) = holder.remaining {
        let least = (lease.ttl() / 2).saturating_sub(now().since(requested));
        assert!(remaining <= lease.ttl() && remaining > least, "{remaining:?} of {:?} are shown", lease.ttl());
    }
    assert!(holder.since.is_some() || !shows.since, "inspect lacks the start time of the lease, which is declared");
    if let Some(since) = holder.since {
        let apart = since.duration_since(start).unwrap_or_else(|error| error.duration());
        assert!(apart < Duration::from_secs(60), "the start time of the lease is wrong by {apart:?}");
    }
    if shows.waiters {
        let waiters = info.waiters.clone().expect("the backend declares that it shows waiters");
        check_label(waiters.first().and_then(|waiter| waiter.label.as_deref()), "the waiter");
    }
    let listed = list(&two, &context.name("a")).await;
    let mistake = format!("list and inspect show different ids: {listed:?} and {info:?}");
    check_until(end, listed.first().map(ids) == Some(ids(&info)), &mistake);
    // Wait for more than a second, because some stores keep times only in whole seconds.
    let waited = Duration::from_millis(1200);
    sleep(waited).await;
    release(&lease).await;
    let next = waiting.granted("the waiter gets the lock").await;
    expect_holders(&one, &context.key("a"), &[&next.lease]).await;
    let listed = list(&one, &context.name("a")).await;
    check_until(end, listed.len() == 1, &format!("after a hand-over, one lock is held, but list shows {listed:?}"));
    let next_since = only_holder(&two, &context.key("a")).await.since;
    let has_session = context.capabilities.lifetime == Lifetime::Session;
    if let (Some(first), Some(second), false) = (holder.since, next_since, has_session) {
        let later = second.duration_since(first).unwrap_or_default();
        assert!(later >= waited / 2, "the start time of the second lease is {later:?} after the first, not {waited:?}");
    }
    release(&next.lease).await;
}

async fn labels_are_shown_unchanged(context: CaseContext) {
    let [one, two] = context.clients().await;
    let letters = "x".repeat(Request::MAX_LABEL_BYTES);
    let emoji = "🔒".repeat(Request::MAX_LABEL_BYTES / 4);
    let quotes = r#"it's "a" label; \n {"json": [1, 2]} -- %s $1 ?"#;
    for label in [quotes, " Größe\u{a0}名前 ", "", &letters, &emoji] {
        let lease = acquire_now(&one, &context.request("a").with_label(label)).await;
        if context.capabilities.shows.label {
            let shown = only_holder(&two, &context.key("a")).await.label;
            assert_eq!(shown.as_deref(), Some(label), "inspect shows another label (left) than the holder's (right)");
        }
        renew(&lease).or_fail("a renewal").await;
        release(&lease).await;
    }
}

async fn remaining_time_follows_renewals(context: CaseContext) {
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.request_for("a", context.ttl(60_000))).await;
    let before = only_holder(&two, &context.key("a")).await;
    sleep(Duration::from_millis(300)).await;
    if before.remaining.is_some() {
        let remaining = async || only_holder(&two, &context.key("a")).await.remaining.unwrap_or_default();
        // A slow `inspect` can use up what one renewal has added.
        eventually(PATIENCE, "a renewal increases the remaining time", async || {
            let first = remaining().await;
            sleep(NOTICED).await;
            eventually(PATIENCE, "the remaining time decreases", async || remaining().await < first).await;
            let later = remaining().await;
            renew(&lease).or_fail("a renewal").await;
            remaining().await > later
        })
        .await;
    }
    renew(&lease).or_fail("a renewal").await;
    let listed = list(&two, &context.name("a")).await;
    let renewed = only_holder(&two, &context.key("a")).await;
    let listed = listed.first().and_then(|info| info.holders.first()).and_then(|holder| holder.remaining);
    assert!(
        listed.unwrap_or_default() + Duration::from_millis(100) >= renewed.remaining.unwrap_or_default(),
        "list shows less remaining time ({listed:?}) than a later inspect ({:?})",
        renewed.remaining
    );
    if let (Some(before), Some(renewed)) = (before.since, renewed.since) {
        let apart = renewed.duration_since(before).unwrap_or_else(|error| error.duration());
        assert!(apart < Duration::from_millis(100), "a renewal moved the start time of the lease by {apart:?}");
    }
    release(&lease).await;
}

/// The next call must not receive the late reply to a cancelled call.
async fn dropped_inspect_does_not_disturb_other_calls(context: CaseContext) {
    let client = context.client().await;
    let leases = [acquire_now(&client, &context.request("a")).await, acquire_now(&client, &context.request("b")).await];
    let keys = [context.key("a"), context.key("b")];
    for round in 0..60_u64 {
        let (dropped, next) = if round % 2 == 0 { (0, 1) } else { (1, 0) };
        {
            let mut inspect = pin!(client.inspect(&keys[dropped]));
            if poll!(inspect.as_mut()).is_pending() {
                let delay = Duration::from_micros(7 * round);
                let _ = tokio::time::timeout(delay, inspect).await;
            }
        }
        if round % 4 == 0 {
            let mut list = client.list(context.prefix());
            let _ = poll!(list.next());
        }
        let info =
            within(PATIENCE, "inspect answers after another one was dropped", inspect(&client, &keys[next])).await;
        let holders: Vec<_> = info.holders.iter().map(|holder| &holder.id).collect();
        assert_eq!(
            (&info.key, holders),
            (&keys[next], vec![&leases[next].holder()]),
            "after an inspect was dropped, the next one got the answer for another key (left: seen, right: expected)"
        );
    }
    for lease in &leases {
        release(lease).await;
    }
}

/// An `inspect` call must not reuse an earlier call's reply, because the lock may have changed in between.
async fn inspect_shows_all_earlier_changes(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.client_through(&proxy).await;
    inspect(&client, &context.key("a")).await;
    proxy.delay(Direction::Down, OP_TIMEOUT / 4);
    for _ in 0..3 {
        let early = tokio::spawn({
            let client = client.clone();
            let key = context.key("a");
            async move { inspect(&client, &key).await }
        });
        // By now, the store has answered the first call, but the reply has not arrived.
        sleep(OP_TIMEOUT / 20).await;
        let lease = acquire_now(&direct, &context.request("a")).await;
        let info = inspect(&client, &context.key("a")).await;
        assert!(info.is_held(), "inspect does not show a lease that was granted before the call: {info:?}");
        release(&lease).await;
        joined(early.await);
    }
}

/// Enough locks to fill more than one page of results in most stores.
const MANY: usize = 130;

async fn list_shows_each_held_lock_once(context: CaseContext) {
    let [one, two] = context.clients().await;
    let mut held = Vec::new();
    for number in 0..MANY {
        held.push(acquire_now(&one, &context.request(&format!("held/{number}"))).await);
    }
    held.push(acquire_now(&one, &context.request("hel")).await);
    let is_over = Arc::new(AtomicBool::new(false));
    let others = tokio::spawn({
        let two = two.clone();
        let context = context.clone();
        let is_over = is_over.clone();
        async move {
            for number in 0.. {
                if is_over.load(Ordering::SeqCst) {
                    break;
                }
                release(&acquire_now(&two, &context.request(&format!("held/more-{number}"))).await).await;
                // If the store does no I/O, the runtime can't cancel the task without this `yield_now`.
                tokio::task::yield_now().await;
            }
        }
    });
    let prefix = context.name("held/");
    for _ in 0..5 {
        let listed = list(&two, &prefix).await;
        let mut times = BTreeMap::new();
        for info in &listed {
            assert!(info.key.as_str().starts_with(&prefix), "list of {prefix:?} shows {}", info.key);
            *times.entry(info.key.clone()).or_insert(0) += 1;
        }
        for number in 0..MANY {
            let key = context.key(&format!("held/{number}"));
            let times = times.get(&key).copied().unwrap_or_default();
            assert_eq!(times, 1, "{key} was held all the time, but list shows it {times} times");
        }
    }
    is_over.store(true, Ordering::SeqCst);
    joined(others.await);
    for lease in &held {
        release(lease).await;
    }
    let listed = list(&two, context.prefix()).await;
    assert!(listed.is_empty(), "list shows locks that nobody holds: {listed:?}");
    // The store may still contain data from the released locks. `list` must not stop at a page that contains only such
    // leftovers.
    let last = acquire_now(&one, &context.request("last")).await;
    let listed = list(&two, context.prefix()).await;
    assert_eq!(listed.len(), 1, "one lock is held after many were released, but list shows {listed:?}");
    release(&last).await;
}

async fn list_is_complete_while_other_locks_change(context: CaseContext) {
    let [one, two] = context.clients().await;
    let mut kept = Vec::new();
    let mut released = Vec::new();
    for number in 0..MANY {
        let held = if number % 2 == 0 { &mut kept } else { &mut released };
        held.push(acquire_now(&one, &context.request(&format!("{number:03}"))).await);
    }
    // Call `list` once per kind of change. New and released locks shift the pages in opposite directions, and could
    // cancel out.
    for change in ["acquired", "released"] {
        let mut list = two.list(context.prefix());
        let mut listed = vec![list.next().await.expect("list shows nothing").must("list").key];
        if change == "acquired" {
            // In a sorted list, these keys come near the start.
            for number in 0..7 {
                released.push(acquire_now(&one, &context.request(&format!("{number:03}-new"))).await);
            }
        } else {
            for lease in &released {
                release(lease).await;
            }
        }
        while let Some(info) = list.next().await {
            listed.push(info.must("list").key);
        }
        for number in (0..MANY).filter(|number| change == "acquired" || number % 2 == 0) {
            let key = context.key(&format!("{number:03}"));
            let times = listed.iter().filter(|listed| **listed == key).count();
            assert_eq!(
                times, 1,
                "list shows {key} {times} times, although it was held while other locks were {change}"
            );
        }
    }
    for lease in &kept {
        release(lease).await;
    }
}

async fn list_waits_for_a_slow_caller(context: CaseContext) {
    let [one, two] = context.clients().await;
    let mut leases = Vec::new();
    for number in 0..40 {
        leases.push(acquire_now(&one, &context.request(&format!("{number:03}"))).await);
    }
    // The reads that are under way differ with the place of the pause.
    let mut paused = Vec::new();
    for before in [1, 10, 20] {
        let mut list = two.list(context.prefix()).fuse();
        let listed: Vec<_> = list.by_ref().take(before).collect().await;
        paused.push((listed, list));
    }
    sleep(LocksBuilder::OP_TIMEOUT + NOTICED).await;
    for (mut listed, rest) in paused {
        listed.extend(rest.collect::<Vec<_>>().await);
        let listed: Vec<_> = listed.into_iter().map(|info| info.must("list with a pause").key).collect();
        assert_eq!(listed.len(), leases.len(), "with a pause, list shows {listed:?}");
    }
    for lease in &leases {
        release(lease).await;
    }
}

async fn list_takes_its_prefix_literally(context: CaseContext) {
    let client = context.client().await;
    // Each pair contains a prefix and a similar name that the prefix must not match.
    let pairs = [
        ("a_", "ab"),
        ("c%", "cd"),
        ("e*", "ef"),
        ("g?", "gh"),
        ("i[j]", "ij"),
        ("k\\", "k"),
        ("ü🔒", "ü🔑"),
        ("m", "M"),
    ];
    let mut leases = Vec::new();
    for name in pairs.iter().flat_map(|(prefix, other)| [prefix, other]) {
        leases.push(acquire_now(&client, &context.request(&format!("{name}-1"))).await);
    }
    for (prefix, _) in pairs {
        let listed = list(&client, &context.name(prefix)).await;
        let listed: Vec<LockKey> = listed.into_iter().map(|info| info.key).collect();
        assert_eq!(listed, [context.key(&format!("{prefix}-1"))], "list of keys that begin with {prefix:?}");
    }
    for lease in &leases {
        release(lease).await;
    }
}

async fn broken_lock_is_free_and_its_holder_is_notified(context: CaseContext) {
    let [one, two] = context.clients().await;
    let locks = context.locks().await;
    let lease = acquire_now(&one, &context.request("a")).await;
    let seen = only_holder(&two, &context.key("a")).await.id;
    assert!(two.break_lock(&context.key("a"), &seen).or_fail("break_lock").await, "the holder was not found");
    let next = acquire_now(&two, &context.request("a")).await;
    let error = renew(&lease).await.expect_err("a lease was renewed after its lock had been broken");
    expect_loss(&error, LostCause::Revoked, "the renewal of a broken lock");
    expect_held(&one, &context.request("a")).await;
    release(&next).await;
    // A guard must report the loss even if the application makes no further calls. The renewal that finds the loss may
    // need two requests, and gets less than a quarter of the TTL for them (rule K1).
    let ttl = context.ttl(9_000);
    let guard = locks.lock(context.name("b")).ttl(ttl).acquire().or_fail("acquire").await;
    // A second task waits for the same lock and gives up. The client must still keep watching the guard's lease.
    let gives_up = locks.lock(context.name("b")).ttl(ttl).label("another task").wait_at_most(NOTICED);
    gives_up.acquire().await.expect_err("a lock that is held was granted again");
    assert!(two.break_lock(&context.key("b"), &guard.holder()).or_fail("break_lock").await, "the holder was not found");
    let cause = loss_of(&guard, guard.ttl(), "the holder of a broken lock is notified").await;
    assert_eq!(cause, LostCause::Revoked, "the cause (left) that the guard of a broken lock reports");
    // The release must report the loss, even if no other client has taken the lock.
    let lease = acquire_now(&one, &context.request("c")).await;
    assert!(two.break_lock(&context.key("c"), &lease.holder()).or_fail("break_lock").await, "the holder was not found");
    assert_eq!(release(&lease).await, Release::AlreadyLost, "the release of a broken lock that is free");
}

async fn breaking_an_unknown_holder_changes_nothing(context: CaseContext) {
    let [one, two] = context.clients().await;
    let broken = two.break_lock(&context.key("a"), &HolderId::random()).or_fail("break_lock").await;
    assert!(!broken, "break_lock found a holder of a lock that nobody used");
    let old = acquire_now(&one, &context.request("a")).await;
    release(&old).await;
    let lease = acquire_now(&one, &context.request("a")).await;
    for id in [HolderId::random(), old.holder()] {
        let broken = two.break_lock(&context.key("a"), &id).or_fail("break_lock").await;
        assert!(!broken, "break_lock answered that {id} held the lock, but the holder is {}", lease.holder());
        expect_held(&two, &context.request("a")).await;
    }
    renew(&lease).or_fail("a renewal after somebody tried to break another lease").await;
    release(&lease).await;
}

/// Without a queue, the store knows no waiter's id, so `break_lock` may return either result.
async fn removal_of_a_waiter_spares_the_holder(context: &CaseContext) {
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.request("a")).await;
    let request = context.request("a").with_label("removed");
    let end = now() + QUEUE_TTL;
    let removed = wait_for(&two, &request);
    context.queued_last(&one, &request, 1).await;
    let was_found = one.break_lock(request.key(), &request.holder()).or_fail("break_lock").await;
    check_until(end, was_found || !context.capabilities.shows.waiters, "the waiter was not found");
    expect_holders(&one, request.key(), &[&lease]).await;
    release(&lease).await;
    release(&removed.granted("a waiter gets the lock after break_lock with its id").await.lease).await;
}

async fn waiter_can_be_removed(context: CaseContext) {
    if !context.shows_order() {
        return removal_of_a_waiter_spares_the_holder(&context).await;
    }
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.request("a")).await;
    let end = now() + QUEUE_TTL;
    let removed = wait_for(&two, &context.request("a").with_label("removed"));
    context.queued(&one, "a", 1).await;
    let stays = wait_for(&one, &context.request("a"));
    context.queued(&one, "a", 2).await;
    let first = waiters(&one, &context.key("a")).await.remove(0);
    check_until(end, one.break_lock(&context.key("a"), &first).or_fail("break_lock").await, "the waiter was not found");
    // The removed waiter may have rejoined at the end of the queue.
    let left = waiters(&one, &context.key("a")).await;
    assert!(!left.contains(&first) && (1..=2).contains(&left.len()), "after one of two waiters was removed: {left:?}");
    expect_held(&two, &context.request("a")).await;
    release(&lease).await;
    let next = stays.granted("the waiter behind the removed one gets the lock").await;
    // The removed waiter rejoins the queue under a new holder id, and then gets the lock promptly.
    context.queued(&one, "a", 1).await;
    release(&next.lease).await;
    let released = now();
    let last = removed.granted("the removed waiter queues again and gets the lock").await;
    check_time(last.at.since(released), context.hand_over_limit(), "the hand-over to a waiter that was removed once");
    release(&last.lease).await;
}

async fn corrupt_record_is_reported_and_kept(context: CaseContext) {
    let client = context.client().await;
    let key = context.key("a");
    context.harness.put_garbage(&key).await.expect("the harness writes garbage");
    let before = context.harness.raw(&key).await.expect("the harness reads the bytes");
    let request = context.request("a");
    let tried = client.try_acquire(&request).await.expect_err("try_acquire of a corrupt record succeeded");
    let waited = client.acquire(&request).await.expect_err("acquire of a corrupt record succeeded");
    let seen = client.inspect(&key).await.expect_err("inspect of a corrupt record succeeded");
    for error in [tried, waited, seen] {
        assert_eq!(error.kind(), ErrorKind::Corrupt, "{}", error.chain());
    }
    let _ = client.withdraw(&request).await;
    assert!(client.break_lock(&key, &HolderId::random()).await.is_err(), "break_lock of a corrupt record succeeded");
    let after = context.harness.raw(&key).await.expect("the harness reads the bytes");
    assert_eq!(after, before, "a corrupt record was overwritten. It may belong to another program");
    let other = retry("another key works", async || client.try_acquire(&context.request("b")).await).await;
    assert!(matches!(other, Attempt::Acquired(_)), "another key is free, but was reported as held: {other:?}");
}

async fn corrupt_record_does_not_hide_other_locks(context: CaseContext) {
    let client = context.client().await;
    let mut leases = Vec::new();
    for name in ["a", "b", "d", "e"] {
        leases.push(acquire_now(&client, &context.request(name)).await);
    }
    context.harness.put_garbage(&context.key("c")).await.expect("the harness writes garbage");
    let listed: Vec<_> = client.list(context.prefix()).collect().await;
    let mut keys = Vec::new();
    for found in listed {
        match found {
            Ok(info) => keys.push(info.key),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Corrupt, "{}", error.chain()),
        }
    }
    keys.sort();
    assert_eq!(keys, ["a", "b", "d", "e"].map(|name| context.key(name)), "list next to a corrupt record (left)");
    for lease in &leases {
        release(lease).await;
    }
}
