//! Cases for `Locks::any`, which takes the first free one of several locks.

use super::inject::{SOON, for_each_request};
use crate::case::declare;
use crate::context::{
    CaseContext, Client, OrFail, PATIENCE, acquire_now, eventually, is_unused, joined, only_holder, release, sleep,
    within,
};
use crate::proxy::Action;
use futures_util::future::join_all;
use std::collections::HashSet;
use std::sync::Mutex;
use std::time::Duration;

declare! {
    any:
    waiter_gets_the_lock_that_becomes_free [];
    each_lock_has_one_user_at_a_time [];
    dropped_wait_leaves_nothing [];
    lost_reply_leaves_nothing [Can(Proxy)];
}

const KEYS: [&str; 2] = ["a", "b"];

async fn expect_unused(context: &CaseContext, client: &Client, keys: &[&str]) {
    for key in keys {
        let what = format!("no entry is left in the lock {key}");
        eventually(SOON, &what, async || is_unused(client, &context.key(key)).await).await;
    }
}

async fn waiter_gets_the_lock_that_becomes_free(context: CaseContext) {
    let other = context.client().await;
    let any = context.locks().await.any(KEYS.map(|key| context.name(key)));
    for [freed, kept] in [["a", "b"], ["b", "a"]] {
        let leases = join_all([freed, kept].map(async |key| acquire_now(&other, &context.request(key)).await)).await;
        assert!(any.try_acquire().or_fail("try_acquire").await.is_none(), "a lock was granted, although all are held");
        let any = any.clone();
        let waiting = tokio::spawn(async move { any.acquire().or_fail("acquire").await });
        context.queued(&other, freed, 1).await;
        // A request that is still on its way could take the other lock for a moment, after the check below.
        context.queued(&other, kept, 1).await;
        release(&leases[0]).await;
        let guard = joined(within(PATIENCE, "the waiter gets the free lock", waiting).await);
        assert_eq!(guard.name(), context.name(freed), "the guard names another lock (left)");
        assert_eq!(only_holder(&other, &context.key(freed)).await.id, guard.holder());
        release(&leases[1]).await;
        expect_unused(&context, &other, &[kept]).await;
        guard.release().or_fail("release").await;
    }
}

async fn each_lock_has_one_user_at_a_time(context: CaseContext) {
    let clients = [context.locks().await, context.locks().await, context.locks().await];
    let in_use = Mutex::new(HashSet::new());
    let users = clients.iter().cycle().take(5).map(async |locks| {
        let guard = locks.any(KEYS.map(|key| context.name(key))).acquire().or_fail("acquire").await;
        let name = guard.name().to_owned();
        assert!(in_use.lock().expect("the names").insert(name.clone()), "two callers use {name}");
        sleep(Duration::from_millis(20)).await;
        in_use.lock().expect("the names").remove(&name);
        guard.release().or_fail("release").await;
    });
    within(2 * PATIENCE, "each caller gets a lock", join_all(users)).await;
    expect_unused(&context, clients[0].backend(), &KEYS).await;
}

async fn dropped_wait_leaves_nothing(context: CaseContext) {
    let other = context.client().await;
    let locks = context.locks().await;
    let any = locks.any(KEYS.map(|key| context.name(key)));
    let leases = join_all(KEYS.map(async |key| acquire_now(&other, &context.request(key)).await)).await;
    let mut waiting = Box::pin(any.acquire());
    tokio::select! {
        acquired = &mut waiting => panic!("all locks are held, but the wait ended with {acquired:?}"),
        _ = join_all(KEYS.map(|key| context.queued(&other, key, 1))) => {}
    }
    // The call is dropped with one grant that it has not seen, and one queue entry.
    release(&leases[0]).await;
    drop(waiting);
    release(&leases[1]).await;
    expect_unused(&context, &other, &KEYS).await;
}

async fn lost_reply_leaves_nothing(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let locks = context.locks_through(&proxy).await;
    for_each_request(&context, &proxy, &[Action::LoseReply], async |round| {
        let [a, b] = KEYS.map(|key| format!("{}{key}", round.part()));
        let rule = round.arm();
        let acquired =
            within(PATIENCE, "acquire answers", locks.any([context.name(&a), context.name(&b)]).acquire()).await;
        rule.end();
        acquired.map_or_else(|error| round.check_error(&error), drop);
        expect_unused(&context, &direct, &[&a, &b]).await;
    })
    .await;
}
