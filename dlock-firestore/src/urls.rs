//! What the URLs of this store may contain.

use dlock_core::backend::{Parameter, PathKind, Property, StoreTable};

pub(crate) static TABLE: StoreTable = StoreTable::new("firestore", &["firestore"], PathKind::Folder)
    .examples(&[("Firestore", "firestore://project/collection")])
    .properties(&[Property::BillsRequests])
    .parameters(&[
        Parameter::setting("database", "The database of the project.").default("`(default)`").selects_locks(),
        Parameter::file("credentials", "A file with credentials, such as the key of a service account.")
            .default("as Google's tools find them"),
        Parameter::setting("slow_writes", "`false` removes the limits for one write per second.")
            .default("`true`, except on an emulator"),
        Parameter::setting("endpoint", "The URL of another server, such as an emulator.")
            .default("the service, or `FIRESTORE_EMULATOR_HOST`")
            .selects_locks(),
        Parameter::POLL.default("`500ms`"),
        Parameter::CLOCK_MARGIN.default("`200ms`, which is the minimum"),
        Parameter::PURGE_AFTER,
    ]);
