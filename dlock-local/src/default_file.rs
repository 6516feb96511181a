//! The file that the URL `local:` names if it has no path.

use dlock_core::{Error, Result};
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Returns the file that `local:` names without a path: `dlock/locks.db` in `$XDG_STATE_HOME`, or else in
/// `~/.local/state`. It may not exist yet.
///
/// # Errors
/// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if neither `XDG_STATE_HOME` nor `HOME` is an absolute path,
/// or if the file's folder belongs to another user.
pub fn default_file() -> Result<PathBuf> {
    let folder = folder()?;
    // Even a client that only reads must not trust a folder that another user controls.
    if folder.exists() {
        make_private(&folder)?;
    }
    Ok(folder.join("locks.db"))
}

pub(crate) fn create_folder() -> Result<()> {
    make_private(&folder()?)
}

fn folder() -> Result<PathBuf> {
    let absolute = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let Some(state) = absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state"))) else {
        return Err(Error::invalid_config(
            "the local URL has no path, and HOME is not set; set HOME, or write local:/path/to/locks.db",
        ));
    };
    Ok(state.join("dlock"))
}

/// Anyone who can read a lock file can block all locks in it.
fn make_private(folder: &Path) -> Result<()> {
    let make = || {
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        let found = fs::metadata(folder)?;
        let user = rustix::process::geteuid().as_raw();
        if found.uid() != user {
            return Err(io::Error::other(format!("it belongs to user {}, and this is user {user}", found.uid())));
        }
        if found.mode() & 0o077 != 0 {
            fs::set_permissions(folder, Permissions::from_mode(0o700))?;
        }
        Ok(())
    };
    make().map_err(|error| {
        let message = format!("can't make the private folder {}; write local:/path/to/locks.db", folder.display());
        Error::invalid_config(message).with_source(error)
    })
}
