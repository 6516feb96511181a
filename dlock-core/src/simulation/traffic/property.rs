//! On a store that is not overloaded, the limiter fails at most 3.1% more of all calls than a large fixed window, and
//! loses no further lock. For the clients whose calls take one request, the bound is 1.4%. Other seeds can exceed these
//! bounds: see "The price" in FLOW.md.
//!
//! `DLOCK_SIMULATION_WORKLOADS` sets how many workloads to draw. With `--nocapture`, the test shows
//! each workload that the limiter has harmed. The bounds hold for the sum of the workloads. If the sum exceeds one, the
//! test prints the seed of the workload that exceeds it most, and `DLOCK_SIMULATION_SEED` runs that workload alone.

use super::callers::{Callers, Ended, Keys, Pace, Patience};
use super::remote::{Paused, Route};
use super::{SECOND, millis, simulate};
use crate::LocksBuilder;
use crate::simulation::chance::{below, one_in, pick, up_to, with_seed};
use crate::simulation::seeds::{seeds, variable};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::fmt;
use std::iter::repeat;
use std::ops::Range;
use std::time::{Duration, Instant};

/// For this long, the callers begin calls.
const LENGTH: Duration = Duration::from_secs(12);

/// The limiter has this many answer times to adapt.
const ADAPTING: u32 = 8;

const DEFAULT_WORKLOADS: u64 = 10;

#[derive(Clone, Debug)]
struct Workload {
    route: Route,
    /// The longest round trip, apart from the rare slow answers.
    answer_time: Duration,
    clients: Vec<Service>,
    paused: Paused,
    pause: Range<Duration>,
}

#[derive(Clone, Debug)]
struct Service {
    op_timeout: Duration,
    healthy: Vec<Callers>,
    /// Their own results don't count.
    neighbours: Vec<Callers>,
}

/// One of these milliseconds, but none below `least`.
fn at_least(least: Duration, choices: &[u64]) -> Duration {
    let choices: Vec<_> = choices.iter().copied().map(millis).filter(|choice| *choice >= least).collect();
    pick(&choices)
}

impl Workload {
    fn draw() -> Self {
        let distance = || millis(pick(&[1, 3, 10, 25, 50, 100, 150, 250, 400]));
        let outage = if one_in(4) { up_to(2_000) } else { Duration::ZERO };
        let outage_at = up_to(10_000);
        let mut route = Route {
            jitter_percent: pick(&[0, 10, 50]),
            change: one_in(4).then(|| (up_to(10_000), distance())),
            outage: outage_at..outage_at + outage,
            refuses: one_in(2),
            ..Route::of(distance())
        };
        let longest = route.round_trip.max(route.change.unwrap_or_default().1);
        let answer_time = longest * (100 + route.jitter_percent) / 100;
        route.slow_answer = answer_time * pick(&[0, 1, 5]);
        let count = pick(&[1, 1, 1, 1, 2, 2, 3, 4, 5]);
        let clients: Vec<_> = (0..count).map(|client| Service::draw(client, answer_time)).collect();
        // The store is idle for four fifths of the time, also in the second of a burst.
        let groups = clients.iter().flat_map(|client| client.healthy.iter().chain(&client.neighbours));
        let requests = groups.map(|callers| requests_per_hold(callers) * highest_rate(callers)).sum::<u32>();
        route.service_time = (SECOND / 5 / requests.max(1)).min(route.round_trip / 4) * pick(&[0, 1]);
        let pause = if one_in(3) { up_to(2_000) } else { Duration::ZERO };
        let pause_at = up_to(6_000);
        let paused = pick(&[Paused::Store, Paused::Clients]);
        Self { route, answer_time, clients, paused, pause: pause_at..pause_at + pause }
    }

    /// Returns the calls of each healthy group.
    fn run(&self, seed: u64, in_flight: Option<usize>) -> Vec<Vec<Ended>> {
        let Self { route, clients, paused, pause, .. } = self.clone();
        simulate(seed, |site| async move {
            site.pause(paused, pause);
            let mut healthy = Vec::new();
            for client in clients {
                let mut builder = site.builder(&route).op_timeout(client.op_timeout);
                builder.settings.in_flight = in_flight;
                let locks = builder.build().unwrap();
                let start = |callers: Callers| {
                    let site = site.clone();
                    let locks = locks.clone();
                    tokio::spawn(async move { callers.run(&site, &locks, LENGTH).await })
                };
                client.neighbours.into_iter().for_each(|callers| drop(start(callers)));
                healthy.extend(client.healthy.into_iter().map(start));
            }
            join_all(healthy).await.into_iter().map(Result::unwrap).collect()
        })
    }

