//! Checks that fencing tokens increase.

use super::inject::MOST_REQUESTS;
use super::variants::permit;
use crate::case::declare;
use crate::context::{
    CaseContext, Client, OrFail, PATIENCE, acquire_now, expect_held, expect_holders, joined, now, only_holder, release,
    renew, sleep, wait_for, within,
};
use crate::proxy::{Action, Requests};
use dlock_core::backend::{Attempt, Lease};
use dlock_core::fence::Gate;
use dlock_core::{FencingToken, Mode};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

declare! {
    tokens:
    grow_after_a_release [];
    grow_after_an_expiry [OwnTtl];
    grow_after_a_long_pause Slow [OwnTtl, QuickExpiry];
    grow_after_a_break [];
    grow_across_clients [];
    grow_after_a_restart Alone [TokensSurviveRestart, Can(Restart)];
    grow_across_modes [Shared];
    grow_across_permits [Permits];
    grow_after_a_purge [Can(Purge)] => RefuseHeld;
    grow_after_a_loss_of_data Alone [TokensSurviveLoss, Can(LoseData)];
    grow_past_the_whole_range_of_a_lease [];
    delayed_try_gets_the_token_of_its_turn [OwnTtl, Can(Proxy)];
    renewal_keeps_the_token [];
    inspect_shows_the_token_of_the_holder [];
    reader_has_the_last_exclusive_token_as_its_floor [Shared, Floor];
}

/// Checks that each lease has a larger token than the previous one.
#[derive(Debug)]
struct TokenOrderCheck {
    part: &'static str,
    last: u64,
}

impl Default for TokenOrderCheck {
    fn default() -> Self {
        Self { part: "a", last: 0 }
    }
}

/// The key on which a reader gets the first lease after a pause, a restart or a loss of data.
const READER_FIRST: &str = "reader-first";

impl TokenOrderCheck {
    /// Returns one check in which a writer acquires first, and one in which a reader does, if the backend has shared
    /// locks. If the store loses its token counter, the next lease may restore it. Only the mode of that lease is
    /// then tested.
    fn for_each_first_mode(context: &CaseContext) -> Vec<Self> {
        let parts = [Some("writer-first"), context.capabilities.shared.then_some(READER_FIRST)];
        parts.into_iter().flatten().map(|part| Self { part, last: 0 }).collect()
    }

    /// Checks the token of an exclusive lease. On the key [`READER_FIRST`], checks a shared lease before it.
    async fn first_after(&mut self, client: &Client, context: &CaseContext, after: &str) {
        if self.part == READER_FIRST {
            self.next_reader_of(client, context, after).await;
        }
        self.next_of(client, context, after).await;
    }

    /// Checks the tokens of the next lease. For the failure message, `after` names the previous event, such as "a
    /// release".
    fn next(&mut self, lease: &Arc<dyn Lease>, after: &str) {
        let last = self.last;
        let first = lease.token().0;
        assert!(first > last, "after {after}, a lease got the token {first}, but an earlier one had {last}");
        let end = lease.last_token().0;
        assert!(first <= end, "the tokens of a lease begin with {first} and end with {end}");
        self.last = end;
    }

    async fn next_of(&mut self, client: &Client, context: &CaseContext, after: &str) {
        self.next_range_of(client, context, 1, after).await;
    }

    /// Acquires a shared lease after an exclusive one, and also checks its `fence_floor`.
    async fn next_reader_of(&mut self, client: &Client, context: &CaseContext, after: &str) {
        let last_exclusive = FencingToken(self.last);
        let reader = acquire_now(client, &context.request(self.part).with_mode(Mode::Shared)).await;
        self.next(&reader, after);
        if context.capabilities.fence_floor {
            check_floor(&reader, last_exclusive);
        }
        release(&reader).await;
    }

    /// Acquires a lease that has several tokens.
    async fn next_range_of(&mut self, client: &Client, context: &CaseContext, tokens: u32, after: &str) {
        let lease = acquire_now(client, &context.request(self.part).with_tokens(tokens)).await;
        self.next(&lease, after);
        release(&lease).await;
    }
}

