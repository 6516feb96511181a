//! [`Diagnosis`]: what a backend reports about its store's version and settings.

use serde::Serialize;
use std::time::{Duration, SystemTime};

/// A larger difference between the clocks is worth a warning. It is well above a round trip plus the second by which
/// some stores round their time.
const SKEW: Duration = Duration::from_secs(5);

/// The store's version, and the settings that decide whether the store is fit for locks. `dlock doctor` prints it.
///
/// ```
/// # use dlock_core as dlocks;
/// let mut diagnosis = dlocks::Diagnosis::new("Redis 7.2.4");
/// diagnosis.warn("eviction", "the server may evict held locks; set maxmemory-policy to noeviction");
/// assert_eq!(diagnosis.findings[0].severity, dlocks::Severity::Warning);
/// ```
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Diagnosis {
    /// The product and its version, such as `Redis 7.2.4`.
    pub version: Option<String>,
    /// One finding per setting.
    pub findings: Vec<Finding>,
}

/// The result of one check in a [`Diagnosis`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Finding {
    /// One word that names the check, such as `eviction`. Scripts may rely on it.
    pub topic: &'static str,
    /// How bad the result is.
    pub severity: Severity,
    /// One line that says what was found. If something is wrong, it ends with what to do.
    pub message: String,
}

/// How bad a [`Finding`] is, from harmless to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Severity {
    /// The setting is sound.
    Ok,
    /// The setting can't be read, for example because the user lacks the right.
    Unknown,
    /// Locks work, but the setting can weaken them.
    Warning,
    /// Locks don't work.
    Failure,
}

impl Diagnosis {
    /// Creates a diagnosis without findings. `version` names the product and its version.
    pub fn new(version: impl Into<String>) -> Self {
        Self { version: Some(version.into()), findings: Vec::new() }
    }

    /// Adds a finding with [`Severity::Ok`].
    pub fn ok(&mut self, topic: &'static str, message: impl Into<String>) {
        self.add(topic, Severity::Ok, message.into());
    }

    /// Adds a finding with [`Severity::Unknown`].
    pub fn unknown(&mut self, topic: &'static str, message: impl Into<String>) {
        self.add(topic, Severity::Unknown, message.into());
    }

    /// Adds a finding with [`Severity::Warning`].
    pub fn warn(&mut self, topic: &'static str, message: impl Into<String>) {
        self.add(topic, Severity::Warning, message.into());
    }

    /// Adds a finding with [`Severity::Failure`].
    pub fn fail(&mut self, topic: &'static str, message: impl Into<String>) {
        self.add(topic, Severity::Failure, message.into());
    }

    /// Adds the finding `clock`, which compares this machine's clock with a time that the store has just reported.
    pub fn compare_clock(&mut self, store: SystemTime) {
        let (skew, direction) = match store.duration_since(SystemTime::now()) {
            Ok(skew) => (skew, "ahead of"),
            Err(error) => (error.duration(), "behind"),
        };
        if skew <= SKEW {
            self.ok("clock", "the store's clock agrees with this machine's");
        } else {
            let skew = humantime::format_duration(Duration::from_secs(skew.as_secs()));
            self.warn("clock", format!("the store's clock is {skew} {direction} this machine's; run NTP on both"));
        }
    }

    fn add(&mut self, topic: &'static str, severity: Severity, message: String) {
        self.findings.push(Finding { topic, severity, message });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_that_differ_get_a_warning() {
        let hour = Duration::from_secs(3600);
        let mut diagnosis = Diagnosis::default();
        for time in [SystemTime::now(), SystemTime::now() + hour, SystemTime::now() - hour] {
            diagnosis.compare_clock(time);
        }
        let severities: Vec<_> = diagnosis.findings.iter().map(|finding| finding.severity).collect();
        assert_eq!(severities, [Severity::Ok, Severity::Warning, Severity::Warning]);
        assert!(diagnosis.findings[1].message.contains("ahead") && diagnosis.findings[2].message.contains("behind"));
    }
}
