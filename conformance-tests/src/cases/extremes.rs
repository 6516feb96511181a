//! Cases with many locks or holders, and with unusual keys, labels and limits.

use super::inject::retry;
use super::variants::{CROWDED, cut_short, mixes_limits, modes, permit, rival};
use crate::Fault;
use crate::case::{Requirement, declare};
use crate::context::{
    CaseContext, Client, OrFail, PATIENCE, acquire_now, expect_held, expect_holders, in_time, inspect, list, now,
    only_holder, release, renew, wait_for, within,
};
use crate::proxy::{Action, Requests};
use dlock_core::backend::{Lease, Request};
use dlock_core::{ErrorKind, LockKey, LocksBuilder, Mode};
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;

declare! {
    extremes:
    list_shows_a_thousand_locks Alone Slow [];
    list_matches_any_prefix [];
    hundreds_of_readers_keep_a_writer_out Slow [Shared];
    holders_are_shown_oldest_first [Shared];
    any_limit_of_permits_is_kept [Permits] => RefuseHeld;
    lock_with_any_key_and_label_is_handed_over [];
}

/// Acquires up to `most` leases, with `at_once` requests in flight. Stops early if it has 25, and its time is over.
async fn acquire_many(
    context: &CaseContext,
    client: &Client,
    most: usize,
    at_once: usize,
    request: impl Fn(usize) -> Request,
) -> Vec<(LockKey, Arc<dyn Lease>)> {
    let end = now() + context.time_for_many_leases();
    let requests = stream::iter(0..most).take_while(|number| ready(*number < 25 || now() < end)).map(request);
    let acquire = async |request: Request| (request.key().clone(), acquire_now(client, &request).await);
    requests.map(acquire).buffered(at_once).collect().await
}

fn expect_keys(mut listed: Vec<LockKey>, held: &[(LockKey, Arc<dyn Lease>)], what: &str) {
    let count = listed.len();
    listed.sort();
    let held: BTreeSet<_> = held.iter().map(|(key, _)| key).collect();
    let missing = held.iter().filter(|key| listed.binary_search(key).is_err()).count();
    assert!(missing == 0, "{what} omits {missing} of {} held locks", held.len());
    assert!(count == held.len(), "{} locks are held, but {what} returns {count}", held.len());
}

async fn list_shows_a_thousand_locks(context: CaseContext) {
    const EXCLUSIVE: usize = 1_100;
    const MOST: usize = EXCLUSIVE + 300;
    let [one, two] = context.clients().await;
    // Long labels and many readers make a page end early if the store limits its size in bytes.
    let request = |number: usize| {
        let request = if number >= EXCLUSIVE && context.capabilities.shared {
            context.request(&format!("a-readers{}", number % 20)).with_mode(Mode::Shared)
        } else {
            context.request(&format!("{}{number}/{}", ["a", "B", "_", "é"][number % 4], "x".repeat(number % 200)))
        };
        request.with_label("y".repeat(Request::MAX_LABEL_BYTES))
    };
    let held = acquire_many(&context, &one, MOST, 16, request).await;
    expect_keys(list(&two, context.prefix()).await.into_iter().map(|info| info.key).collect(), &held, "list");
    // The following checks would take too long on a slow store.
    if held.len() == MOST {
        // Ignore errors, because other cases have left corrupt records in the store.
        let all = two.list(&context.harness.key_prefix()).filter_map(|info| ready(info.ok().map(|info| info.key)));
        let own = all.filter(|key| ready(key.as_str().starts_with(context.prefix()))).collect().await;
        expect_keys(own, &held, "list with an empty prefix");
    } else {
        cut_short("a listing of more than a thousand locks");
    }
    if context.can_check("a long listing that loses a reply", &[Requirement::Can(Fault::Proxy)]) {
        let proxy = context.proxy().await;
        let client = context.client_with_timeout(&proxy, LocksBuilder::OP_TIMEOUT).await;
        for nth in [1, 2] {
            retry("inspect", async || client.inspect(&held[0].0).await).await;
            let rule = proxy.on(Requests::with(context.prefix()), nth, Action::LoseReply);
            let listed = client.list(context.prefix()).map_ok(|info| info.key).try_collect();
            if let Ok(listed) = within(PATIENCE, "list ends after a lost reply", listed).await {
                expect_keys(
                    listed,
                    &held,
                    &format!("a successful list call that lost the reply to request {nth} (from 0)"),
                );
            }
            rule.end();
        }
    }
    stream::iter(&held).for_each_concurrent(16, |(_, lease)| release(lease).map(drop)).await;
}

