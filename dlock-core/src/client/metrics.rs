//! [`ClientMetrics`]: what a client reports if the `metrics` cargo feature is enabled.

use crate::LostCause;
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
pub(crate) struct WaitingGauge(ClientMetrics);

macro_rules! update {
    ($kind:ident($name:literal, $this:expr $(, $label:literal => $value:expr)?).$update:ident($by:expr)) => {
        #[cfg(feature = "metrics")]
        match $this.group {
            None => metrics::$kind!($name, "backend" => $this.backend $(, $label => $value)?).$update($by),
            Some(group) => {
                metrics::$kind!($name, "backend" => $this.backend, "group" => group $(, $label => $value)?).$update($by)
            }
        }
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
            describe_counter!("dlock_contended_total", "Attempts that found the lock held by another client");
            describe_counter!("dlock_renew_failed_total", "Failed renewals, each of which is retried");
            describe_counter!("dlock_lost_total", "Lost locks, by cause");
            describe_counter!("dlock_stuck_total", "Holds that lasted ten times longer than usual");
            describe_counter!("dlock_job_outcomes_total", "Calls and runs of jobs, by outcome");
            describe_counter!("dlock_terms_total", "Terms that this process has begun as a leader");
            describe_gauge!("dlock_leading", "Elections that this process leads");
        }
        Self { backend, group: None }
    }

    pub(crate) fn of_group(self, group: Option<&'static str>) -> Self {
        Self { group, ..self }
    }

    pub(crate) fn stuck(self) {
        update!(counter("dlock_stuck_total", self).increment(1));
    }

    pub(crate) fn waiting(self) -> WaitingGauge {
        update!(gauge("dlock_waiting", self).increment(1));
        WaitingGauge(self)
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

impl Drop for WaitingGauge {
    fn drop(&mut self) {
        update!(gauge("dlock_waiting", self.0).decrement(1));
    }
}
