//! Waits for SQLite's write lock. SQLite's own handler sleeps for at least a millisecond, which is many times as long
//! as a write takes.

use dlock_core::{Clock, Moment};
use std::cell::Cell;
use std::time::Duration;

thread_local! {
    /// SQLite's handler takes no argument for this.
    static GIVE_UP_AT: Cell<Moment> = const { Cell::new(Moment::MIN) };
}

const FIRST_PAUSE: Duration = Duration::from_micros(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(20);

/// Sets how long the next statements of this thread wait for other processes.
pub(crate) fn wait_until(moment: Moment) {
    GIVE_UP_AT.set(moment);
}

/// SQLite calls this with the number of earlier calls. Returns whether it should try again.
pub(crate) fn handler(tries: i32) -> bool {
    let left = GIVE_UP_AT.get().since(Clock::system().now());
    let pause = FIRST_PAUSE * (1 << (tries / 2).clamp(0, 10));
    std::thread::sleep(pause.min(LONGEST_PAUSE).min(left));
    !left.is_zero()
}
