//! Clients with the URLs of different steps of a move, in one process.

use dlocks::fence::Gate;
use dlocks::{Config, ErrorKind, Locks, LostCause, StoreMove, StoreUrl, Switch};
use std::time::Duration;

const LONG: Duration = Duration::from_secs(600);

struct Mix {
    plan: StoreMove,
    old: Locks,
    both: Locks,
    new: Locks,
}

async fn connect(url: &StoreUrl) -> Locks {
    dlocks::registry().connect_with(&Config::new(url.clone())).await.unwrap()
}

impl Mix {
    async fn of(old: &str, new: &str) -> Self {
        let old = old.parse().unwrap();
        let plan = StoreMove::prepare(&dlocks::registry(), &old, &new.parse().unwrap()).await.unwrap();
        Self { old: connect(&old).await, both: connect(plan.both()).await, new: connect(plan.new_url()).await, plan }
    }

    async fn in_memory(name: &str) -> Self {
        Self::of(&format!("memory:{name}-old?prefix=p"), &format!("memory:{name}-new?prefix=p")).await
    }

    async fn switch(&self) {
        assert!(matches!(self.plan.switch().await.unwrap(), Switch::Stored));
    }
}

async fn is_free(locks: &Locks, key: &str) -> bool {
    let guard = locks.lock(key).try_acquire().await.unwrap();
    let Some(guard) = guard else { return false };
    guard.release().await.unwrap();
    true
}

async fn until_waiting(locks: &Locks, key: &str) {
    while locks.inspect(key).await.unwrap().waiters.unwrap().is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn lease_from_before_the_switch_keeps_its_tokens_and_its_waiter_gets_new_ones() {
    let mix = Mix::in_memory("across").await;
    let other = connect(mix.plan.both()).await;
    let before = mix.both.lock("a").acquire().await.unwrap();
    assert!(!is_free(&mix.old, "a").await && !is_free(&mix.new, "a").await);
    let waiter = tokio::spawn(other.lock("a").acquire());
    until_waiting(&mix.both, "a").await;
    mix.switch().await;
    let first = before.token();
    assert!(first.0 < mix.plan.token_offset());
    before.release().await.unwrap();
    let after = waiter.await.unwrap().unwrap();
    let second = after.token();
    assert!(second.0 > mix.plan.token_offset());
    assert_eq!(mix.new.inspect("a").await.unwrap().holders[0].token, Some(second));
    after.release().await.unwrap();
    assert!(mix.new.lock("a").acquire().await.unwrap().token() > second);
}

#[tokio::test]
async fn readers_on_both_sides_of_the_switch_are_admitted_and_fence_out_earlier_writers() {
    let mix = Mix::in_memory("readers").await;
    let gate = Gate::new();
    let writer = mix.old.lock("a").run(async |held| held.token()).await.unwrap();
    gate.admit(writer).unwrap();
    let early = mix.both.lock("a").shared().acquire().await.unwrap();
    mix.switch().await;
    let readers = [
        early,
        mix.both.lock("a").shared().acquire().await.unwrap(),
        mix.new.lock("a").shared().acquire().await.unwrap(),
    ];
    for reader in readers.iter().chain(readers.iter().rev()) {
        gate.admit_shared(reader.fence_floor().unwrap()).unwrap();
    }
    assert!(gate.admit(writer).is_err() && !is_free(&mix.new, "a").await);
    let floors = readers.map(|reader| reader.fence_floor().unwrap());
    gate.admit(mix.new.lock("a").acquire().await.unwrap().token()).unwrap();
    assert!(floors.iter().all(|floor| gate.admit_shared(*floor).is_err()));
}

#[tokio::test]
async fn permits_count_once_in_each_rollout() {
    let mix = Mix::in_memory("permits").await;
    for (key, single) in [("first", &mix.old), ("second", &mix.new)] {
        let permit = async |locks: &Locks| locks.lock(key).permits(2).try_acquire().await.unwrap();
        let held = [permit(single).await.unwrap(), permit(&mix.both).await.unwrap()];
        assert!(permit(single).await.is_none() && permit(&mix.both).await.is_none());
        assert_eq!(mix.both.inspect(key).await.unwrap().holders.len(), held.len());
    }
}

#[tokio::test]
async fn lock_is_lost_with_either_store_and_then_freed_in_the_other() {
    let mix = Mix::in_memory("lost").await;
    for (broken, other) in [(&mix.old, &mix.new), (&mix.new, &mix.old)] {
        let guard = mix.both.lock("a").ttl(Duration::from_secs(3)).acquire().await.unwrap();
        assert!(broken.break_lock("a", &guard.holder()).await.unwrap());
        assert_eq!(guard.lost().await, LostCause::Revoked);
        assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::LeaseLost);
        // The client may have begun the release in the background.
        other.lock("a").wait_at_most(Duration::from_secs(1)).run(async |_| ()).await.unwrap();
    }
}

