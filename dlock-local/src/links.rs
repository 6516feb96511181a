//! Gives all symbolic links to a lock file the same folder of liveness files.

use std::path::{Path, PathBuf};

/// The folder of liveness files, which is next to the real lock file.
pub(crate) fn liveness_folder(lock_file: &Path) -> PathBuf {
    let mut folder = lock_file.canonicalize().unwrap_or_else(|_| lock_file.to_owned()).into_os_string();
    folder.push("-alive");
    folder.into()
}