/// If the token is a timestamp, waits until the clock has passed it. Before then, a store must not delete the lock's
/// data (rule F1).
pub(super) async fn clock_passes(token: u64) {
    let unix_time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("a time after 1970");
    let ahead = Duration::from_micros(token).saturating_sub(unix_time);
    // If the store reports its time in whole seconds, a token can be a few seconds ahead. If the token is any further
    // ahead, it is not a timestamp.
    if ahead < Duration::from_secs(5) {
        sleep(ahead + Duration::from_millis(10)).await;
    }
}

async fn grow_after_a_release(context: CaseContext) {
    let client = context.client().await;
    let mut order = TokenOrderCheck::default();
    for _ in 0..20 {
        order.next_of(&client, &context, "a release").await;
    }
}

async fn grow_after_an_expiry(context: CaseContext) {
    let [one, two] = context.clients().await;
    let mut order = TokenOrderCheck::default();
    order.next_of(&one, &context, "nothing").await;
    order.next(&acquire_now(&one, &context.short_request("a")).await, "a release");
    let next = wait_for(&two, &context.short_request("a")).granted("the lease expires").await;
    order.next(&next.lease, "an expiry");
    release(&next.lease).await;
}

/// Detects a store whose token counter expires some time after the last grant and then starts over.
async fn grow_after_a_long_pause(context: CaseContext) {
    let client = context.client().await;
    let mut orders = TokenOrderCheck::for_each_first_mode(&context);
    for order in &mut orders {
        for _ in 0..3 {
            let lease = acquire_now(&client, &context.short_request(order.part)).await;
            order.next(&lease, "a release");
            release(&lease).await;
        }
    }
    sleep(Duration::from_secs(6)).await;
    for order in &mut orders {
        order.first_after(&client, &context, "the lock was unused for six seconds").await;
    }
}

async fn grow_after_a_break(context: CaseContext) {
    let [one, two] = context.clients().await;
    let mut order = TokenOrderCheck::default();
    for _ in 0..3 {
        let lease = acquire_now(&one, &context.request("a")).await;
        order.next(&lease, "a break");
        let broken = two.break_lock(&context.key("a"), &lease.holder()).or_fail("break_lock").await;
        assert!(broken, "break_lock did not find the holder");
    }
    order.next_of(&two, &context, "a break").await;
}

async fn grow_across_clients(context: CaseContext) {
    let mut order = TokenOrderCheck::default();
    for _ in 0..4 {
        let client = context.client().await;
        order.next_of(&client, &context, "a release by another client").await;
        client.close().or_fail("close").await;
    }
    let [one, two] = context.clients().await;
    let first = acquire_now(&one, &context.request("a")).await;
    order.next(&first, "a release by another client");
    let waiting = wait_for(&two, &context.request("a"));
    context.queued(&one, "a", 1).await;
    release(&first).await;
    let second = waiting.granted("the waiter gets the lock").await;
    order.next(&second.lease, "a hand-over");
    release(&second.lease).await;
}

async fn grow_after_a_restart(context: CaseContext) {
    // Restart the server once per check, because a store may have one token counter for all keys.
    for mut order in TokenOrderCheck::for_each_first_mode(&context) {
        let client = context.client().await;
        for _ in 0..3 {
            order.next_range_of(&client, &context, 1000, "a release").await;
        }
        clock_passes(order.last).await;
        context.harness.restart().await.expect("the harness restarts the server");
        order.first_after(&context.client().await, &context, "a restart of the server").await;
    }
}

async fn grow_across_modes(context: CaseContext) {
    let client = context.client().await;
    let mut order = TokenOrderCheck::default();
    for round in 0..8 {
        let mode = if round % 2 == 0 { Mode::Exclusive } else { Mode::Shared };
        let lease = acquire_now(&client, &context.request("a").with_mode(mode)).await;
        order.next(&lease, "a lease of another mode");
        release(&lease).await;
    }
    if context.capabilities.permits {
        let lease = acquire_now(&client, &context.request("a").with_mode(permit(2))).await;
        order.next(&lease, "a shared lease");
        release(&lease).await;
    }
}

