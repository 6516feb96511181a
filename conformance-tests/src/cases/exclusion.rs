//! Checks that only one client holds a lock at a time.

use crate::case::declare;
use crate::context::{
    CaseContext, Client, OrFail, PATIENCE, acquire_now, answered, eventually, expect_held, inspect, joined, list,
    release, sleep, wait_for, waiters,
};
use dlock_core::backend::{Attempt, Release, Request};
use dlock_core::{FencingToken, LockInfo, LockKey, Locks, Mode};
use futures_util::TryStreamExt;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;

declare! {
    exclusion:
    second_try_names_the_holder [] => TakeFree;
    second_request_of_the_same_client_finds_the_lock_held [] => RefuseHeld;
    keys_that_differ_in_any_byte_are_different_locks [] => TakeFree;
    keys_are_independent_of_the_data_of_other_locks [] => TakeFree;
    released_lock_is_free_for_everybody [] => TakeFree;
    lock_of_a_crashed_client_goes_to_one_waiter [Crash];
    one_task_of_a_client_holds_the_lock_at_a_time [];
    one_client_holds_the_lock_at_a_time [];
    requests_of_one_client_hold_the_lock_one_at_a_time [];
    clients_with_different_prefixes_are_separate [];
}

async fn second_try_names_the_holder(context: CaseContext) {
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.request("a").with_label("the first")).await;
    let info = expect_held(&two, &context.request("a")).await;
    let holder = info.holders.first().expect("try_acquire answered Held without a holder");
    assert_eq!(holder.id, lease.holder(), "try_acquire named another holder");
    let shows = context.capabilities.shows;
    if shows.label {
        assert_eq!(holder.label.as_deref(), Some("the first"), "the wrong label");
        assert_eq!(holder.mode, Some(Mode::Exclusive), "the wrong mode");
    }
    if shows.remaining {
        let remaining = holder.remaining.expect("the backend declares that it shows the remaining time");
        assert!(remaining <= lease.ttl(), "{remaining:?} of {:?} remain", lease.ttl());
    }
    assert_eq!(holder.token, Some(lease.token()), "the wrong token");
    // The failed attempt must not block the next client.
    release(&lease).await;
    release(&acquire_now(&one, &context.request("a")).await).await;
}

async fn second_request_of_the_same_client_finds_the_lock_held(context: CaseContext) {
    let client = context.client().await;
    let lease = acquire_now(&client, &context.request("a")).await;
    expect_held(&client, &context.request("a")).await;
    release(&lease).await;
}

/// dlock-core sends only one request per key at a time, but a backend must handle several.
async fn requests_of_one_client_hold_the_lock_one_at_a_time(context: CaseContext) {
    let client = context.client().await;
    let critical = Arc::new(CriticalSection::default());
    let mut tasks = JoinSet::new();
    for _ in 0..12 {
        tasks.spawn(critical.clone().enter_directly(client.clone(), context.request("a"), Duration::ZERO));
    }
    join_all(tasks).await;
    critical.check(12);
}

/// Pairs of different keys that a faulty backend may treat as equal.
pub(super) const SIMILAR_KEYS: &[[&str; 2]] = &[
    // Different keys that collide if the store ignores case, accents or emoji.
    ["a", "A"],
    ["á", "a\u{301}"],
    ["ß", "ss"],
    ["x🔒", "x🔑"],
    ["a ", " a"],
    ["ａ", "a\u{200b}"],
    ["i", "ı"],
    ["a\u{a0}", "a  "],
    // Different keys that collide if the backend reads numbers, or replaces or decodes characters.
    ["1", "01"],
    ["1.0", "1e0"],
    ["a_b", "a-b"],
    ["a b", "a+b"],
    ["a%20b", "a."],
    // Different keys that collide if the backend uses them unescaped as paths or patterns.
    ["a/", "a/b"],
    ["/a", "a//b"],
    ["a/b/c", "."],
    ["..", "a.b"],
    ["a*", "a?"],
    ["a#", "a:b"],
    ["a%", "a\\"],
    ["a%2Fb", "a%2fb"],
    ["{a}", "a{b}"],
    ["a}", "{a}:f"],
    ["a,b", "a|b"],
    ["a\"b", "a'b"],
    ["a$b", "a~"],
    ["a-lock-1", "🔒"],
    // Keys with the same CRC-32, Java `hashCode`, djb2 or Adler-32 checksum.
    ["plumless", "buckeroo"],
    ["Aa", "BB"],
    ["Ab", "BA"],
    ["aaca", "abab"],
];

