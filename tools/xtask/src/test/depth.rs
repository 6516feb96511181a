//! How much of the conformance suite each store runs at the short level. The full level runs all of it.

use std::process::Command;

#[rustfmt::skip]
const STORES: &[(&str, Depth)] = &[
    ("dlock-conformance/memory",    Depth::Whole),
    ("dlock-local/conformance",     Depth::Whole),
    ("dlock-redis/conformance",     Depth::Whole),
    ("dlock-etcd/conformance",      Depth::Whole),
    ("dlock-zk/conformance",        Depth::Whole),
    ("dlock-cli/two_stores",        Depth::Whole),
    ("dlock-dynamo/conformance",    Depth::Wide),
    ("short-backend/conformance",   Depth::Quick),
    ("dlock-consul/conformance",    Depth::Usual),
    ("dlock-nats/conformance",      Depth::Usual),
    ("dlock-sql/postgres",          Depth::Usual),
    ("dlock-sql/mariadb",           Depth::Usual),
    // This is no further store.
    ("dlock-sql/pgbouncer",         Depth::Basic),
    // These servers or drivers need the most CPU time.
    ("dlock-cosmos/conformance",    Depth::Record),
    ("dlock-firestore/conformance", Depth::Record),
    ("dlock-kube/conformance",      Depth::Record),
    ("dlock-mongo/conformance",     Depth::Record),
    ("dlock-object/conformance",    Depth::Record),
];

/// The other groups mostly test code that the stores share.
const BASIC: &str = "harness,basics,record_store,inboxes,similar,atomicity,exclusion,tokens,inspect,parking,notes,jobs,\
                     any,batches,outages";
const SLOW: &str =
    "waiting,expiry,inspect,lost_replies,late_requests,refusals,sessions::close_ends_the_session_and_its_entries";
/// The groups that test a record store's own code.
const RECORD: &str =
    "harness,basics,record_store,similar,atomicity,exclusion,tokens,inspect,notes,outages,lost_replies,refusals";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// All cases.
    Whole,
    /// All quick cases, and the slow cases of [`SLOW`] and `pressure`.
    Wide,
    /// All quick cases.
    Quick,
    /// The quick cases of [`BASIC`], and all cases of [`SLOW`].
    Usual,
    /// The quick cases of [`BASIC`].
    Basic,
    /// The quick cases of [`RECORD`].
    Record,
}

impl Depth {
    pub(super) fn of(program: &str) -> Self {
        STORES.iter().find(|(name, _)| *name == program).map_or(Self::Usual, |(_, depth)| *depth)
    }

    /// Sets the variables that select the suite's cases.
    pub(super) fn apply(self, command: &mut Command) {
        let (groups, slow) = match self {
            Self::Whole | Self::Quick => (String::new(), String::new()),
            Self::Wide => (String::new(), format!("{SLOW},pressure")),
            Self::Usual => (format!("{BASIC},{SLOW}"), SLOW.to_owned()),
            Self::Basic => (BASIC.to_owned(), String::new()),
            Self::Record => (RECORD.to_owned(), String::new()),
        };
        command.env("DLOCK_CONFORMANCE_QUICK", if self == Self::Whole { "0" } else { "1" });
        command.env("DLOCK_CONFORMANCE_GROUPS", groups).env("DLOCK_CONFORMANCE_SLOW", slow);
    }
}
