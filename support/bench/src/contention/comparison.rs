//! [`Comparison`]: dlock and a store's usual lock under the same contention.

use super::{Contention, Outcome};
use crate::stats::{rate_text, time_text};
use crate::table::ratio_text;
use serde::{Deserialize, Serialize};
use std::fmt::Write;

/// dlock and a store's usual lock under the same contention.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Comparison {
    /// The name of the store.
    pub store: String,
    /// The name of the store's usual lock.
    pub usual_lock: String,
    /// The clients and their holds.
    pub contention: Contention,
    /// The results of dlock.
    pub dlock: Outcome,
    /// The results of the usual lock.
    pub usual: Outcome,
}

impl Comparison {
    pub(super) fn rate_ratio(&self) -> f64 {
        self.dlock.rate / self.usual.rate
    }

    #[allow(clippy::cast_precision_loss, reason = "far below 2^52")]
    pub(super) fn wait_ratio(&self) -> f64 {
        self.dlock.longest_wait as f64 / self.usual.longest_wait as f64
    }

    pub(super) fn title(&self) -> String {
        format!("{} / {}", self.store, self.usual_lock)
    }
}

/// Formats comparisons as a Markdown table. A cell with two figures has that of dlock first.
pub fn markdown(comparisons: &[Comparison]) -> String {
    let mut text = String::from(
        "| store / usual lock | hold | clients | per second | ratio | longest wait | ratio | overtaken | connections \
         |\n|---|---:|---:|---:|---:|---:|---:|---:|---:|\n",
    );
    let mut previous_store = None;
    for comparison in comparisons {
        let Comparison { store, contention, dlock, usual, .. } = comparison;
        let both = |figure: fn(&Outcome) -> String| {
            let warning = |outcome: &Outcome| if outcome.overlaps > 0 { " (NO EXCLUSION)" } else { "" };
            format!("{}{} / {}{}", figure(dlock), warning(dlock), figure(usual), warning(usual))
        };
        let cells = [
            if previous_store.replace(store) == Some(store) { String::new() } else { comparison.title() },
            format!("{} ms", contention.hold.as_millis()),
            contention.clients.to_string(),
            both(|outcome| rate_text(outcome.rate)),
            format!("**{}**", ratio_text(comparison.rate_ratio())),
            both(|outcome| time_text(outcome.longest_wait)),
            format!("**{}**", ratio_text(comparison.wait_ratio())),
            both(|outcome| outcome.overtaken.to_string()),
            both(|outcome| outcome.connections.to_string()),
        ];
        let _ = writeln!(text, "| {} |", cells.join(" | "));
    }
    text
}
