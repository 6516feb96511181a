//! [`StreamConfig`]: the settings of the stream behind a bucket, and whether they are fit for locks.

use crate::subjects::Subjects;
use dlock_core::{Effect, Error, Result};
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::HashMap;

/// The server leaves out most settings that have their default value.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamConfig {
    subjects: Vec<String>,
    retention: String,
    storage: String,
    persist_mode: String,
    /// How long messages are kept, in nanoseconds. Zero means forever.
    max_age: u64,
    /// Whether the stream deletes old messages (`old`) or refuses new ones (`new`) when it is full.
    discard: String,
    discard_new_per_subject: bool,
    /// The maximum number of messages in the stream. A negative number means that there is no limit.
    max_msgs: i64,
    max_bytes: i64,
    mirror: Option<IgnoredAny>,
    sources: Vec<IgnoredAny>,
    subject_transform: Option<IgnoredAny>,
    no_ack: bool,
    sealed: bool,
    allow_msg_counter: bool,
    /// The key `_nats.ver` is the version of the server that stores the stream. Servers before version 2.11 do not
    /// send it.
    pub(crate) metadata: HashMap<String, String>,
}

impl StreamConfig {
    /// Fails unless the stream keeps the last acknowledged message of each lock, and accepts the next one.
    pub(crate) fn check(&self, subjects: &Subjects) -> Result<()> {
        let Some((problem, setting)) = self.problem(subjects) else { return Ok(()) };
        let message = format!(
            "the bucket {} {problem} ({setting}); locks need a bucket that keeps every key, so name another bucket, \
             and create it with `dlock init`",
            subjects.bucket
        );
        Err(Error::invalid_config(message).with_effect(Effect::NotApplied))
    }

    /// Fails if the stream receives only the subjects of records, which is enough for locks.
    pub(crate) fn check_for_notes(&self, subjects: &Subjects) -> Result<()> {
        let has_all_keys = |pattern: &String| subjects.are_matched_by(pattern) && pattern.ends_with('>');
        if self.subjects.iter().any(has_all_keys) {
            return Ok(());
        }
        let message = format!(
            "the stream {} can't store job histories; change its subjects to {}",
            subjects.stream(),
            subjects.all()
        );
        Err(Error::invalid_config(message).with_effect(Effect::NotApplied))
    }

    /// Describes the first unfit setting, and names it. A value that only a later server knows counts as unfit.
    fn problem(&self, subjects: &Subjects) -> Option<(&'static str, &'static str)> {
        let has_limit = self.max_msgs > 0 || self.max_bytes > 0;
        let has_all_keys = self.subjects.iter().any(|pattern| subjects.are_matched_by(pattern));
        let confirms_early = !["", "default"].contains(&self.persist_mode.as_str());
        let problems = [
            (self.storage != "file", "is stored in memory, so a restart can delete its keys", "storage"),
            (self.retention != "limits", "deletes the keys that no consumer needs", "retention"),
            (self.max_age > 0, "deletes its keys after some time", "max_age"),
            (self.discard != "new" && has_limit, "deletes old keys when it is full", "discard"),
            (confirms_early, "confirms writes before it stores them, so a crash can undo them", "persist_mode"),
            (self.mirror.is_some(), "is a copy that lags behind another bucket", "mirror"),
            (!self.sources.is_empty(), "lets other streams overwrite its keys", "sources"),
            (self.subject_transform.is_some(), "stores keys under other names", "subject_transform"),
            (self.sealed, "accepts no more writes", "sealed"),
            (self.no_ack, "does not confirm writes", "no_ack"),
            (self.allow_msg_counter, "stores only counters", "allow_msg_counter"),
            (self.discard_new_per_subject, "refuses to replace a key", "discard_new_per_subject"),
            (!has_all_keys, "does not receive the writes to all of its keys", "subjects"),
        ];
        problems.into_iter().find(|(applies, ..)| *applies).map(|(_, problem, setting)| (problem, setting))
    }
}