/// Takes a nested key before its parent. [`SIMILAR_KEYS`] has the opposite order.
async fn take_child_before_parent(context: &CaseContext, client: &Client) {
    let child = acquire_now(client, &context.request("parent/child")).await;
    let request = context.request("parent");
    let attempt = answered("try_acquire", || client.try_acquire(&request)).or_fail("try_acquire").await;
    let Attempt::Acquired(parent) = attempt else {
        panic!("the backend finds holders by a prefix search: the lock `parent/child` blocks the free lock `parent`");
    };
    release(&parent).await;
    release(&child).await;
}

async fn keys_that_differ_in_any_byte_are_different_locks(context: CaseContext) {
    let client = context.client().await;
    take_child_before_parent(&context, &client).await;
    let room = LockKey::MAX_BYTES - context.prefix().len();
    let long = format!("{}1", "x".repeat(room - 1));
    let longer = format!("{}2", "x".repeat(room - 1));
    let emoji = ["🔒🔒", "🔒🔑"].map(|end| format!("{}{end}", "🔒".repeat(room / 4 - 2)));
    let long_names = [long.as_str(), longer.as_str(), &long[..room - 1], &long[..64], &emoji[0], &emoji[1]];
    let names: Vec<_> = SIMILAR_KEYS.as_flattened().iter().copied().chain(long_names).collect();
    let mut leases = Vec::new();
    for &name in &names {
        // Use the name as the label, so that it appears in failure messages.
        leases.push((name, acquire_now(&client, &context.request(name).with_label(name)).await));
    }
    for name in &names {
        expect_held(&client, &context.request(name)).await;
    }
    let listed = list(&client, context.prefix()).await;
    let mut listed: Vec<_> = listed.into_iter().map(|info| info.key).collect();
    let mut expected: Vec<_> = names.iter().map(|name| context.key(name)).collect();
    listed.sort();
    expected.sort();
    assert_eq!(listed, expected, "list shows other keys (left) than those that are held (right)");
    for (name, lease) in &leases {
        assert!(release(lease).await == Release::Released, "the release of another key has freed {name:?}");
        let info = inspect(&client, &context.key(name)).await;
        assert_eq!(info.key, context.key(name), "inspect answered for another key");
        assert!(!info.is_held(), "{name:?} was released, but another key keeps it held: {info:?}");
    }
}

/// Names that backends may use for a lock's internal data. For example, the queue of the lock `a` may have the name
/// `a:queue`.
const NAMES_OF_DATA: [&str; 18] = [
    "lock", "queue", "waiters", "waiting", "holders", "owner", "readers", "writer", "permits", "limit", "token",
    "tokens", "fence", "counter", "ttl", "version", "gone", "notify",
];

async fn keys_are_independent_of_the_data_of_other_locks(context: CaseContext) {
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.request("a")).await;
    let waiting = wait_for(&two, &context.request("a"));
    context.queued(&one, "a", 1).await;
    for separator in [":", "-", ".", "/", "_"] {
        for name in NAMES_OF_DATA {
            release(&acquire_now(&one, &context.request(&format!("a{separator}{name}"))).await).await;
        }
    }
    release(&lease).await;
    release(&waiting.granted("the waiter gets the lock after other locks were used").await.lease).await;
}

async fn released_lock_is_free_for_everybody(context: CaseContext) {
    let [one, two] = context.clients().await;
    for client in [&one, &two, &one, &one, &two] {
        release(&acquire_now(client, &context.request("a")).await).await;
    }
}

async fn lock_of_a_crashed_client_goes_to_one_waiter(context: CaseContext) {
    let [crashes, one, two] = context.clients().await;
    let lease = acquire_now(&crashes, &context.short_request("a")).await;
    let critical = Arc::new(CriticalSection::default());
    let mut tasks = JoinSet::new();
    // Some record stores allow only three queue entries per lock.
    for client in [&one, &two, &one] {
        let stay = Duration::from_millis(40);
        tasks.spawn(critical.clone().enter_directly(client.clone(), context.request("a"), stay));
    }
    if context.capabilities.shows.waiters {
        // The lease may expire before all three wait.
        let is_expired = || !critical.tokens.lock().expect("the tokens").is_empty();
        let are_queued = async || is_expired() || waiters(&one, &context.key("a")).await.len() == 3;
        eventually(PATIENCE, "inspect shows 3 waiting acquisitions", are_queued).await;
    }
    drop(lease);
    context.harness.crash(crashes).await;
    join_all(tasks).await;
    critical.check(3);
}

