//! Gives the store its URLs.

use crate::folder::{Folder, FolderBackend};
use dlock_core::backend::{Driver, LockBackend, Parameter, PathKind, StoreTable};
use dlock_core::{Error, Result, StoreUrl};
use std::path::Path;
use std::sync::Arc;

static TABLE: StoreTable = StoreTable::new("folder", &["folder"], PathKind::File)
    .examples(&[("folder", "folder:/path/to/locks")])
    .parameters(&[
        Parameter::setting("create", "`true` creates the folder if it is missing.").default("`false`"),
        Parameter::PURGE_AFTER,
    ]);

/// The driver for `folder:` URLs.
pub fn driver() -> Driver {
    Driver::from_table(&TABLE, |url| Box::pin(async move { connect(&url) })).with_own_thread(true)
}

fn connect(url: &StoreUrl) -> Result<Arc<dyn LockBackend>> {
    let path = url.path();
    if !url.hosts().is_empty() || path.is_empty() {
        return Err(Error::invalid_config("a folder URL has only a path; write folder:/path/to/locks"));
    }
    // A read-only URL never has the parameter `create`.
    if url.flag("create")? {
        let failed = |error| Error::invalid_config(format!("can't create the folder {path}")).with_source(error);
        std::fs::create_dir_all(path).map_err(failed)?;
    }
    if !Path::new(path).is_dir() {
        return Err(Error::invalid_config(format!("the folder {path} does not exist; add ?create=true")));
    }
    Ok(Arc::new(FolderBackend::with_store(Folder::open(path)?.with_purging(url)?)))
}
