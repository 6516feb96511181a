//! [`Starvation`]: measures whether threads have waited for a CPU.

use std::fmt;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// A machine is starved if threads wait for a CPU during this share of the time.
const STARVED: f64 = 0.1;
/// The interval at which the meter checks that its own thread still gets a CPU.
const TICK: Duration = Duration::from_millis(200);

/// The share of some time in which a thread waited for a CPU.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Starvation(pub(crate) f64);

impl Starvation {
    /// Runs `work`, and measures the starvation meanwhile.
    ///
    /// Linux counts the waits of all processes, and so also those of a server on this machine. A thread that wakes up
    /// late shows the rest: a paused process or virtual machine, and a system without that count.
    pub(crate) fn during(work: &mut dyn FnMut()) -> Self {
        let began = Instant::now();
        let pressure_before = pressure();
        let overslept = std::thread::scope(|scope| {
            let (running, ended) = mpsc::channel();
            let sleeper = scope.spawn(move || overslept_until(&ended));
            work();
            drop(running);
            sleeper.join().unwrap_or_default()
        });
        let waited = pressure().saturating_sub(pressure_before).max(overslept);
        Self(waited.div_duration_f64(began.elapsed()).min(1.0))
    }

    pub(crate) fn is_high(self) -> bool {
        self.0 >= STARVED
    }
}

impl fmt::Display for Starvation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "threads were stopped or waited for a CPU during {:.0}%", 100.0 * self.0)
    }
}

fn overslept_until(ended: &mpsc::Receiver<()>) -> Duration {
    let mut sum = Duration::ZERO;
    loop {
        let began = Instant::now();
        let woken = ended.recv_timeout(TICK);
        sum += began.elapsed().saturating_sub(TICK);
        if woken != Err(RecvTimeoutError::Timeout) {
            return sum;
        }
    }
}

/// For how long some thread of this machine has waited for a CPU since the boot. Zero if the system does not say.
fn pressure() -> Duration {
    let text = std::fs::read_to_string("/proc/pressure/cpu").unwrap_or_default();
    parse_pressure(&text).unwrap_or_default()
}

fn parse_pressure(text: &str) -> Option<Duration> {
    let line = text.lines().find(|line| line.starts_with("some "))?;
    let (_, micros) = line.split_once("total=")?;
    Some(Duration::from_micros(micros.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pressure_is_the_total_of_the_line_for_some_threads() {
        let text =
            "some avg10=0.02 avg60=0.02 avg300=0.00 total=2471000\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=7\n";
        assert_eq!(parse_pressure(text), Some(Duration::from_millis(2471)));
        assert_eq!(parse_pressure(""), None);
    }
}
