//! Replicas share shards, while one of them has faults. No shard may have two owners, the healthy replicas must keep
//! their shares, and a replica that joins afterwards must take only its share.

mod fleet;

use super::chance::{below, one_in, pick, up_to, with_seed};
use super::events;
use super::network::Condition;
use super::seeds::{seeds, variable};
use fleet::{Fleet, Replica, Settings, Store, TICK};
use std::sync::atomic::Ordering;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// A change of the members has moved all shards after this time: a poll, a batch, and a hand-over.
const MOVE: Duration = Duration::from_secs(3);
/// A replica leaves a failing shard to the others for at most this long.
const LONGEST_ABSENCE: Duration = Duration::from_secs(300);
const STORES: [Store; 3] = [Store::Records, Store::Sessions, Store::LikeConsul];

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Another replica replaces the crashed one.
    Crash {
        keeps_name: bool,
    },
    CrashLoop {
        period: Duration,
        keeps_name: bool,
    },
    Pause,
    /// The program's runtime is blocked, but its client renews the leases.
    ShortBlock,
    LongBlock,
    Link(Condition),
    /// All replicas lose replies.
    LossyStore,
    /// The work fails on one replica.
    BrokenSink,
    /// The work fails on all replicas.
    SinkOutage,
    /// The replica leaves, and its namesake starts.
    Deployment,
}

impl Fault {
    fn random(ttl: Duration) -> Self {
        let keeps_name = one_in(2);
        let period = pick(&[SECOND, ttl / 5, ttl * 2 / 5]);
        pick(&[
            Self::Crash { keeps_name },
            Self::CrashLoop { period, keeps_name },
            Self::CrashLoop { period, keeps_name },
            Self::Pause,
            Self::ShortBlock,
            Self::LongBlock,
            Self::Link(pick(&[Condition::Lossy, Condition::Resetting, Condition::Silent, Condition::Slow])),
            Self::LossyStore,
            Self::BrokenSink,
            Self::SinkOutage,
            Self::Deployment,
        ])
    }
}

struct Run {
    healthy: Vec<Replica>,
    /// The replica that has the faults.
    bad: Replica,
    names: usize,
    fleet: Fleet,
}

impl Run {
    /// The replicas start in any order, up to `gap_millis` apart.
    fn start(settings: Settings, names: &[&str], gap_millis: u64) -> Self {
        events::take();
        let fleet = Fleet::new(settings);
        let mut healthy = Vec::new();
        for name in names {
            healthy.push(fleet.start(name));
            fleet.pass(TICK * u32::try_from(below(gap_millis / 250 + 1)).unwrap());
        }
        let bad = healthy.remove(usize::try_from(below(names.len() as u64)).unwrap());
        let run = Self { healthy, bad, names: 0, fleet };
        let has_namesakes = names[0] == names[1];
        run.expect_even(if has_namesakes { settings.ttl * 2 } else { MOVE + SECOND });
        run.fleet.pass(MOVE);
        run
    }

    fn all(&self) -> impl Iterator<Item = &Replica> {
        self.healthy.iter().chain([&self.bad])
    }

    fn shares(&self) -> Vec<usize> {
        self.all().map(|replica| replica.shards.owned().len()).collect()
    }

    fn healthy_shards(&self) -> Vec<Vec<usize>> {
        self.healthy.iter().map(|replica| replica.shards.owned()).collect()
    }

    fn is_even(&self) -> bool {
        let shares = self.shares();
        let count = self.fleet.settings.count;
        let even = count / shares.len()..=count.div_ceil(shares.len());
        shares.iter().sum::<usize>() == count && shares.iter().all(|share| even.contains(share))
    }

    #[track_caller]
    fn expect_even(&self, limit: Duration) {
        assert!(self.fleet.passes_until(limit, || self.is_even()), "the shares are {:?}", self.shares());
    }

    fn new_name(&mut self) -> String {
        self.names += 1;
        format!("new-{}", self.names)
    }

    fn restart(&mut self, keeps_name: bool) {
        self.fleet.crash(&self.bad);
        let name = if keeps_name { self.bad.name.clone() } else { self.new_name() };
        self.bad = self.fleet.start(&name);
    }

    /// Lets time pass. The healthy replicas may have less than their shares only for as long as `short_for` allows.
    #[track_caller]
    fn keep_shares(&self, time: Duration, short_for: &mut Duration) {
        let count = self.fleet.settings.count;
        let least = count - count.div_ceil(self.healthy.len() + 1);
        self.fleet.watch(time, || {
            let is_short = self.healthy_shards().concat().len() < least;
            *short_for = if is_short { *short_for + TICK } else { Duration::ZERO };
            assert!(*short_for <= MOVE, "the healthy replicas have lost their shares: {:?}", self.shares());
        });
    }

