//! Gives all symbolic links to a lock file the same folder of liveness files.

use std::path::{Path, PathBuf};

fn beside(lock_file: &Path) -> PathBuf {
    let mut folder = lock_file.as_os_str().to_owned();
    folder.push("-alive");
    folder.into()
}

/// The folder of liveness files, which is next to the real lock file.
pub(crate) fn liveness_folder(lock_file: &Path) -> PathBuf {
    beside(&lock_file.canonicalize().unwrap_or_else(|_| lock_file.to_owned()))
}

/// Older clients look for the folder next to the link. Moves their files into `folder`, and leaves a link to it in
/// their place. A moved file stays locked.
///
/// If this fails, older clients that use the link still exclude the others. They only wait for the TTL when a holder
/// dies.
pub(crate) fn share_with_older_clients(lock_file: &Path, folder: &Path) {
    let older = beside(lock_file);
    if !lock_file.is_symlink() || older.is_symlink() {
        return;
    }
    for file in std::fs::read_dir(&older).into_iter().flatten().flatten() {
        let _ = std::fs::rename(file.path(), folder.join(file.file_name()));
    }
    let _ = std::fs::remove_dir(&older);
    let _ = std::os::unix::fs::symlink(folder, &older);
}

#[cfg(test)]
mod tests {
    use crate::liveness::LivenessFile;

    #[test]
    fn a_running_command_is_seen_through_a_link_by_old_and_new_clients() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name| folder.path().join(name);
        let create = |name| LivenessFile::create(&path(name), |_| Ok(true)).unwrap();
        // Before the link exists, a client keeps its files where an older client keeps them.
        let older = create("link.db");
        std::fs::write(path("locks.db"), "").unwrap();
        let direct = create("locks.db");
        let _commands = [older.for_command().unwrap(), direct.for_command().unwrap()];
        std::os::unix::fs::symlink("locks.db", path("link.db")).unwrap();
        let linked = create("link.db");
        for (observer, holder) in [(&linked, &direct), (&linked, &older), (&older, &direct), (&direct, &older)] {
            assert!(observer.runs_command(Some(holder.origin())));
        }
    }
}