async fn list_matches_any_prefix(context: CaseContext) {
    let client = context.client().await;
    // The case uses each name both as a key and as a prefix. Backends often search from `prefix` to `prefix + "z"` or
    // to U+FFFF, so some names contain those characters. Other names contain characters that are special in paths
    // or escape sequences.
    let names = [
        "a",
        "a/",
        "a/b",
        "a/bc",
        "a0",
        "a.",
        "a ",
        "a b",
        "a+",
        "a%",
        "a%2",
        "a%2F",
        "az",
        "a{",
        "a~",
        "a~~",
        "aÿ",
        "aÿÿ",
        "aĀ",
        "a\u{d7ff}",
        "a\u{ffff}",
        "a\u{ffff}z",
        "a🔒",
        "a\u{10ffff}",
        "a\u{10ffff}z",
        "b",
    ];
    let mut held = Vec::new();
    for name in names {
        held.push((context.key(name), acquire_now(&client, &context.request(name)).await));
    }
    for prefix in names.map(|name| context.name(name)) {
        let mut listed: Vec<_> = list(&client, &prefix).await.into_iter().map(|info| info.key).collect();
        let mut expected: Vec<_> = held.iter().map(|(key, _)| key.clone()).collect();
        expected.retain(|key| key.as_str().starts_with(&prefix));
        listed.sort();
        expected.sort();
        assert_eq!(listed, expected, "list shows the wrong keys (left) for the prefix {prefix:?}");
    }
    for (_, lease) in &held {
        release(lease).await;
    }
}

async fn hundreds_of_readers_keep_a_writer_out(context: CaseContext) {
    const READERS: usize = 300;
    let [one, two] = context.clients().await;
    let key = context.key("a");
    let mut readers = acquire_many(&context, &one, READERS, 1, |_| context.request("a").with_mode(Mode::Shared)).await;
    if readers.len() < READERS {
        cut_short("a lock with 300 readers");
    }
    let shown = inspect(&two, &key).await.holders.len();
    assert_eq!(shown, readers.len(), "inspect shows the wrong number (left) of readers");
    let listed: Vec<_> = list(&two, context.prefix()).await.iter().map(|info| info.holders.len()).collect();
    assert_eq!(listed, [readers.len()], "list must show the lock once, with all its readers");
    let (_, last) = readers.pop().expect("a reader");
    renew(&last).or_fail("the renewal by the last of many readers").await;
    if let Some((_, broken)) = readers.pop() {
        assert!(
            two.break_lock(&key, &broken.holder()).or_fail("break_lock").await,
            "one of many readers was not found"
        );
    }
    for (_, lease) in &readers {
        release(lease).await;
    }
    expect_held(&two, &context.request("a")).await;
    release(&last).await;
    release(&acquire_now(&two, &context.request("a")).await).await;
}

async fn holders_are_shown_oldest_first(context: CaseContext) {
    let client = context.client().await;
    let mut readers = Vec::new();
    for _ in 0..6 {
        readers.push(acquire_now(&client, &context.request("a").with_mode(Mode::Shared)).await);
    }
    release(&readers.remove(1)).await;
    renew(&readers[0]).or_fail("a renewal").await;
    let shown: Vec<_> = inspect(&client, &context.key("a")).await.holders.into_iter().map(|holder| holder.id).collect();
    let expected: Vec<_> = readers.iter().map(|lease| lease.holder()).collect();
    assert_eq!(shown, expected, "inspect must show the oldest holder first (left: the order shown)");
    for lease in &readers {
        release(lease).await;
    }
}

