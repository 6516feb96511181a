//! [`Shortage`]: tells a full disk from a failed one, and from a missing permission. SQLite's errors often don't.

use crate::schema::{RESERVED_SPACE, is_write_protected};
use dlock_core::{Effect, Error, ErrorKind};
use std::path::Path;

/// What the disk of a lock file lacks.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Shortage {
    Space,
    Inodes,
}

impl Shortage {
    /// Returns `None` if the disk has room, or if this user could not use it anyway.
    pub(crate) fn of_disk(lock_file: &Path) -> Option<Self> {
        let folder = lock_file.parent()?;
        let disk = rustix::fs::statvfs(folder).ok()?;
        if is_write_protected(folder) || is_write_protected(lock_file) {
            return None;
        }
        // A file system without a limit reports a total of zero.
        if disk.f_files > 0 && disk.f_favail == 0 {
            Some(Self::Inodes)
        } else if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < RESERVED_SPACE {
            Some(Self::Space)
        } else {
            None
        }
    }

    pub(crate) fn error(self, lock_file: &Path) -> Error {
        let problem = match self {
            Self::Space => "can't grow, because its disk is full or this user's quota is used up; free some space",
            Self::Inodes => "can't be used, because its disk has no free inodes; delete some files (see `df -i`)",
        };
        Error::new(ErrorKind::Unavailable, format!("{} {problem}", lock_file.display())).with_effect(Effect::NotApplied)
    }
}
