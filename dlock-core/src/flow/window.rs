//! [`Window`]: how many requests of one class may be in flight.
//!
//! This is delay-based congestion control, as in FAST TCP. A store that is busy answers in proportion to its load, so
//! each answer shows which window would have met the target time. Each client then adds one request, which gives the
//! clients of a fleet equal shares.

use std::time::Duration;

/// The window of an idle client.
pub(super) const INITIAL: f64 = 16.0;

/// Over HTTP, each request in flight needs a socket.
const MAX: f64 = 128.0;

#[derive(Debug)]
pub(super) struct Window {
    size: f64,
}

/// The load at the time when a request was sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    window: f64,
    /// The requests in flight, including this one.
    in_flight: f64,
    /// Whether the window has held the request back.
    has_waited: bool,
}

impl Load {
    /// Whether the client's own requests can't have delayed the answer.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight <= 1.0 && !self.has_waited
    }
}

impl Window {
    pub(super) fn new() -> Self {
        Self { size: INITIAL }
    }

    pub(super) fn has_room(&self, in_flight: usize) -> bool {
        in_flight as f64 + 1.0 <= self.size
    }

    pub(super) fn load(&self, in_flight: usize, has_waited: bool) -> Load {
        Load { window: self.size, in_flight: in_flight as f64, has_waited }
    }

    /// A request has ended after `took`, and should have taken `target` at most.
    pub(super) fn adjust(&mut self, load: Load, took: Duration, target: Duration, is_answered: bool) {
        let step = if is_answered && (load.has_waited || self.size < INITIAL) {
            // One more per answer doubles the window in each round trip.
            1.0
        } else if load.is_idle() && self.size > INITIAL {
            // Other clients may have taken the capacity that this client no longer uses.
            -1.0
        } else {
            0.0
        };
        // Only the used part of the window has caused a late answer.
        let used = if took > target && !load.has_waited { load.in_flight } else { load.window };
        let fitting = used * target.div_duration_f64(took.max(Duration::from_nanos(1))) + 1.0;
        self.size = (self.size + step).min(fitting).clamp(1.0, MAX);
    }

    /// The store has throttled a request. The requests of one window halve it only once.
    pub(super) fn halve(&mut self, load: Load) {
        self.size = self.size.min(load.window / 2.0).max(1.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Lets clients with endless work share a store, and returns their windows and the time of the last answer.
    fn settle(mut windows: Vec<Window>, each: Duration) -> (Vec<f64>, Duration) {
        let mut took = Duration::ZERO;
        for _ in 0..200 {
            took = each.mul_f64(windows.iter().map(|window| window.size).sum());
            for window in &mut windows {
                let load = window.load(0, true);
                (0..).take_while(|n| f64::from(*n) < load.window).for_each(|_| window.adjust(load, took, SECOND, true));
            }
        }
        (windows.iter().map(|window| window.size).collect(), took)
    }

    #[test]
    fn fleet_shares_a_store_equally_near_the_target() {
        let (sizes, took) = settle((1..=10).map(|n| Window { size: f64::from(n * n) }).collect(), SECOND / 40);
        assert!(sizes.iter().all(|size| (4.9..5.1).contains(size)), "{sizes:?}");
        assert!(took < SECOND * 13 / 10, "{took:?}");
    }

    #[test]
    fn window_reaches_both_of_its_ends() {
        assert_eq!(settle(vec![Window::new()], Duration::from_micros(1)).0, [MAX]);
        assert!(settle(vec![Window::new()], 3 * SECOND).0[0] < 2.0);
    }
}
