//! [`Settings`]: the settings of a client.

use std::sync::Arc;
use std::time::Duration;

/// `LocksBuilder` documents each setting.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) ttl: Duration,
    pub(crate) op_timeout: Duration,
    pub(crate) in_flight: Option<usize>,
    pub(crate) label: Arc<str>,
    pub(crate) prefix: String,
    pub(crate) outage: Option<Duration>,
    pub(crate) wait_through_outages: bool,
    pub(crate) local_window: Duration,
    /// Whether the client is lazy and its credentials can change, so that a spawned candidate retries `Unauthorized`.
    pub(crate) awaits_credentials: bool,
    /// Whether the client reads whether its locks have left the store (rule M7).
    pub(crate) checks_for_move: bool,
    /// Whether the first requests go out beside that read.
    pub(crate) has_early_requests: bool,
}
