//! What the limiter must leave alone: ordinary workloads on a store that is not overloaded (rule K5).
//!
//! | module | job |
//! |---|---|
//! | `remote` | a record store behind a network |
//! | `callers` | groups of callers, and what becomes of their calls |
//! | `property` | draws workloads, and runs each with the limiter and with a large fixed window |
//! | `programs` | single programs, each of which a rule of the limiter could harm |
//! | `distance` | calls of several round trips on a distant store |
//! | `busy_keys` | one record that many clients change, and the errors of those that lose |
//! | `inboxes`, `posts` | a store with inboxes, and the same loads on it |
//! | `shutdown` | a shutdown on a store that is slow or distant |
//! | `fixed_window` | the parameter `in_flight` |

mod busy_keys;
mod callers;
mod distance;
mod fixed_window;
mod inboxes;
mod posts;
mod programs;
mod property;
mod remote;
mod shutdown;

use super::chance::with_seed;
use super::events;
use super::hosts::Hosts;
use crate::Moment;
use remote::Site;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Runs a program in simulated time, beside an empty store.
fn simulate<F: Future<Output: Send> + Send + 'static>(seed: u64, program: impl FnOnce(Site) -> F) -> F::Output {
    with_seed(seed, || {
        let hosts = Hosts::default();
        let host = hosts.add();
        let run = host.runtime.spawn(program(Site::new(&host.clock)));
        hosts.run_until_idle();
        while !run.is_finished() {
            assert!(host.clock.next_timer() < Moment::MAX, "the program hangs");
            hosts.advance();
            hosts.run_until_idle();
        }
        let output = host.runtime.block_on(run).unwrap();
        hosts.shut_down();
        events::take();
        output
    })
}
