//! [`Front`]: the write that ignores the version (rule E9).

use crate::{Fault, Message, Setup, World};
use dlock_core::record::{ExpiryView, HandOver, Record};

/// The texts of a [`HandOver`], as a part of the model's state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Front {
    before: String,
    after: String,
}

impl Front {
    pub(crate) fn between(record: &Record, next: &Record, view: &ExpiryView) -> Option<Box<Self>> {
        HandOver::between(record, next, view).map(|HandOver { before, after, .. }| Box::new(Self { before, after }))
    }

    /// Returns what the store writes, or `None` if its text begins differently. `planned` is the record that the client has computed.
    pub(crate) fn apply(&self, setup: &Setup, stored: &Record, planned: &Record) -> Option<Record> {
        let text = stored.encode();
        if setup.has(Fault::HandOverIgnoresFirstWaiter) {
            let (tokens_and_holder, _) = self.before.split_once(r#""queue""#)?;
            let queue = stored.queue.get(1..)?.to_vec();
            return text.starts_with(tokens_and_holder).then(|| Record { queue, ..planned.clone() });
        }
        let written = format!("{}{}", self.after, text.strip_prefix(&self.before)?);
        Some(Record::decode(written.as_bytes()).expect("a hand-over writes a record"))
    }
}

impl World {
    /// Whether a hand-over in flight would keep a change that its client has not seen.
    pub(crate) fn hands_over_changed_record(&self, setup: &Setup) -> bool {
        self.network.iter().any(|message| match message {
            Message::Swap { front: Some(front), next, .. } => {
                front.apply(setup, &self.record, next).is_some_and(|written| written.queue != next.queue)
            }
            _ => false,
        })
    }
}