async fn grow_across_permits(context: CaseContext) {
    let [one, two] = context.clients().await;
    let mut order = TokenOrderCheck::default();
    let exclusive = acquire_now(&one, &context.request("a")).await;
    order.next(&exclusive, "nothing");
    release(&exclusive).await;
    let mut held = Vec::new();
    for client in [&one, &two, &one] {
        let lease = acquire_now(client, &context.request("a").with_mode(permit(3))).await;
        order.next(&lease, "another permit");
        if context.capabilities.fence_floor {
            check_floor(&lease, exclusive.token());
        }
        held.push(lease);
    }
    for lease in &held {
        release(lease).await;
    }
    order.next_of(&two, &context, "the last permit").await;
}

/// Returns `Lease::fence_floor` after checking that it lies between `last_exclusive` and the lease's own token.
fn check_floor(lease: &Arc<dyn Lease>, last_exclusive: FencingToken) -> FencingToken {
    let floor = lease.fence_floor();
    let token = lease.token();
    let floor = floor.expect("the backend declares fence floors, but a lease has none");
    assert!(
        last_exclusive <= floor && floor < token,
        "the floor {floor} is not between {last_exclusive}, the last exclusive token, and the lease's own token \
         {token}"
    );
    floor
}

async fn grow_after_a_purge(context: CaseContext) {
    let [one, two] = context.clients().await;
    let mut order = TokenOrderCheck::default();
    for _ in 0..3 {
        order.next_range_of(&one, &context, 1000, "a purge").await;
        clock_passes(order.last).await;
        context.harness.purge(&context.key("a")).await.expect("the harness purges the lock");
        // The first client must not overwrite the new lease, even if it still has the deleted data in its cache.
        let lease = acquire_now(&two, &context.request("a")).await;
        order.next(&lease, "a purge");
        for _ in 0..4 {
            renew(&lease).or_fail("a renewal").await;
            expect_held(&one, &context.request("a")).await;
        }
        release(&lease).await;
    }
    if context.capabilities.shared {
        clock_passes(order.last).await;
        context.harness.purge(&context.key("a")).await.expect("the harness purges the lock");
        order.next_reader_of(&two, &context, "a purge").await;
    }
}

async fn grow_after_a_loss_of_data(context: CaseContext) {
    // Delete the data once per check, because a store may have one token counter for all keys.
    for mut order in TokenOrderCheck::for_each_first_mode(&context) {
        order.next_range_of(&context.client().await, &context, 1000, "nothing").await;
        clock_passes(order.last).await;
        context.harness.lose_data().await.expect("the harness deletes all data");
        order.first_after(&context.client().await, &context, "the loss of all data").await;
    }
}

async fn grow_past_the_whole_range_of_a_lease(context: CaseContext) {
    let [one, two] = context.clients().await;
    let mut order = TokenOrderCheck::default();
    let many = || context.request("a").with_tokens(1000);
    for _ in 0..3 {
        let lease = acquire_now(&one, &many()).await;
        order.next(&lease, "the release of a lease with a range of tokens");
        let waiting = wait_for(&two, &many());
        context.queued(&one, "a", 1).await;
        release(&lease).await;
        let next = waiting.granted("the waiter gets the lock").await;
        order.next(&next.lease, "the hand-over of a lease with a range of tokens");
        renew(&next.lease).or_fail("a renewal").await;
        release(&next.lease).await;
    }
    if context.capabilities.shared {
        order.next_reader_of(&one, &context, "the release of an exclusive lease with a range of tokens").await;
    }
}