    /// Causes the fault, and waits for the recovery.
    fn suffer(&mut self, fault: Fault) {
        println!("{fault:?} of {} at {:?}", self.bad.name, self.fleet.now());
        let Settings { ttl, max_hold, .. } = self.fleet.settings;
        let now = self.fleet.now();
        let expiry = self.fleet.expiry();
        let time = up_to(3_000).mul_f64(ttl.as_secs_f64());
        let tolerated_block = ttl.max(max_hold.unwrap_or_default());
        let short_for = &mut Duration::default();
        let mut recovery = expiry + ttl + MOVE * 3;
        match fault {
            Fault::Crash { keeps_name: true } => {
                self.restart(true);
                self.fleet.pass(expiry);
            }
            Fault::Crash { keeps_name: false } => {
                self.restart(false);
                let has_joined = self.fleet.passes_until(MOVE, || !self.bad.shards.owned().is_empty());
                assert!(has_joined || self.fleet.settings.count < 64, "the replacement has to wait");
                self.fleet.pass(expiry);
            }
            Fault::CrashLoop { period, keeps_name } => {
                // The first replacement with a new name joins, because nothing tells it from a healthy one.
                let known = if keeps_name { now } else { now + period * 2 + expiry + MOVE };
                while self.fleet.now() < known + ttl * 2 {
                    self.restart(keeps_name);
                    if self.fleet.now() < known { self.fleet.pass(period) } else { self.keep_shares(period, short_for) }
                }
                self.fleet.pass(expiry);
            }
            Fault::Pause => {
                self.fleet.pause(&self.bad, now + time);
                self.keep_shares(time, short_for);
            }
            Fault::ShortBlock => {
                let time = tolerated_block - TICK;
                self.bad.program.pause(now..now + time);
                let before = self.healthy_shards();
                // Work that has reached its `max_hold` may move after the block.
                let time = if max_hold.is_some() { time } else { time + MOVE };
                self.fleet.watch(time, || assert_eq!(self.healthy_shards(), before, "the block moves shards"));
            }
            Fault::LongBlock => {
                let time = tolerated_block + ttl + MOVE * 3;
                self.bad.program.pause(now..now + time + ttl);
                self.keep_shares(time - MOVE, short_for);
                let leaving = self.healthy.remove(0);
                self.fleet.resign(&leaving);
                let count = self.fleet.settings.count;
                let are_owned = self.fleet.passes_until(MOVE, || self.shares().iter().sum::<usize>() == count);
                assert!(are_owned, "the blocked replica leaves shards ownerless: {:?}", self.shares());
                self.healthy.push(self.fleet.start(&leaving.name));
                self.fleet.pass(ttl + MOVE);
            }
            Fault::Link(condition) => {
                self.bad.link.set(condition, now + time);
                self.keep_shares(time, short_for);
                self.fleet.pass(expiry);
            }
            Fault::LossyStore => {
                self.all().for_each(|replica| replica.link.set(Condition::Lossy, now + time));
                self.fleet.pass(time + expiry);
            }
            Fault::BrokenSink => {
                self.bad.is_sink_down.store(true, Ordering::Relaxed);
                self.keep_shares(time, short_for);
                self.bad.is_sink_down.store(false, Ordering::Relaxed);
            }
            Fault::SinkOutage => {
                self.all().for_each(|replica| replica.is_sink_down.store(true, Ordering::Relaxed));
                self.fleet.pass(SECOND * 10 + up_to(40_000));
                self.all().for_each(|replica| replica.is_sink_down.store(false, Ordering::Relaxed));
                // If the others have taken a replica's shards during its backoff, it stays absent for its full time.
                self.fleet.pass(SECOND * 35);
                if !self.is_even() {
                    self.fleet.pass(LONGEST_ABSENCE);
                }
                self.fleet.pass(SECOND * 45);
                recovery = MOVE;
            }
            Fault::Deployment => {
                self.fleet.resign(&self.bad);
                self.bad = self.fleet.start(&self.bad.name);
                if self.healthy.iter().all(|other| other.name != self.bad.name) {
                    recovery = MOVE;
                }
            }
        }
        // Work that reaches its `max_hold` has failed too. The shares can be even while the replica keeps away from the
        // shards that have failed on it, but would not stay so with a joiner.
        let is_stalled = matches!(fault, Fault::ShortBlock | Fault::LongBlock | Fault::Pause);
        if matches!(fault, Fault::BrokenSink) || (is_stalled && max_hold.is_some()) {
            self.fleet.pass(LONGEST_ABSENCE + MOVE);
        }
        self.expect_even(recovery);
        self.fleet.pass(MOVE * 2);
        self.expect_even(recovery);
    }

    fn expect_joiner_to_take_its_share(&mut self) {
        let name = self.new_name();
        self.healthy.push(self.fleet.start(&name));
        let joiner = self.healthy.last().unwrap();
        let share = self.fleet.settings.count.div_ceil(self.healthy.len() + 1);
        self.fleet.watch(MOVE, || assert!(joiner.shards.owned().len() <= share, "the joiner has {:?}", self.shares()));
        assert!(self.is_even(), "the shares are {:?}", self.shares());
        self.fleet.resign(&self.healthy.pop().unwrap());
        self.fleet.pass(MOVE);
        assert!(self.is_even(), "the shares are {:?}", self.shares());
    }
}

