//! [`Linger`]: how long the lock stays held for the processes that outlive the command.

use super::milliseconds;
use clap::Args;
use std::time::Duration;

/// Background work gets this long. Without a limit, a forgotten `ssh -N &` would block every later run in silence.
const FOR_WORK: Duration = Duration::from_secs(3_600);
/// A standby must not wait long for the orphan of a crashed leader.
const SHORT: Duration = Duration::from_secs(10);

/// Both times count from the command's exit.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Linger {
    /// For the work of a command that has succeeded.
    #[arg(long, value_parser = milliseconds)]
    pub(super) for_work: Duration,
    /// After a failure or a terminating signal, and for processes that do no work.
    #[arg(long, value_parser = milliseconds)]
    pub(super) short: Duration,
}

impl Linger {
    pub(crate) fn usual() -> Self {
        let for_work = time_for_work();
        Self { for_work, short: SHORT.min(for_work / 2) }
    }

    /// The same time, however the command ends.
    pub(crate) fn exactly(time: Duration) -> Self {
        Self { for_work: time, short: time }
    }

    /// Whether the end of `for_work` fails the run. It does not if the user has chosen the time.
    pub(crate) fn expects_work(self) -> bool {
        self.for_work > self.short
    }

    pub(crate) fn after(self, has_succeeded: bool) -> Duration {
        if has_succeeded { self.for_work } else { self.short }
    }
}

fn time_for_work() -> Duration {
    // libfaketime can't speed up the clock of leases, so the tests need a shorter hour.
    #[cfg(feature = "__all-tests")]
    if let Some(seconds) = std::env::var("DLOCK_TEST_HOUR").ok().and_then(|seconds| seconds.parse().ok()) {
        return Duration::from_secs(seconds);
    }
    FOR_WORK
}