/// Fails the test case if two clients are in this critical section at the same time.
#[derive(Debug, Default)]
pub(super) struct CriticalSection {
    is_occupied: AtomicBool,
    sum: AtomicU64,
    tokens: Mutex<Vec<FencingToken>>,
}

impl CriticalSection {
    async fn work(&self, token: FencingToken, stay: Duration) {
        assert!(!self.is_occupied.swap(true, Ordering::SeqCst), "two clients hold the lock at the same time");
        let sum = self.sum.load(Ordering::SeqCst);
        tokio::task::yield_now().await;
        if !stay.is_zero() {
            sleep(stay).await;
        }
        self.sum.store(sum + 1, Ordering::SeqCst);
        self.tokens.lock().expect("the tokens").push(token);
        assert!(self.is_occupied.swap(false, Ordering::SeqCst), "two clients held the lock at the same time");
    }

    async fn enter(self: Arc<Self>, locks: Locks, key: String) {
        let guard = locks.lock(key).wait_at_most(PATIENCE).acquire().or_fail("acquire").await;
        self.work(guard.token(), Duration::ZERO).await;
        guard.release().or_fail("release").await;
    }

    /// Requests the lock directly from the backend, not through [`Locks`].
    async fn enter_directly(self: Arc<Self>, client: Client, request: Request, stay: Duration) {
        let granted = wait_for(&client, &request).granted("each waiter gets the lock").await;
        self.work(granted.lease.token(), stay).await;
        release(&granted.lease).await;
    }

    fn check(&self, entries: u64) {
        assert_eq!(self.sum.load(Ordering::SeqCst), entries, "additions under the lock were lost");
        let tokens = self.tokens.lock().expect("the tokens");
        let different: BTreeSet<_> = tokens.iter().collect();
        assert_eq!(different.len(), tokens.len(), "two holders got the same token: {tokens:?}");
        assert!(tokens.is_sorted(), "a later holder got a smaller token: {tokens:?}");
    }
}

async fn join_all(mut tasks: JoinSet<()>) {
    while let Some(ended) = tasks.join_next().await {
        joined(ended);
    }
}

async fn crowd(context: &CaseContext, clients: usize, tasks_of_each: usize, rounds: usize) {
    let critical = Arc::new(CriticalSection::default());
    let mut tasks = JoinSet::new();
    for _ in 0..clients {
        let locks = context.locks().await;
        for _ in 0..tasks_of_each {
            let locks = locks.clone();
            let critical = critical.clone();
            let key = context.name("a");
            tasks.spawn(async move {
                for _ in 0..rounds {
                    critical.clone().enter(locks.clone(), key.clone()).await;
                }
            });
        }
    }
    join_all(tasks).await;
    critical.check(u64::try_from(clients * tasks_of_each * rounds).expect("a small number"));
}

async fn one_task_of_a_client_holds_the_lock_at_a_time(context: CaseContext) {
    crowd(&context, 1, 12, 8).await;
}

async fn one_client_holds_the_lock_at_a_time(context: CaseContext) {
    crowd(&context, 6, 2, 8).await;
}

async fn clients_with_different_prefixes_are_separate(context: CaseContext) {
    if context.prefix().contains('/') {
        return crate::unchecked::ignore("the harness keeps to one prefix");
    }
    let store = context.client().await;
    let with = |prefix: String| context.builder(store.clone()).prefix(prefix).build().expect("a client");
    let one = with(context.name("p"));
    let two = with(context.name("q"));
    let first = one.lock("a").acquire().or_fail("acquire").await;
    let second = two.lock("a").try_acquire().or_fail("try_acquire").await;
    let second = second.expect("the lock is free, but a client with another prefix blocks it");
    assert_eq!(one.inspect("a").or_fail("inspect").await.key.as_str(), "a", "inspect shows the key with its prefix");
    let listed: Vec<LockInfo> = answered("list", || one.list("").try_collect()).or_fail("list").await;
    let listed: Vec<_> = listed.iter().map(|info| info.key.as_str()).collect();
    assert_eq!(listed, ["a"], "a client must list its own locks, without the prefix");
    drop((first, second));
    eventually(PATIENCE, "both locks are free", async || {
        !one.inspect("a").or_fail("inspect").await.is_held() && !two.inspect("a").or_fail("inspect").await.is_held()
    })
    .await;
}