    /// Returns how many calls of a group count, how many of these have failed, and how many locks were lost.
    fn count(&self, callers: &Callers, calls: &[Ended]) -> [usize; 3] {
        let Route { change, outage, .. } = &self.route;
        let adapting = self.answer_time * ADAPTING;
        let groups = self.clients.iter().flat_map(|client| &client.healthy);
        let mut events = vec![Duration::ZERO];
        events.extend(change.map(|(at, _)| at));
        events.extend(groups.filter_map(|group| if let Pace::Burst { at, .. } = group.pace { Some(at) } else { None }));
        let interruptions = || [outage, &self.pause].into_iter().filter(|time| !time.is_empty());
        let counts = |call: &&Ended| {
            let is_interrupted =
                interruptions().any(|time| call.wait.end > time.start && call.wait.start < time.end + adapting);
            let follows_event = events.iter().any(|at| (*at..*at + adapting).contains(&call.wait.end));
            !follows_event && !is_interrupted
        };
        // `outages.md` promises a lock only while each reply takes less than a third of its TTL.
        let is_too_short = callers.ttl < (self.answer_time + self.route.slow_answer) * 3;
        let is_excused = |lost_at: &Duration| {
            let recent = interruptions().filter(|time| (time.start..time.end + callers.ttl).contains(lost_at));
            recent.map(|time| time.end - time.start).sum::<Duration>() >= callers.ttl / 2
        };
        [
            calls.iter().filter(counts).count(),
            calls.iter().filter(counts).filter(|call| call.has_failed).count(),
            calls.iter().filter_map(|call| call.lost_at).filter(|at| !is_too_short && !is_excused(at)).count(),
        ]
    }
}

fn requests_per_hold(callers: &Callers) -> u32 {
    if callers.keys == Keys::Used { 4 } else { 2 }
}

fn highest_rate(callers: &Callers) -> u32 {
    let count = match callers.pace {
        Pace::PerSecond(rate) => return rate,
        Pace::Burst { calls, .. } => calls as u128,
        Pace::Loop { tasks } => tasks as u128 * 1_000 / callers.hold.as_millis(),
        Pace::Sweep { buffer } => buffer as u128 + 1_000 / callers.hold.as_millis(),
    };
    u32::try_from(count).unwrap()
}

impl Service {
    /// `outages.md` wants three replies within `op_timeout`, and each within a third of the TTL.
    fn draw(client: usize, answer_time: Duration) -> Self {
        let op_timeout = at_least(answer_time * 3, &[100, 500, 1_000, 2_000, 5_000, 5_000, 5_000, 30_000]);
        let ttl = || at_least(answer_time * 4, &[1_000, 3_000, 10_000, 30_000, 30_000, 30_000, 300_000]);
        let name = |kind: &str, group: u64| format!("{kind}/{client}-{group}");
        let healthy = |group| Callers { ttl: ttl(), ..healthy_callers(&name("healthy", group), answer_time) };
        let neighbours = |group| Callers { ttl: ttl(), ..neighbours(|kind| name(kind, group), answer_time) };
        Self {
            op_timeout,
            healthy: (0..=below(3)).map(healthy).collect(),
            neighbours: (0..below(3)).map(neighbours).collect(),
        }
    }
}

fn patience(limit: Duration) -> Patience {
    let waits = Patience::Waits(limit);
    let others = [Patience::Waits(Duration::ZERO), Patience::DropsItsTry(limit), Patience::DropsItsWait(limit)];
    pick(&[[waits, waits, Patience::Tries], others].concat())
}

fn healthy_callers(name: &str, answer_time: Duration) -> Callers {
    let keys = pick(&[Keys::New, Keys::New, Keys::Used]);
    let limit = at_least(answer_time * 3, &[100, 300, 1_000, 1_000, 3_000, 10_000]);
    let rate = Pace::PerSecond(pick(&[2, 5, 10, 20, 20, 50, 100, 300]));
    let steady = Callers { keys, hold: millis(pick(&[0, 5, 50, 500])), ..Callers::new(name, rate, patience(limit)) };
    let on_one_key = Callers { pace: Pace::PerSecond(pick(&[2, 10, 30])), hold: millis(50), ..steady.clone() };
    match below(9) {
        0 => Callers { pace: Pace::Burst { at: up_to(10_000), calls: pick(&[20, 100, 300]) }, ..steady },
        1 => Callers { pace: Pace::Loop { tasks: pick(&[1, 4, 20]) }, hold: millis(pick(&[50, 200])), ..steady },
        2 => Callers { pace: Pace::Loop { tasks: pick(&[1, 10]) }, hold: millis(pick(&[4_000, 11_000])), ..steady },
        3 => Callers { keys: Keys::Permits(100), ..on_one_key },
        4 => Callers { keys: Keys::Shared, ..on_one_key },
        _ => steady,
    }
}

