//! [`lock_owner`]: finds the process that has SQLite's write lock.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The byte of the file `<lock file>-shm` that SQLite locks for each write ([file
/// format](https://www.sqlite.org/walformat.html#the_wal_index_file_locking_protocol)).
const WRITE_LOCK: u64 = 120;

/// Returns the process that blocks all writes, such as `process 4242 (backup)`. Returns `None` if the process is
/// unknown, for example because it runs in another container.
///
/// `F_GETLK` can't be used, because closing the file afterwards would release the locks that SQLite holds on it.
pub(crate) fn lock_owner(lock_file: &Path) -> Option<String> {
    let inode = std::fs::metadata(crate::schema::index_of(lock_file)).ok()?.ino();
    // The kernel skips a line if another lock ends between two reads, and `read_to_string` starts with tiny reads.
    let locks = BufReader::new(File::open("/proc/locks").ok()?);
    let pid = locks.lines().map_while(Result::ok).find_map(|line| owner_in(&line, inode))?;
    let program = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some(format!("process {pid} ({})", program.trim()))
}

/// Parses a line such as `1: POSIX  ADVISORY  WRITE 4242 08:01:131090 120 120`. Returns the process id if that process
/// holds the write lock. Ignores the device number (`08:01`), because `stat` and `/proc/locks` disagree about it on
/// btrfs and overlayfs.
fn owner_in(line: &str, inode: u64) -> Option<u32> {
    let parts: Vec<_> = line.split_whitespace().collect();
    let &[_, "POSIX", _, _, pid, file, start, end] = parts.as_slice() else { return None };
    let covers = start.parse::<u64>().ok()? <= WRITE_LOCK && end.parse().unwrap_or(u64::MAX) >= WRITE_LOCK;
    let is_file = file.rsplit(':').next()?.parse() == Ok(inode);
    pid.parse().ok().filter(|pid| covers && is_file && *pid != std::process::id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_of_the_write_lock_is_named() {
        for (line, owner) in [
            ("1: POSIX  ADVISORY  WRITE 4242 08:01:77 120 120", Some(4242)),
            ("2: POSIX  ADVISORY  READ 4242 00:2b:77 0 EOF", Some(4242)),
            ("3: POSIX  ADVISORY  READ 4242 08:01:77 128 128", None),
            ("4: POSIX  ADVISORY  WRITE 4242 08:01:78 120 120", None),
            ("5: FLOCK  ADVISORY  WRITE 4242 08:01:77 0 EOF", None),
            ("5: -> POSIX  ADVISORY  WRITE 4242 08:01:77 120 120", None),
        ] {
            assert_eq!(owner_in(line, 77), owner, "{line}");
        }
    }
}
