//! [`ClientMetrics`]: what a client reports if the `metrics` cargo feature is enabled.

use crate::{ErrorKind, LostCause};
use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientMetrics {
    /// The value of the `backend` label of all metrics.
    #[cfg_attr(not(feature = "metrics"), allow(dead_code))]
    backend: &'static str,
    /// The value of the `group` label. Locks without a group have no such label.
    #[cfg_attr(not(feature = "metrics"), allow(dead_code))]
    group: Option<&'static str>,
}

/// Adds one to the `dlock_waiting` metric until this value is dropped.
pub(crate) struct WaitingGauge {
    #[cfg(feature = "metrics")]
    gauge: metrics::Gauge,
}

/// How a call of `acquire` or `try_acquire` has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Acquired,
    Busy,
    TimedOut,
    Cancelled,
    Failed,
}

impl Outcome {
    pub(crate) fn of_error(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::TimedOut => Self::TimedOut,
            // An ordinary shutdown must not raise an alert.
            ErrorKind::Closed => Self::Cancelled,
            _ => Self::Failed,
        }
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Acquired => "acquired",
            Self::Busy => "busy",
            Self::TimedOut => "timed_out",
            Self::Cancelled => "cancelled",
            Self::Failed => "failed",
        }
    }
}

#[cfg(feature = "metrics")]
macro_rules! handle {
    ($kind:ident($name:literal, $this:expr $(, $label:literal => $value:expr)?)) => {
        match $this.group {
            None => metrics::$kind!($name, "backend" => $this.backend $(, $label => $value)?),
            Some(group) => metrics::$kind!($name, "backend" => $this.backend, "group" => group $(, $label => $value)?),
        }
    };
}

macro_rules! update {
    ($kind:ident($name:literal, $this:expr $(, $label:literal => $value:expr)?).$update:ident($by:expr)) => {
        #[cfg(feature = "metrics")]
        handle!($kind($name, $this $(, $label => $value)?)).$update($by);
        #[cfg(not(feature = "metrics"))]
        let _ = &$this;
    };
}

#[cfg_attr(not(feature = "metrics"), allow(unused_variables))]
impl ClientMetrics {
    pub(crate) fn new(backend: &'static str) -> Self {
        #[cfg(feature = "metrics")]
        {
            use metrics::{Unit::Seconds, describe_counter, describe_gauge, describe_histogram};
            describe_gauge!("dlock_held", "Locks that this process holds");
            describe_gauge!("dlock_waiting", "Calls that wait for a lock");
            describe_histogram!("dlock_wait_seconds", Seconds, "How long a call waited until it got the lock");
            describe_histogram!(
                "dlock_hold_seconds",
                Seconds,
                "How long a lock was held until it was released or lost"
            );
            describe_counter!("dlock_acquires_total", "Calls that asked for a lock, by outcome");
            describe_counter!("dlock_contended_total", "Attempts that found the lock held by another client");
            describe_counter!("dlock_renew_failed_total", "Failed renewals, each of which is retried");
            describe_counter!("dlock_lost_total", "Lost locks, by cause");
            describe_counter!("dlock_stuck_total", "Holds that lasted ten times longer than usual");
            describe_counter!("dlock_job_outcomes_total", "Calls and runs of jobs, by outcome");
            describe_counter!("dlock_terms_total", "Terms that this process has begun as a leader");
            describe_gauge!("dlock_leading", "Elections that this process leads");
        }
        let metrics = Self { backend, group: None };
        metrics.start_at_zero();
        metrics
    }

    /// Creates the counters, because Prometheus's `increase` misses an event with which its counter first appears.
    pub(super) fn start_at_zero(self) {
        for outcome in [Outcome::Acquired, Outcome::Busy, Outcome::TimedOut, Outcome::Cancelled, Outcome::Failed] {
            update!(counter("dlock_acquires_total", self, "outcome" => outcome.as_str()).increment(0));
        }
        for cause in [LostCause::Expired, LostCause::Revoked, LostCause::SessionEnded, LostCause::MaxHold] {
            update!(counter("dlock_lost_total", self, "cause" => cause.as_str()).increment(0));
        }
        for outcome in ["succeeded", "failed", "cancelled", "never_ended", "out_of_attempts"] {
            update!(counter("dlock_job_outcomes_total", self, "outcome" => outcome).increment(0));
        }
        update!(counter("dlock_contended_total", self).increment(0));
        update!(counter("dlock_renew_failed_total", self).increment(0));
        update!(counter("dlock_stuck_total", self).increment(0));
        update!(counter("dlock_terms_total", self).increment(0));
    }

    pub(crate) fn of_group(self, group: Option<&'static str>) -> Self {
        Self { group, ..self }
    }

    pub(crate) fn stuck(self) {
        update!(counter("dlock_stuck_total", self).increment(1));
    }

    pub(crate) fn waiting(self) -> WaitingGauge {
        #[cfg(feature = "metrics")]
        {
            let gauge = handle!(gauge("dlock_waiting", self));
            gauge.increment(1);
            WaitingGauge { gauge }
        }
        #[cfg(not(feature = "metrics"))]
        WaitingGauge {}
    }

    pub(crate) fn acquire_ended(self, outcome: Outcome) {
        update!(counter("dlock_acquires_total", self, "outcome" => outcome.as_str()).increment(1));
    }

    pub(crate) fn acquired(self, waited: Duration) {
        update!(gauge("dlock_held", self).increment(1));
        update!(histogram("dlock_wait_seconds", self).record(waited));
    }

    pub(crate) fn contended(self) {
        update!(counter("dlock_contended_total", self).increment(1));
    }

    pub(crate) fn renewal_failed(self) {
        update!(counter("dlock_renew_failed_total", self).increment(1));
    }

    /// Updates the metrics after a lock was released or lost.
    pub(crate) fn released(self, held: Duration) {
        update!(gauge("dlock_held", self).decrement(1));
        update!(histogram("dlock_hold_seconds", self).record(held));
    }

    pub(crate) fn job(self, outcome: &'static str) {
        update!(counter("dlock_job_outcomes_total", self, "outcome" => outcome).increment(1));
    }

    pub(crate) fn term_began(self) {
        update!(counter("dlock_terms_total", self).increment(1));
        update!(gauge("dlock_leading", self).increment(1));
    }

    pub(crate) fn term_ended(self) {
        update!(gauge("dlock_leading", self).decrement(1));
    }

    pub(crate) fn lost(self, cause: LostCause) {
        update!(counter("dlock_lost_total", self, "cause" => cause.as_str()).increment(1));
    }
}

#[cfg(feature = "metrics")]
impl Drop for WaitingGauge {
    fn drop(&mut self) {
        self.gauge.decrement(1);
    }
}
