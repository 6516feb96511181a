//! [`Window`]: how many requests of one queue may be in flight.
//!
//! This is delay-based congestion control, as in FAST TCP. A busy store answers in proportion to its load, so each
//! answer shows which window would have met the target time. Each client adds one request to that, so that in a
//! fleet the largest windows shrink first.

use std::time::Duration;

/// The window of an idle client.
pub(super) const INITIAL: usize = 16;

/// Calls come in waves, so up to this size, only a lone request shows that slots are unused.
const MOST_KEPT: f64 = 128.0;

#[derive(Default)]
pub(super) struct Window {
    size: f64,
    largest: f64,
    /// Whether the user has chosen the size. No rule of the limiter then reacts to the store's answers.
    pub(super) is_fixed: bool,
}

/// The window when a request was sent, and the part of it that was in use.
#[derive(Clone, Copy)]
pub(super) struct Load {
    window: f64,
    used: f64,
    is_lone: bool,
}

impl Load {
    /// Whether the request went alone, or through a window that has become small.
    pub(super) fn is_light(self) -> bool {
        self.used <= 1.0 || self.window < (INITIAL / 2) as f64
    }
}

impl Window {
    pub(super) fn new(largest: usize, is_fixed: bool) -> Self {
        Self { size: if is_fixed { largest } else { INITIAL } as f64, largest: largest as f64, is_fixed }
    }

    pub(super) fn has_room(&self, in_flight: usize) -> bool {
        in_flight as f64 + 1.0 <= self.size
    }

    pub(super) fn load(&self, in_flight: usize, has_waited: bool) -> Load {
        Load { window: self.size, used: self.size.min(in_flight as f64), is_lone: in_flight == 1 && !has_waited }
    }

    /// A request has taken longer than `target`. Only the used part of the window has caused that.
    pub(super) fn cut(&mut self, load: Load, time: Duration, target: Duration) {
        self.size = self.size.min(load.used * target.div_duration_f64(time) + 1.0);
    }

    /// An answer has come in time. One more slot per answer doubles the window in each round trip. Unused slots go
    /// again, because other clients may have taken their capacity.
    pub(super) fn follow(&mut self, demand: usize, load: Load, time: Duration, target: Duration) {
        let fitting = (load.window * target.div_duration_f64(time) + 1.0).min(self.largest);
        let kept = if load.is_lone || self.size > MOST_KEPT { self.size - 1.0 } else { self.size };
        self.size = (demand.max(INITIAL) as f64).clamp(kept, fitting.clamp(self.size, self.size + 1.0));
    }

    /// No request waits, so the slots of a large burst go again.
    pub(super) fn trim(&mut self) {
        self.size = self.size.min(MOST_KEPT).max(self.size - 1.0);
    }

    pub(super) fn take_one(&mut self) {
        self.size = (self.size - 1.0).max(1.0);
    }
}