#[tokio::test]
async fn waiter_in_the_new_store_keeps_the_old_one_and_leaves_both_when_it_gives_up() {
    let mix = Mix::in_memory("waiter").await;
    mix.switch().await;
    let holder = mix.new.lock("a").acquire().await.unwrap();
    assert!(!is_free(&mix.both, "a").await && is_free(&mix.old, "a").await);
    let short = mix.both.lock("a").ttl(Duration::from_millis(600));
    let error = short.clone().wait_at_most(Duration::from_millis(1500)).acquire().await.unwrap_err();
    assert_eq!(
        (error.kind(), error.lock_info().unwrap().holders[0].token),
        (ErrorKind::TimedOut, Some(holder.token()))
    );
    mix.old.lock("a").run(async |_| ()).await.unwrap();

    let waiter = tokio::spawn(mix.both.lock("a").ttl(Duration::from_secs(3)).acquire());
    until_waiting(&mix.new, "a").await;
    let shown = mix.both.inspect("a").await.unwrap();
    assert_eq!((shown.holders.len(), &shown.holders[0].id), (1, &holder.holder()));
    // A waiter that loses the old store must take it again.
    assert!(mix.old.break_lock("a", &shown.waiters.unwrap()[0].id).await.unwrap());
    while !mix.old.inspect("a").await.unwrap().is_held() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    holder.release().await.unwrap();
    let guard = waiter.await.unwrap().unwrap();
    for store in [&mix.old, &mix.new] {
        assert_eq!(store.inspect("a").await.unwrap().holders[0].id, guard.holder());
    }
}

async fn hand_over(from: &Locks, to: &Locks, key: &str) {
    let guard = from.lock(key).acquire().await.unwrap();
    let token = guard.token();
    let ticket = guard.into_ticket(LONG).await.unwrap();
    assert!(!is_free(from, key).await && !is_free(to, key).await);
    to.renew_ticket(&ticket, LONG).await.unwrap();
    let adopted = to.adopt(&ticket.to_string().parse().unwrap()).await.unwrap();
    assert!(token <= ticket.token() && ticket.token() < adopted.token());
    assert_eq!(from.adopt(&ticket).await.unwrap_err().kind(), ErrorKind::LeaseLost);
    assert!(!is_free(from, key).await);
    adopted.release().await.unwrap();
    assert!(is_free(from, key).await && is_free(to, key).await, "a part of the parked lock was left behind");
}

async fn tickets_pass_between_all_neighbouring_steps(mix: Mix) {
    hand_over(&mix.old, &mix.both, "a").await;
    hand_over(&mix.both, &mix.old, "a").await;
    let early = mix.both.lock("early").acquire().await.unwrap().into_ticket(LONG).await.unwrap();
    let across = mix.both.lock("across").acquire().await.unwrap();
    mix.switch().await;
    let across = across.into_ticket(LONG).await.unwrap();
    let left = mix.plan.only_in_old_store("").await.unwrap();
    assert_eq!(left.iter().map(|lock| &lock.key).collect::<Vec<_>>(), [early.key()]);
    mix.both.adopt(&early).await.unwrap().release().await.unwrap();
    assert_eq!(mix.plan.only_in_old_store("").await.unwrap(), []);
    mix.new.adopt(&across).await.unwrap().release().await.unwrap();
    hand_over(&mix.both, &mix.new, "a").await;
    hand_over(&mix.new, &mix.both, "a").await;
    mix.both.lock("job").at_least(LONG).run(async |_| ()).await.unwrap();
    assert!(!is_free(&mix.new, "job").await && !is_free(&mix.both, "job").await);
}

