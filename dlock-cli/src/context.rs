//! [`Context`]: what a command knows about its store besides the options.

use dlocks::{Locks, Moment, Registry};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::task::JoinHandle;

#[derive(Clone, Debug, Default)]
pub(crate) struct Context {
    pub(crate) registry: Registry,
    /// Until when the command waits for a lock, a file, or a store that is down. `None` if the user has set no limit,
    /// or wants a single attempt.
    pub(crate) wait_until: Option<Moment>,
    /// Whether the user wants a single attempt.
    pub(crate) tries_once: bool,
    /// The `--ttl` of that attempt. After a failover, connecting waits until the store may grant such a lock.
    pub(crate) ttl_of_attempt: Option<Duration>,
    /// The label that `dlock run` has given to its locks.
    pub(crate) label: Arc<OnceLock<String>>,
    /// The clients that must be closed, however the command ends.
    pub(crate) clients: Arc<Mutex<Vec<Locks>>>,
    /// The task that warns if the URL is out of date after a move.
    pub(crate) move_check: Arc<Mutex<Option<JoinHandle<()>>>>,
}