async fn any_limit_of_permits_is_kept(context: CaseContext) {
    let [one, two] = context.clients().await;
    let mixes_limits = mixes_limits(&context, &one).await;
    // Some of these limits become zero or negative if the backend stores them in an integer type that is too small.
    for limit in [1, 11, 1 << 16, (1 << 16) + 300, u32::MAX] {
        let part = format!("{limit}-");
        let request = |mode| context.request(&part).with_mode(mode);
        let count = if limit > 11 { 2 } else { limit };
        let mut held = Vec::new();
        for _ in 0..count {
            held.push(acquire_now(&one, &request(permit(limit))).await);
        }
        if count == limit {
            expect_held(&two, &request(permit(limit))).await;
        }
        if context.capabilities.shows.label {
            let shown: Vec<_> =
                inspect(&two, &context.key(&part)).await.holders.iter().map(|holder| holder.mode).collect();
            assert!(
                shown.iter().all(|mode| *mode == Some(permit(limit))),
                "the limit is {limit}, but inspect shows {shown:?}"
            );
        }
        // A store that cuts limits takes one of the last three for the limit in use.
        let limits = [if limit == 1 { 11 } else { 1 }, limit - 1, limit % (1 << 8), limit % (1 << 16)];
        let limits = limits.into_iter().filter(|other| ![0, limit].contains(other));
        for other in limits.map(permit).chain([Mode::Exclusive]) {
            if let (Mode::Permit { limit: other_limit }, true) = (other, mixes_limits) {
                if count < limit.min(other_limit.get()) {
                    release(&acquire_now(&two, &request(other)).await).await;
                } else {
                    expect_held(&two, &request(other)).await;
                }
                continue;
            }
            let tried = two.try_acquire(&request(other)).await.map_err(|error| error.kind());
            assert!(
                matches!(tried, Err(ErrorKind::InvalidConfig)),
                "a request for {other} must fail with InvalidConfig while the limit is {limit}, not {tried:?}"
            );
        }
        for lease in &held {
            release(lease).await;
        }
    }
}

/// The backend may put keys and labels into notifications, paths and lists, which all have their own separators.
async fn lock_with_any_key_and_label_is_handed_over(context: CaseContext) {
    let [one, two] = context.clients().await;
    let texts = ["a/b/", ". a..b ", "a|b:c,d;e=f", "*?[a]{b}>", "%2F+&#", "\"a\\'", "Ä-x-1🔒", "_$1@~"];
    let modes = modes(&context, 1);
    let held = join_all(texts.into_iter().zip(modes.into_iter().cycle()).map(async |(text, mode)| {
        // Some stores treat the first character of a name specially.
        let mut name = context.name(text);
        name.insert_str(context.harness.key_prefix().len(), text);
        let key = LockKey::new(name).expect("a valid key");
        let label = format!("{text}\n\t{text}");
        let request = |mode| context.request("a").with_key(key.clone()).with_mode(mode).with_label(label.as_str());
        let first = acquire_now(&one, &request(rival(mode))).await;
        let waiter = request(mode);
        let waiting = wait_for(&two, &waiter);
        waiting.queued(&waiter).await;
        release(&first).await;
        let what = format!("the hand-over of {key:?}");
        let next = in_time(context.hand_over_limit() + CROWDED, &what, waiting.granted(&what)).await.lease;
        renew(&next).or_fail(format!("the renewal of {key:?}")).await;
        if context.capabilities.shows.label {
            assert_eq!(only_holder(&one, &key).await.label, Some(label.clone()), "wrong label (left) after hand-over");
        }
        (key, next)
    }));
    // Some stores send all their locks for each listing, so simultaneous listings would exceed their time limit.
    for (key, next) in held.await {
        let listed: Vec<_> = list(&one, key.as_str()).await.into_iter().map(|info| info.key).collect();
        assert_eq!(listed, std::slice::from_ref(&key), "list shows the wrong keys (left)");
        assert!(
            one.break_lock(&key, &next.holder()).or_fail("break_lock").await,
            "the holder of {key:?} was not found"
        );
        expect_holders(&one, &key, &[]).await;
    }
}
