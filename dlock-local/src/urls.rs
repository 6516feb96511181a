//! What the URLs of this store may contain.

use dlock_core::backend::{Parameter, PathKind, StoreTable};

pub(crate) static TABLE: StoreTable = StoreTable::new("local", &["local"], PathKind::File)
    .examples(&[("file", "local:/path/locks.db")])
    .advice(advice)
    .parameters(&[Parameter::setting("sync", SYNC).default("`normal`")]);

const SYNC: &str = "With `full`, each write waits for the disk. With `normal`, only the records of jobs and moves do, \
                    because a power failure ends all leases anyway.";

fn advice(text: &str) -> Option<&'static str> {
    let is_file = text.starts_with(['/', '.', '~']) || matches!(text.split(':').next()?, "file" | "sqlite" | "sqlite3");
    is_file.then_some("write local:/path/to/locks.db, with a file that holds nothing but locks")
}
