//! [`Store`]: one record with its inbox.

use super::{Fault, Plot, Setup};
use crate::clock::store_time;
use dlock_core::__private::{StoreCall, StoreReply};
use dlock_core::backend::record::{Entry, Holder, Record, Snapshot, WithInbox};
use dlock_core::{Effect, HolderId, Mode};
use std::time::Duration;

pub(super) type Version = WithInbox<u8>;

/// The inbox of a key that is already busy.
const RECEIPTS: &str = r#"{"receipts":{"list":255,"trimmed":1000000000,"dropped":0,"old":0,"ids":[]}}"#;

pub(super) fn ticket() -> HolderId {
    HolderId::from_store("t")
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Store {
    pub(super) version: Option<Version>,
    pub(super) record: Record,
}

impl Store {
    pub(super) fn new(setup: &Setup) -> Self {
        let Some(posts) = setup.posts else { return Self { version: None, record: Record::default() } };
        let mut record = Record::default();
        let holder = match posts.plot {
            Plot::Ticket if setup.fault == Some(Fault::PostsTicket) => Some((ticket(), "")),
            Plot::Ticket => Some((ticket(), "[ticket] ")),
            Plot::Renewal => Some((HolderId::from_store("a"), "")),
            Plot::Contest | Plot::Break => None,
        };
        if let Some((id, label)) = holder {
            let label = label.to_owned();
            let entry = Entry { id, mode: Mode::Exclusive, ttl_ms: 600_000, label, since: 0, tokens: 1, origin: None };
            record.holders.push(Holder { token: 1, floor: 1, expires: store_time(0, -500) + entry.ttl(), entry });
        }
        Self { version: Some(Version::written(0, Some(RECEIPTS))), record }
    }

    /// How many writes and posts the record has had.
    pub(super) fn age(version: Option<&Version>) -> Option<(u8, usize)> {
        version.map(|version| (version.version, version.inbox.len()))
    }

    pub(super) fn serve(&mut self, call: &StoreCall<Version>, fault: Option<Fault>) -> StoreReply<Version, Effect> {
        if let Some(text) = &call.post {
            self.append(text);
            return StoreReply::Posted(Some(self.snapshot()));
        }
        let Some(swap) = &call.swap else { return StoreReply::Read(self.snapshot()) };
        let number = |version: &Option<Version>| version.as_ref().map(|version| version.version);
        let is_expected = match fault {
            Some(Fault::PostStopsNoWrite) => number(&swap.change.expected) == number(&self.version),
            _ => swap.change.expected == self.version,
        };
        if !is_expected {
            return StoreReply::Conflict(Some(self.snapshot()));
        }
        self.record = swap.change.next.clone();
        self.rewrite(if fault == Some(Fault::AddsNoReceipt) { Some(RECEIPTS) } else { swap.kept.as_deref() });
        StoreReply::Written { version: self.version.clone(), lag: Duration::ZERO }
    }

    pub(super) fn append(&mut self, text: &str) {
        self.version.iter_mut().for_each(|version| version.inbox.push(text.to_owned()));
    }

    pub(super) fn rewrite(&mut self, kept: Option<&str>) {
        self.version = Some(Version::written(self.version.as_ref().map_or(0, |version| version.version + 1), kept));
    }

    fn snapshot(&self) -> Snapshot<Version> {
        Snapshot::new(self.version.clone().map(|version| (version, self.record.clone())), None)
    }
}
