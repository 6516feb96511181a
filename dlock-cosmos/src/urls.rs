//! What the URLs of this store may contain.

use dlock_core::backend::{Parameter, PathKind, Property, StoreTable};

pub(crate) static TABLE: StoreTable = StoreTable::new("cosmos", &["cosmos"], PathKind::Folder)
    .examples(&[("Cosmos DB", "cosmos://account/database/container")])
    .properties(&[Property::BillsRequests, Property::PasswordIsKey])
    .parameters(&[
        Parameter::setting("endpoint", "The URL of another server, such as `http://127.0.0.1:8081`.")
            .default("the account's")
            .selects_locks(),
        Parameter::CREATE,
        Parameter::POLL.default("`500ms`"),
        Parameter::CLOCK_MARGIN.default("`2s`, which is the minimum"),
        Parameter::PURGE_AFTER,
    ]);