/// Tries to acquire the lock, but delays one request until another client holds the lock. By then, all data written by
/// the attempt has expired.
async fn delayed_try_gets_the_token_of_its_turn(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let patient = context.client_through(&proxy).await;
    context.warm_up(&patient).await;
    for (nth, is_free_again) in (0..MOST_REQUESTS).flat_map(|nth| [(nth, false), (nth, true)]) {
        let part = format!("r{nth}{is_free_again}-");
        let held_back = proxy.on(Requests::with(&context.name(&part)), nth, Action::Hold);
        let request = context.short_request(&part);
        let late = tokio::spawn({
            let patient = patient.clone();
            async move { patient.try_acquire(&request).await }
        });
        tokio::select! {
            () = held_back.triggered() => {}
            () = async { while !late.is_finished() { sleep(Duration::from_millis(1)).await } } => {
                assert!(nth > 0, "no request with the lock's key came over the proxy");
                break;
            }
        }
        let next = wait_for(&direct, &context.request(&part)).granted("the next client gets the lock").await;
        if is_free_again {
            release(&next.lease).await;
        }
        held_back.resume();
        let late = joined(within(PATIENCE, "the delayed try answers", late).await);
        let newest = next.lease.token();
        match late {
            Ok(Attempt::Acquired(late)) if is_free_again => {
                let token = late.token();
                // If the lease has already expired, its token does not matter.
                assert!(
                    token > newest || late.deadline().at() <= now(),
                    "a delayed try got the token {token}, but an earlier holder had {newest}"
                );
                release(&late).await;
            }
            Ok(Attempt::Acquired(late)) => {
                assert!(late.deadline().at() <= now(), "a delayed try got a lock that another client holds");
                let token = late.token();
                assert!(token < newest, "a delayed try got the token {token}, but the holder since then has {newest}");
            }
            _ => {}
        }
        if !is_free_again {
            expect_holders(&direct, &context.key(&part), &[&next.lease]).await;
            release(&next.lease).await;
        }
    }
}

async fn renewal_keeps_the_token(context: CaseContext) {
    let client = context.client().await;
    let lease = acquire_now(&client, &context.request("a")).await;
    let token = lease.token();
    renew(&lease).or_fail("a renewal").await;
    assert_eq!(lease.token(), token, "a renewal changed the token of the lease");
    let seen = only_holder(&client, &context.key("a")).await.token;
    assert_eq!(seen, Some(token), "a renewal changed the token in the store");
    release(&lease).await;
}

async fn inspect_shows_the_token_of_the_holder(context: CaseContext) {
    let [one, two] = context.clients().await;
    for client in [&one, &two] {
        let lease = acquire_now(client, &context.request("a")).await;
        let holder = only_holder(&one, &context.key("a")).await;
        assert_eq!((&holder.id, holder.token), (&lease.holder(), Some(lease.token())), "inspect (left), lease (right)");
        release(&lease).await;
    }
}

async fn reader_has_the_last_exclusive_token_as_its_floor(context: CaseContext) {
    let client = context.client().await;
    let reader = || context.request("a").with_mode(Mode::Shared);
    let exclusive = acquire_now(&client, &context.request("a")).await;
    let last = exclusive.token();
    assert_eq!(exclusive.fence_floor(), Some(last), "the floor of an exclusive lease is its own token");
    release(&exclusive).await;
    let gate = Gate::resume(last);
    let readers = [acquire_now(&client, &reader()).await, acquire_now(&client, &reader()).await];
    for lease in &readers {
        gate.admit_shared(check_floor(lease, last)).expect("no exclusive holder came later");
        release(lease).await;
    }
    let other = context.client().await;
    let newer = acquire_now(&other, &context.request("a")).await;
    gate.admit(newer.token()).expect("the newest token");
    let old_floor = readers[1].fence_floor().expect("a floor");
    assert!(gate.admit_shared(old_floor).is_err(), "a resource admits a reader that came before the last writer");
    release(&newer).await;
    // The first client has not seen the token of the last exclusive lease.
    let late = acquire_now(&client, &reader()).await;
    gate.admit_shared(check_floor(&late, newer.token())).expect("no exclusive holder came later");
    release(&late).await;
    let writer = acquire_now(&other, &context.request("a")).await;
    let waiting = wait_for(&client, &reader());
    context.queued(&other, "a", 1).await;
    release(&writer).await;
    let queued = waiting.granted("the waiting reader gets the lock").await.lease;
    check_floor(&queued, writer.token());
    release(&queued).await;
    if context.capabilities.fifo {
        // The reader enters the queue before the second writer gets its token.
        let first = acquire_now(&other, &context.request("a")).await;
        let second = wait_for(&other, &context.request("a"));
        context.queued(&other, "a", 1).await;
        let waiting = wait_for(&client, &reader());
        context.queued(&other, "a", 2).await;
        release(&first).await;
        let second = second.granted("the waiting writer gets the lock").await.lease;
        release(&second).await;
        let queued = waiting.granted("the waiting reader gets the lock").await.lease;
        check_floor(&queued, second.token());
        release(&queued).await;
    }
}
