//! Reads a `local:` URL.

use crate::default_file;
use crate::lock_file::Access;
use dlock_core::{Error, Result, StoreUrl};
use std::path::PathBuf;

pub(crate) fn read(url: &StoreUrl) -> Result<(PathBuf, Access)> {
    if !url.hosts().is_empty() {
        return Err(Error::invalid_config("a local URL can't have a host; write local:/path/to/locks.db"));
    }
    let access = match url.param("sync") {
        None | Some("normal") => Access::Write,
        Some("full") => Access::WriteWithFullSync,
        Some(_) => return Err(Error::invalid_config("the parameter sync of a local URL must be normal or full")),
    };
    let access = if url.is_read_only() { Access::Look } else { access };
    if url.path().is_empty() {
        if !url.is_read_only() {
            default_file::create_folder()?;
        }
        return Ok((default_file()?, access));
    }
    let first = url.path().split('/').next().unwrap_or_default();
    if first.starts_with(['~', '$']) && url.path().contains('/') && !std::path::Path::new(first).exists() {
        return Err(Error::invalid_config(format!(
            "the folder {first} does not exist, and looks like a variable or a ~ that was not expanded; write the \
             whole path"
        )));
    }
    Ok((PathBuf::from(url.path()), access))
}