#[test]
fn bad_replica_costs_at_most_its_share() {
    for seed in seeds(variable("FLEETS").unwrap_or(4)) {
        with_seed(seed, || {
            let ttl = SECOND * pick(&[10, 10, 30]);
            let max_hold = pick(&[None, None, Some(ttl / 2), Some(ttl * 2)]);
            let settings = Settings { store: pick(&STORES), count: pick(&[10, 16, 16, 64]), ttl, max_hold };
            let names = if one_in(5) { ["same"; 5] } else { ["a", "b", "c", "d", "e"] };
            let names = &names[..pick(&[3, 4, 5])];
            println!("seed {seed}: {settings:?}, {names:?}");
            let mut run = Run::start(settings, names, pick(&[0, 1_000, 5_000]));
            for _ in 0..pick(&[1, 2]) {
                run.suffer(Fault::random(ttl));
                run.expect_joiner_to_take_its_share();
            }
        });
    }
}

/// Four replicas share 64 shards, with the default TTL.
fn on_each_store(max_hold: Option<Duration>, check: impl Fn(Run)) {
    for (store, seed) in STORES.into_iter().zip(seeds(3)) {
        let settings = Settings { store, count: 64, ttl: SECOND * 30, max_hold };
        with_seed(seed, || check(Run::start(settings, &["a", "b", "c", "d"], 0)));
    }
}

#[test]
#[ignore = "full: simulates 64 shards for minutes"]
fn crash_loop_takes_no_further_share() {
    for (seconds, keeps_name) in [(1, true), (6, true), (12, true), (6, false)] {
        on_each_store(None, |mut run| run.suffer(Fault::CrashLoop { period: SECOND * seconds, keeps_name }));
    }
}

#[test]
#[ignore = "full: simulates 64 shards for minutes"]
fn replica_with_a_new_name_does_not_wait_beside_a_crash_loop() {
    on_each_store(None, |mut run| {
        for _ in 0..11 {
            run.restart(true);
            run.fleet.pass(SECOND * 6);
        }
        let joiner = run.fleet.start("new");
        assert!(run.fleet.passes_until(MOVE, || joiner.shards.owned().len() == 16));
    });
}

#[test]
#[ignore = "full: simulates 64 shards for minutes"]
fn only_a_long_block_costs_a_replica_its_share() {
    for max_hold in [None, Some(SECOND * 5), Some(SECOND * 60)] {
        on_each_store(max_hold, |mut run| {
            [Fault::ShortBlock, Fault::LongBlock].into_iter().for_each(|fault| run.suffer(fault))
        });
    }
}

#[test]
#[ignore = "full: simulates 64 shards for minutes"]
fn joiner_takes_only_its_share_after_an_outage_of_the_sink() {
    on_each_store(None, |mut run| {
        run.all().for_each(|replica| replica.is_sink_down.store(true, Ordering::Relaxed));
        run.fleet.pass(SECOND * 60);
        run.all().for_each(|replica| replica.is_sink_down.store(false, Ordering::Relaxed));
        run.fleet.pass(SECOND * 35);
        let early = run.fleet.start("early");
        run.fleet.watch(MOVE * 2, || assert!(early.shards.owned().len() < 32, "{:?}", run.shares()));
        println!("the early joiner has {} shards beside {:?}", early.shards.owned().len(), run.shares());
        run.fleet.resign(&early);
        run.fleet.pass(SECOND * 40);
        run.expect_joiner_to_take_its_share();
    });
}

#[test]
fn living_namesake_joins_within_two_ttls_and_leaves_no_shard_ownerless() {
    on_each_store(None, |mut run| {
        run.healthy.push(run.fleet.start("a"));
        let mut short_for = Duration::ZERO;
        let has_joined = run.fleet.passes_until(SECOND * 60, || {
            short_for = if run.shares().iter().sum::<usize>() < 64 { short_for + TICK } else { Duration::ZERO };
            assert!(short_for <= SECOND * 2, "{:?}", run.shares());
            run.is_even()
        });
        assert!(has_joined, "{:?}", run.shares());
    });
}

#[test]
fn namesakes_of_a_crashed_replica_do_not_all_wait_for_it() {
    for (store, seed) in STORES.into_iter().zip(seeds(3)) {
        with_seed(seed, || {
            let settings = Settings { store, count: 16, ttl: SECOND * 30, max_hold: None };
            let run = Run::start(settings, &["same"; 3], 0);
            run.fleet.crash(&run.bad);
            let successors = [0, 1].map(|index| {
                run.fleet.resign(&run.healthy[index]);
                run.fleet.pass(SECOND);
                run.fleet.start("same")
            });
            let is_at_work = || successors.iter().any(|replica| !replica.shards.owned().is_empty());
            assert!(run.fleet.passes_until(SECOND * 5, is_at_work));
        });
    }
}

#[test]
fn replicas_that_start_in_quick_succession_do_not_wait() {
    let names: Vec<_> = (0..12).map(|number| format!("pod-{number}")).collect();
    for (store, seed) in STORES.into_iter().cycle().zip(seeds(6)) {
        let settings = Settings { store, count: 24, ttl: SECOND * 30, max_hold: None };
        with_seed(seed, || drop(Run::start(settings, &Vec::from_iter(names.iter().map(String::as_str)), 250)));
    }
}
