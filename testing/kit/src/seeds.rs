//! The seeds of all tests that make random choices. A failed test prints its seed, and `DLOCK_SIMULATION_SEED` sets it.

use std::cell::Cell;
use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher, RandomState};
use std::sync::LazyLock;

/// Returns the number in the environment variable `DLOCK_SIMULATION_{name}`.
pub fn variable(name: &str) -> Option<u64> {
    let value = std::env::var(format!("DLOCK_SIMULATION_{name}")).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("DLOCK_SIMULATION_{name} is not a number")))
}

/// The test harness shows a test's output only if the test fails.
fn print(seed: u64) {
    println!("DLOCK_SIMULATION_SEED={seed} repeats this test's random choices");
}

/// Prints the seed if the thread panics while this value lives.
#[derive(Debug)]
pub struct CurrentSeed(pub u64);

impl Drop for CurrentSeed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            print(self.0);
        }
    }
}

/// Returns the seeds of a search: `count` of them from `DLOCK_SIMULATION_FIRST` on, or only `DLOCK_SIMULATION_SEED`.
/// If the body of the loop panics, the iterator prints that seed.
pub fn seeds(count: u64) -> impl Iterator<Item = u64> {
    let (first, count) = match variable("SEED") {
        Some(seed) => (seed, 1),
        None => (variable("FIRST").unwrap_or(0), count),
    };
    (0..count).scan(None, move |current, index| Some(current.insert(CurrentSeed(first.wrapping_add(index))).0))
}

/// Prints and returns `DLOCK_SIMULATION_SEED`, or else `default`.
pub fn seed_or(default: u64) -> u64 {
    let seed = variable("SEED").unwrap_or(default);
    print(seed);
    seed
}

/// Like [`seed_or`], with a random default. All calls of a process return the same seed.
pub fn random_seed() -> u64 {
    static DEFAULT: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(()) >> 32);
    seed_or(*DEFAULT)
}

/// Returns the thread's next random number below `end`. The numbers follow from [`random_seed`].
pub fn random_below(end: u64) -> u64 {
    thread_local! {
        static SEED: u64 = random_seed();
        static DRAWS: Cell<u64> = const { Cell::new(0) };
    }
    let draw = DRAWS.replace(DRAWS.get() + 1);
    let mut hasher = DefaultHasher::new();
    SEED.with(|seed| (seed, draw).hash(&mut hasher));
    hasher.finish() % end
}
