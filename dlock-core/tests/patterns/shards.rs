//! Replicas that share shards, on a manual clock.

use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::{SECOND, builder, client, expect_empty};
use crate::{events, pass, with_time};
use dlock_core::__private::{Fleets, ShardState};
use dlock_core::backend::locked;
use dlock_core::memory::Memory;
use dlock_core::{Clock, Error, ErrorKind, FencingToken, Held, Locks, Shards, SpawnedShards};
use futures_util::TryStreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// What the work of all replicas has done.
#[derive(Default)]
struct Log {
    /// The shard and the replica of each call of the work.
    calls: Vec<(usize, &'static str)>,
    tokens: BTreeMap<usize, FencingToken>,
    working: BTreeSet<usize>,
    /// How many batches have begun, but were not committed.
    open_batches: usize,
    /// A panic in the work would only count as a failure of that work.
    violations: Vec<String>,
    /// The shards whose work fails on a replica.
    failing: BTreeSet<(usize, &'static str)>,
}

struct Working(Arc<Mutex<Log>>, usize);

impl Drop for Working {
    fn drop(&mut self) {
        locked(&self.0).working.remove(&self.1);
    }
}

struct Fleet {
    clock: Clock,
    memory: Memory,
    log: Arc<Mutex<Log>>,
    replicas: Vec<SpawnedShards>,
}

impl Fleet {
    fn new() -> Self {
        events::take();
        let clock = Clock::manual();
        Self { memory: Memory::with_clock(clock.clone()), clock, log: Arc::default(), replicas: Vec::new() }
    }

    fn shards(&self, count: usize) -> Shards {
        client(&self.memory).shards("orders", count).ttl(5 * SECOND)
    }

    fn join(&mut self, name: &'static str, count: usize) {
        let log = self.log.clone();
        let clock = self.clock.clone();
        let work = move |shard, held| consume(log.clone(), clock.clone(), name, shard, held);
        self.replicas.push(self.shards(count).spawn_fallible(name, work));
    }

    async fn started(names: &[&'static str], count: usize) -> Self {
        let mut fleet = Self::new();
        names.iter().for_each(|name| fleet.join(name, count));
        fleet.pass(3).await;
        fleet
    }

    async fn pass(&self, seconds: u32) {
        pass(&self.clock, seconds).await;
        assert_eq!(locked(&self.log).violations, [""; 0]);
    }

    /// The sizes of the shares, once each of `count` shards has exactly one owner.
    fn shares(&self, count: usize) -> Vec<usize> {
        let mut owned: Vec<_> = self.replicas.iter().flat_map(SpawnedShards::owned).collect();
        owned.sort_unstable();
        assert_eq!(owned, Vec::from_iter(0..count));
        self.replicas.iter().map(|replica| replica.owned().len()).collect()
    }

    fn assert_even(&self, count: usize) {
        let shares = self.shares(count);
        assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1, "{shares:?}");
    }

    fn take_calls(&self) -> Vec<(usize, &'static str)> {
        std::mem::take(&mut locked(&self.log).calls)
    }

    fn fail(&self, shards: impl IntoIterator<Item = usize>, name: &'static str) {
        locked(&self.log).failing.extend(shards.into_iter().map(|shard| (shard, name)));
    }

    async fn leave(&mut self, index: usize) {
        with_time(&self.clock, self.replicas.remove(index).resign_within(60 * SECOND)).await.unwrap();
    }
}

/// Works in batches of a second.
async fn consume(
    log: Arc<Mutex<Log>>,
    clock: Clock,
    name: &'static str,
    shard: usize,
    held: Held,
) -> Result<(), String> {
    let _working = {
        let mut seen = locked(&log);
        seen.calls.push((shard, name));
        let is_token_stale = seen.tokens.insert(shard, held.token()) >= Some(held.token());
        if !seen.working.insert(shard) || is_token_stale {
            seen.violations.push(format!("{name} is a second owner of shard {shard}"));
        }
        Working(log.clone(), shard)
    };
    while !held.is_resigning() {
        if locked(&log).failing.contains(&(shard, name)) {
            return Err("the database is down".to_owned());
        }
        locked(&log).open_batches += 1;
        clock.sleep(SECOND).await;
        locked(&log).open_batches -= 1;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn rolling_deployment_keeps_even_shares_and_cuts_off_no_batch() {
    let mut fleet = Fleet::started(&["same"; 3], 64).await;
    // A namesake waits for up to a TTL.
    fleet.pass(5).await;
    fleet.assert_even(64);
    for (name, seconds) in [("same", 8), ("new", 3), ("newer", 3)] {
        fleet.join(name, 64);
        fleet.pass(seconds).await;
        fleet.assert_even(64);
        fleet.leave(0).await;
        fleet.pass(3).await;
        fleet.assert_even(64);
    }
    while !fleet.replicas.is_empty() {
        fleet.leave(0).await;
    }
    assert_eq!((locked(&fleet.log).open_batches, events::warnings()), (0, vec![]));
    assert!(fleet.memory.is_empty());
}

#[tokio::test(start_paused = true)]
async fn idle_fleet_moves_nothing_and_has_no_waiters() {
    let fleet = Fleet::started(&["a", "b"], 2).await;
    fleet.take_calls();
    fleet.pass(120).await;
    assert_eq!(fleet.take_calls(), []);
    let mut locks: Vec<_> = client(&fleet.memory).list("").try_collect().await.unwrap();
    locks.sort_by(|one, other| one.key.as_str().cmp(other.key.as_str()));
    let keys: Vec<_> = locks.iter().map(|lock| lock.key.as_str()).collect();
    assert_eq!(keys, ["orders/dlock-members", "orders/dlock-shard-0", "orders/dlock-shard-1"]);
    assert!(locks.iter().all(|lock| lock.waiters.as_ref().unwrap().is_empty()));
    let shard = fleet.replicas[0].owned()[0];
    let holder = &locks[1 + shard].holders[0];
    assert_eq!(
        (holder.label.as_deref(), holder.token),
        (Some("a"), fleet.replicas[0].held(shard).map(|held| held.token()))
    );
    assert!(fleet.replicas[1].held(shard).is_none());
    assert!(locks[0].holders.iter().any(|holder| holder.label.as_ref().unwrap().ends_with(" 2 b")));
}

#[tokio::test(start_paused = true)]
async fn each_shard_has_an_owner_while_replicas_disagree_about_the_count() {
    let mut fleet = Fleet::started(&["old", "older"], 8).await;
    fleet.join("new", 20);
    fleet.pass(3).await;
    assert_eq!(fleet.shares(20), [4, 4, 12]);
    fleet.leave(2).await;
    fleet.pass(3).await;
    assert_eq!(fleet.shares(8), [4, 4]);
}

#[tokio::test(start_paused = true)]
async fn shards_of_a_broken_replica_continue_elsewhere_and_return_after_its_repair() {
    let mut fleet = Fleet::started(&["a", "b", "c"], 300).await;
    let planned = fleet.replicas[0].owned();
    fleet.fail(0..300, "a");
    fleet.take_calls();
    fleet.pass(10).await;
    assert_eq!(fleet.shares(300), [0, 150, 150]);
    assert!(fleet.take_calls().iter().all(|(shard, _)| planned.contains(shard)));
    assert!(events::warnings().iter().any(|warning| warning.contains("keeps failing")));

    locked(&fleet.log).failing.clear();
    fleet.pass(70).await;
    assert_eq!(fleet.replicas[0].owned(), planned);
    fleet.leave(0).await;
}

#[tokio::test(start_paused = true)]
async fn shard_that_fails_everywhere_is_tried_everywhere_and_moves_no_other() {
    let fleet = Fleet::started(&["a", "b", "c"], 16).await;
    ["a", "b", "c"].into_iter().for_each(|name| fleet.fail([5], name));
    fleet.take_calls();
    fleet.pass(600).await;
    let calls = fleet.take_calls();
    // Without a backoff, there would be thousands.
    assert!(calls.len() < 300, "{} calls", calls.len());
    assert_eq!(BTreeSet::from_iter(calls), BTreeSet::from([(5, "a"), (5, "b"), (5, "c")]));

    // Whichever replica is repaired gets the shard. The others still try it now and then.
    locked(&fleet.log).failing.remove(&(5, "b"));
    for _ in 0..400 {
        fleet.pass(1).await;
        if fleet.replicas[1].held(5).is_some() {
            return;
        }
    }
    panic!("the repaired replica has not got the shard");
}

#[tokio::test(start_paused = true)]
async fn shares_are_even_again_after_all_work_has_failed() {
    let fleet = Fleet::started(&["a", "b", "c"], 16).await;
    ["a", "b", "c"].into_iter().for_each(|name| fleet.fail(0..16, name));
    fleet.pass(60).await;
    locked(&fleet.log).failing.clear();
    // Each shard works again after the longest backoff. Some may be moving back at any one moment.
    let mut working = BTreeSet::new();
    for _ in 0..35 {
        fleet.pass(1).await;
        working.extend(fleet.replicas.iter().flat_map(SpawnedShards::owned));
    }
    assert_eq!(working.len(), 16);
    fleet.pass(300).await;
    fleet.assert_even(16);
}

#[tokio::test(start_paused = true)]
async fn single_failure_moves_nothing() {
    let fleet = Fleet::started(&["a", "b"], 2).await;
    let shard = fleet.replicas[0].owned()[0];
    for _ in 0..4 {
        fleet.take_calls();
        fleet.fail([shard], "a");
        with_time(&fleet.clock, fleet.replicas[0].held(shard).unwrap().lost()).await;
        locked(&fleet.log).failing.clear();
        fleet.pass(310).await;
        assert_eq!(fleet.take_calls(), [(shard, "a")]);
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_panics_or_is_stuck_gets_its_turn_on_another_replica() {
    for panics in [true, false] {
        let mut fleet = Fleet::new();
        let _bad = fleet.shards(2).max_hold(SECOND).spawn("bad", move |_, _| async move {
            assert!(!panics, "on purpose");
            pending().await
        });
        fleet.join("good", 2);
        fleet.pass(12).await;
        assert_eq!(fleet.shares(2), [2]);
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_returns_is_called_again_in_the_same_term() {
    let fleet = Fleet::new();
    let tokens = Arc::new(Mutex::new(Vec::new()));
    let seen = tokens.clone();
    let shards = fleet.shards(1).max_hold(2 * SECOND).spawn("a", move |_, held| {
        locked(&seen).push(held.token());
        async {}
    });
    fleet.pass(10).await;
    assert_eq!(*locked(&tokens), [shards.held(0).unwrap().token(); 21]);
    shards.resign_within(SECOND).await.unwrap();
    assert_eq!(events::warnings(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn work_that_ignores_a_move_or_a_resignation_is_dropped_at_the_limit() {
    let mut fleet = Fleet::new();
    let deaf = fleet.shards(4).move_within(10 * SECOND).spawn("deaf", |_, _| pending());
    fleet.pass(1).await;
    fleet.join("b", 4);
    fleet.pass(9).await;
    assert_eq!((deaf.owned().len(), fleet.replicas[0].owned().len()), (4, 0));
    fleet.pass(3).await;
    assert_eq!((deaf.owned().len(), fleet.replicas[0].owned().len()), (2, 2));
    assert_eq!(events::warnings().len(), 2);

    events::take();
    let began = fleet.clock.now();
    with_time(&fleet.clock, deaf.resign_within(20 * SECOND)).await.unwrap();
    assert_eq!(fleet.clock.now().since(began).as_secs(), 20);
    assert!(matches!(&events::warnings()[..], [warning] if warning.contains("has not returned in time")));
    fleet.pass(1).await;
    assert_eq!(fleet.shares(4), [4]);
}

#[tokio::test(start_paused = true)]
async fn replica_that_leaves_after_a_long_batch_is_not_stuck() {
    let mut fleet = Fleet::new();
    let slow = fleet.shards(2).spawn("slow", |_, _| pending());
    fleet.pass(1).await;
    let left = tokio::spawn(async move { slow.resign_within(100 * SECOND).await });
    fleet.join("next", 2);
    fleet.pass(90).await;

    let operator = client(&fleet.memory);
    let mut fleets = Fleets::default();
    for lock in operator.list("").try_collect::<Vec<_>>().await.unwrap() {
        fleets.add(&lock);
    }
    let shown = fleets.describe(std::time::SystemTime::now() + 90 * SECOND).remove(0);
    assert_eq!(Vec::from_iter(shown.shards.iter().map(|shard| shard.state)), [ShardState::Moving; 2]);
    assert_eq!(Vec::from_iter(shown.replicas.iter().map(|replica| &replica.name)), ["next"]);

    fleet.pass(12).await;
    left.await.unwrap().unwrap();
    assert_eq!(fleet.shares(2), [2]);
    assert_eq!(operator.inspect("orders/dlock-members").await.unwrap().holders.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn dropped_handle_leaves_nothing_behind_even_during_a_move() {
    let fleet = Fleet::new();
    let first = fleet.shards(8).spawn("a", |_, _| pending());
    fleet.pass(1).await;
    let second = fleet.shards(8).spawn("b", |_, _| pending());
    fleet.pass(2).await;
    drop((first, second));
    expect_empty(&fleet.memory).await;
    fleet.pass(1).await;
    assert_eq!(events::warnings().iter().filter(|warning| warning.contains("its handle was dropped")).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn owners_return_after_an_outage_and_after_a_lost_membership() {
    let fleet = Fleet::started(&["a", "b", "c"], 16).await;
    let shares = || Vec::from_iter(fleet.replicas.iter().map(SpawnedShards::owned));
    let before = shares();
    fleet.take_calls();
    assert!(fleet.memory.lose("orders/dlock-members"));
    fleet.pass(5).await;
    assert_eq!((shares(), fleet.take_calls()), (before.clone(), vec![]));

    fleet.memory.set_available(false);
    fleet.pass(20).await;
    assert!(shares().iter().all(Vec::is_empty));
    fleet.memory.set_available(true);
    fleet.pass(10).await;
    assert_eq!(shares(), before);
}

#[tokio::test(start_paused = true)]
async fn shards_of_a_crashed_replica_move_when_its_leases_expire() {
    let mut fleet = Fleet::new();
    let ghost = client(&fleet.memory).lock("orders/dlock-members").shared().label("00000000000001ab 8 ghost");
    let _ghost = ghost.ttl(5 * SECOND).max_hold(SECOND).await.unwrap();
    fleet.join("a", 8);
    fleet.pass(4).await;
    assert_eq!(fleet.replicas[0].owned().len(), 4);
    fleet.pass(4).await;
    assert_eq!(fleet.shares(8), [8]);
}

#[tokio::test(start_paused = true)]
async fn changed_reports_the_shards_and_then_the_end() {
    let fleet = Fleet::new();
    let locks = client(&fleet.memory);
    let mut shards = locks.shards("orders", 1).spawn("a", |_, held| held.resigning());
    assert_eq!(shards.changed().await.unwrap(), [0]);
    with_time(&fleet.clock, locks.close()).await.unwrap();
    assert_eq!(shards.changed().await.unwrap(), [0_usize; 0]);
    assert_eq!(with_time(&fleet.clock, shards.changed()).await.unwrap_err().kind(), ErrorKind::Closed);
    assert!(fleet.memory.is_empty());
}

#[tokio::test(start_paused = true)]
async fn wrong_count_name_or_setting_is_refused() {
    let fleet = Fleet::new();
    let locks = builder(&fleet.memory).prefix("shop").build().unwrap();
    let long = "x".repeat(240);
    for (shards, name, kind, text) in [
        (locks.shards("a", 0), "a", ErrorKind::InvalidConfig, "a count of 0 shards is out of range; use 1 to 4096"),
        (locks.shards("a", usize::MAX), "a", ErrorKind::InvalidConfig, "use 1 to 4096"),
        (locks.shards("a", 1), &long, ErrorKind::InvalidConfig, "name has 240 bytes; use at most 128"),
        (locks.shards("", 1), "a", ErrorKind::InvalidKey, "empty"),
        (locks.shards(&long, 1), "a", ErrorKind::InvalidKey, "each shard adds up to 17 bytes"),
        (locks.shards("a", 1).margin(20 * SECOND), "a", ErrorKind::InvalidConfig, "margin"),
        (locks.shards("a", 1).max_hold(Duration::ZERO), "a", ErrorKind::InvalidConfig, "max_hold"),
    ] {
        events::take();
        let mut spawned = shards.spawn(name, |_, _| pending());
        for error in [spawned.changed().await.unwrap_err(), spawned.resign().await.unwrap_err()] {
            assert!(error.kind() == kind && error.chain().contains(text), "{error:?}");
        }
        assert!(matches!(&events::warnings()[..], [warning] if warning.contains(text)));
        assert!(fleet.memory.is_empty());
    }
}

#[tokio::test]
async fn only_a_replica_that_has_never_reached_its_store_gives_up() {
    static HAS_LOGIN: AtomicBool = AtomicBool::new(false);
    static HAS_ASKED_FOR_SHARD: AtomicBool = AtomicBool::new(false);
    let locks = Locks::new(FakeBackend::new().check(&[Step::Acquire], |call| {
        let is_for_shard = call.key == "orders/dlock-shard-0";
        if !HAS_LOGIN.load(Ordering::SeqCst) {
            Err(Error::new(ErrorKind::Unauthorized, "refused"))
        } else if is_for_shard && !HAS_ASKED_FOR_SHARD.swap(true, Ordering::SeqCst) {
            Err(Error::new(ErrorKind::Corrupt, "refused"))
        } else {
            Ok(())
        }
    }));
    let shards = locks.unwrap().shards("orders", 1);
    assert_eq!(shards.spawn("a", |_, _| pending()).changed().await.unwrap_err().kind(), ErrorKind::Unauthorized);
    HAS_LOGIN.store(true, Ordering::SeqCst);
    assert_eq!(shards.spawn("a", |_, _| pending()).changed().await.unwrap(), [0]);
}