#[tokio::test]
async fn tickets_and_finished_jobs_work_in_each_rollout() {
    tickets_pass_between_all_neighbouring_steps(Mix::in_memory("tickets").await).await;
}

#[cfg(feature = "etcd")]
#[tokio::test]
#[ignore = "full: starts servers"]
async fn tickets_and_finished_jobs_work_between_redis_and_etcd() {
    use crate::common::TestStore;
    let (redis, etcd) = (TestStore::redis(), TestStore::etcd());
    for (old, new, prefix) in [(&redis, &etcd, "there"), (&etcd, &redis, "back")] {
        let [old, new] = [old, new].map(|store| format!("{}?prefix={prefix}", store.url));
        let mix = Mix::of(&old, &new).await;
        tickets_pass_between_all_neighbouring_steps(mix).await;
        let locks = dlocks::connect(&new).await.unwrap();
        assert!(locks.break_lock("job", &locks.inspect("job").await.unwrap().holders[0].id).await.unwrap());
    }
}

#[tokio::test]
async fn switch_of_one_move_does_not_affect_another_move_between_the_same_stores() {
    let first = Mix::of("memory:again-a", "memory:again-b").await;
    let neighbour = Mix::of("memory:again-a", "memory:again-b").await;
    first.switch().await;
    let back = Mix::of(&first.plan.new_url().to_string(), "memory:again-a").await;
    assert!(!neighbour.plan.is_switched().await.unwrap() && !back.plan.is_switched().await.unwrap());
    back.switch().await;
    // The offset of the first move is too small by now.
    let reused = StoreMove::prepare(&dlocks::registry(), back.plan.new_url(), first.plan.new_url()).await;
    assert_eq!(reused.unwrap_err().kind(), ErrorKind::InvalidConfig);
}

#[tokio::test]
async fn switch_survives_the_loss_of_either_stores_data() {
    for lost in ["old", "new"] {
        let name = format!("amnesia-{lost}");
        let mix = Mix::in_memory(&name).await;
        mix.switch().await;
        dlocks::memory::Memory::named(&format!("{name}-{lost}")).store().clear();
        let guard = connect(mix.plan.both()).await.lock("a").acquire().await.unwrap();
        assert!(guard.token().0 > mix.plan.token_offset());
    }
}

/// Clients of different releases must find the same switch.
#[tokio::test]
async fn key_and_label_of_the_switch_never_change() {
    let mix = Mix::of("memory:format-old?token_offset=7", "memory:format-new?token_offset=8000000000000000").await;
    mix.switch().await;
    let holder = mix.new.inspect("dlock-move/7-8000000000000000").await.unwrap().holders.remove(0);
    assert_eq!(holder.label.unwrap(), "[finished] the switch of a move; keep it while any client has a move: URL");
    assert!(holder.remaining.unwrap() > Duration::from_secs(9 * 365 * 24 * 60 * 60));
}

#[tokio::test]
async fn sitting_leader_keeps_its_token_through_the_switch() {
    let mix = Mix::in_memory("leader").await;
    let election = mix.both.election("leader");
    let term = election.campaign("one").await.unwrap();
    let before = election.leader().await.unwrap();
    mix.switch().await;
    assert_eq!(election.leader().await.unwrap(), before);
    assert_eq!(connect(mix.plan.both()).await.election("leader").leader().await.unwrap(), before);
    term.resign().await.unwrap();
    let term = election.campaign("two").await.unwrap();
    assert_eq!(election.leader().await.unwrap().unwrap().token, Some(term.token()));
}

#[tokio::test]
async fn chain_of_adoptions_in_the_old_store_is_found() {
    let mix = Mix::in_memory("chain").await;
    let ticket = mix.both.lock("a").acquire().await.unwrap().into_ticket(LONG).await.unwrap();
    mix.switch().await;
    let mut guard = mix.both.adopt(&ticket).await.unwrap();
    let chain = async {
        loop {
            tokio::time::sleep(Duration::from_millis(300)).await;
            guard = mix.both.adopt(&guard.into_ticket(LONG).await.unwrap()).await.unwrap();
        }
    };
    tokio::select! {
        found = mix.plan.only_in_old_store("") => assert_eq!(found.unwrap().len(), 1),
        never = chain => never,
    }
}
