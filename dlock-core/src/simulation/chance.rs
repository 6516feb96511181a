//! The random numbers of a run. The library draws its ids and pauses from them too.

use crate::time::backoff::draw_pauses_from;
use rand::distr::{Distribution, StandardUniform};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::cell::RefCell;
use std::time::Duration;

thread_local! {
    static GENERATOR: RefCell<Option<SmallRng>> = const { RefCell::new(None) };
}

pub(super) fn set_seed(seed: u64) {
    GENERATOR.set(Some(SmallRng::seed_from_u64(seed)));
    draw_pauses_from(|| seeded().unwrap_or_else(rand::random));
}

pub(super) fn with_seed<T>(seed: u64, run: impl FnOnce() -> T) -> T {
    set_seed(seed);
    let output = run();
    GENERATOR.set(None);
    output
}

/// Whether this thread runs a simulation.
pub(crate) fn is_running() -> bool {
    GENERATOR.with_borrow(Option::is_some)
}

/// `None` unless this thread runs a simulation.
pub(crate) fn seeded<T>() -> Option<T>
where
    StandardUniform: Distribution<T>,
{
    GENERATOR.with_borrow_mut(|generator| generator.as_mut().map(Rng::random))
}

pub(super) fn below(end: u64) -> u64 {
    seeded::<u64>().expect("this thread runs a simulation") % end
}

pub(super) fn one_in(count: u64) -> bool {
    below(count) == 0
}

pub(super) fn pick<T: Clone>(choices: &[T]) -> T {
    choices[usize::try_from(below(choices.len() as u64)).unwrap()].clone()
}

/// A time of less than `millis` milliseconds.
pub(super) fn up_to(millis: u64) -> Duration {
    Duration::from_micros(below(millis * 1000))
}