fn neighbours(name: impl Fn(&str) -> String, answer_time: Duration) -> Callers {
    let rate = Pace::PerSecond(pick(&[2, 10, 20, 50]));
    let on_few_keys = |kind| Callers {
        keys: Keys::Few(pick(&[1, 1, 3])),
        ..Callers::new(&name(kind), rate, patience(millis(pick(&[300, 1_000, 10_000]))))
    };
    match below(5) {
        0 => {
            let limit = answer_time * pick(&[1, 5, 9]) / 10;
            Callers::new(&name("hasty"), rate, pick(&[Patience::DropsItsTry(limit), Patience::DropsItsWait(limit)]))
        }
        1 => Callers {
            hold: millis(pick(&[20, 150, 2_000])),
            ..Callers::new(&name("sweeper"), Pace::Sweep { buffer: pick(&[8, 64]) }, Patience::Tries)
        },
        2 => Callers { name: "contended".into(), ..on_few_keys("") },
        3 => on_few_keys("silent"),
        _ => on_few_keys("throttled"),
    }
}

/// The sums over some clients. Each pair has the limiter's figure, and then that of the fixed window.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    calls: usize,
    failed: [usize; 2],
    lost: [usize; 2],
}

impl Tally {
    fn add(&mut self, other: Self) {
        self.calls += other.calls;
        self.failed = [self.failed[0] + other.failed[0], self.failed[1] + other.failed[1]];
        self.lost = [self.lost[0] + other.lost[0], self.lost[1] + other.lost[1]];
    }

    /// The failed calls and the lost locks beyond their bounds.
    fn excess(&self, per_mille: usize) -> usize {
        let allowed = self.failed[1] + self.calls * per_mille / 1_000;
        self.failed[0].saturating_sub(allowed) + self.lost[0].saturating_sub(self.lost[1])
    }
}

/// The tally of each seed.
#[derive(Default)]
struct Tallies(BTreeMap<u64, Tally>);

impl Tallies {
    fn add(&mut self, seed: u64, tally: Tally) {
        self.0.entry(seed).or_default().add(tally);
    }

    fn sum(&self) -> Tally {
        let mut sum = Tally::default();
        self.0.values().for_each(|tally| sum.add(*tally));
        sum
    }

    fn assert_harm_within(&self, per_mille: usize) {
        let Some((seed, worst)) = self.0.iter().max_by_key(|(_, tally)| tally.excess(per_mille)) else { return };
        let sum = self.sum();
        assert!(sum.excess(per_mille) == 0, "{sum:?}; DLOCK_SIMULATION_SEED={seed} repeats the worst part, {worst:?}");
    }
}

impl fmt::Debug for Tallies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.sum().fmt(f)
    }
}

#[derive(Debug, Default)]
struct Search {
    workloads: u64,
    all: Tallies,
    /// The clients that take no key which another client used last.
    without_used_keys: Tallies,
}

impl Search {
    fn add(&mut self, seed: u64) {
        let workload = with_seed(seed, Workload::draw);
        let limited = workload.run(seed, None);
        let control = workload.run(seed, Some(LocksBuilder::MAX_IN_FLIGHT));
        let groups = workload.clients.iter().flat_map(|client| repeat(client).zip(&client.healthy));
        let mut is_harmed = false;
        for ((client, callers), (limited, control)) in groups.zip(limited.iter().zip(&control)) {
            let [_, failed, lost] = workload.count(callers, limited);
            let [calls, failed_anyway, lost_anyway] = workload.count(callers, control);
            if (failed_anyway + lost_anyway) * 10 >= calls.max(1) {
                continue;
            }
            let tally = Tally { calls, failed: [failed, failed_anyway], lost: [lost, lost_anyway] };
            self.all.add(seed, tally);
            if client.healthy.iter().all(|callers| callers.keys != Keys::Used) {
                self.without_used_keys.add(seed, tally);
            }
            if failed > failed_anyway + calls / 20 || lost > lost_anyway {
                is_harmed = true;
                let name = &callers.name;
                println!(
                    "seed {seed}, {name}: {calls} calls, {failed}/{failed_anyway} failed, {lost}/{lost_anyway} lost"
                );
            }
        }
        self.workloads += 1;
        if is_harmed {
            println!("{workload:?}\nso far: {self:?}");
        }
    }
}

#[test]
fn limiter_fails_at_most_31_more_of_1000_calls_than_a_fixed_window() {
    let workloads = variable("WORKLOADS").unwrap_or(DEFAULT_WORKLOADS);
    let began = Instant::now();
    let mut search = Search::default();
    for seed in seeds(workloads) {
        search.add(seed);
    }
    println!("{search:?} in {:.0?}", began.elapsed());
    assert!(search.all.sum().calls > 0 || variable("SEED").is_some());
    search.all.assert_harm_within(31);
    search.without_used_keys.assert_harm_within(14);
}
