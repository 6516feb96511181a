//! [`LivenessFile`]: shows whether a process on this machine is alive.
//!
//! Each process that opens a lock file creates a file in the folder `<lock file>-alive` and keeps it locked. The kernel
//! releases the file lock when the process ends, so an unlocked file proves that its process is dead. Process ids can't
//! be used for this, because each container may have its own PID namespace.
//!
//! When a process runs a command under a lock, it creates another file for the command, such as `<name>.0`. This file
//! stays locked until the command ends.
//!
//! Each process takes an exclusive lock on its own file. To check whether a process is alive, other processes try to
//! get a shared lock on its file. Several processes can run this check at the same time.

use crate::fork::OwnFile;
use crate::shortage::Shortage;
use dlock_core::backend::locked;
use dlock_core::{Clock, Error, ErrorKind, HolderId, Moment, Result};
use std::collections::HashMap;
use std::fs::{DirEntry, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use uuid::Uuid;

/// The liveness file of this process, which stays locked until this value is dropped.
#[derive(Debug)]
pub(crate) struct LivenessFile {
    folder: PathBuf,
    /// `None` if the client only looks.
    file: Option<OwnFile>,
    origin: Origin,
    origin_text: String,
    /// The number of the next command. The name of the command's liveness file ends with this number, as in
    /// `<name>.0`.
    commands: AtomicU32,
    /// What is known about other processes, and until when.
    recent: Mutex<(Moment, HashMap<String, Liveness>)>,
}

const REMEMBER: Duration = Duration::from_millis(100);

/// Identifies the process that wrote an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Origin {
    /// The name of the process's time namespace, which determines its clock.
    clock: String,
    /// The name of the process's liveness file.
    file: String,
    /// The inode of the liveness file. An unlocked file means that the process has ended, unless the file is only a
    /// copy. A copy has a different inode.
    inode: u64,
}

/// What is known about the process that wrote an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// The process may be alive. The entry is valid until it expires.
    Alive,
    /// The process may be alive. It uses a different clock, so this process can't tell when the entry expires.
    OtherClock,
    /// The process is dead, and the commands that it ran have ended.
    Dead,
}

impl Origin {
    fn parse(text: &str) -> Option<Self> {
        let (clock, file, inode) = match text.split(' ').collect::<Vec<_>>()[..] {
            // The form with four words begins with the id of the boot, and has `-` on a system without time namespaces.
            [_, "-", file, inode] => ("single", file, inode),
            [clock, file, inode] | [_, clock, file, inode] => (clock, file, inode),
            _ => return None,
        };
        let origin = Self { clock: clock.to_owned(), file: file.to_owned(), inode: inode.parse().ok()? };
        // Accept only a UUID, because any other text might be a path to a file outside the folder.
        Uuid::try_parse(&origin.file).ok().map(|_| origin)
    }
}

impl LivenessFile {
    /// Creates and locks this process's liveness file. `is_named` checks whether any lock record still refers to a
    /// given file.
    pub(crate) fn create(lock_file: &Path, is_named: impl Fn(&str) -> Result<bool>) -> Result<Self> {
        let folder = folder_of(lock_file);
        let failed = |error: io::Error| {
            if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
                return Shortage::of_disk(lock_file).unwrap_or(Shortage::Space).error(lock_file).with_source(error);
            }
            let message = format!("can't write in the folder {}; allow this user to write there", folder.display());
            Error::new(ErrorKind::Unauthorized, message).with_source(error)
        };
        make_folder(&folder).map_err(failed)?;
        remove_unused(&folder, is_named)?;
        let name = HolderId::random().to_string();
        let file = create_locked(&folder, &name).map_err(failed)?;
        let inode = file.metadata().map_err(failed)?.ino();
        Ok(Self::new(folder, Some(OwnFile::new(file)), name, inode))
    }

    /// Checks other processes without a file of its own.
    pub(crate) fn for_looking(lock_file: &Path) -> Self {
        Self::new(folder_of(lock_file), None, HolderId::random().to_string(), 0)
    }

    fn new(folder: PathBuf, file: Option<OwnFile>, name: String, inode: u64) -> Self {
        let origin = Origin { clock: clock_name(&name), file: name, inode };
        let origin_text = format!("{} {} {}", origin.clock, origin.file, origin.inode);
        Self {
            folder,
            file,
            origin,
            origin_text,
            commands: AtomicU32::new(0),
            recent: Mutex::new((Moment::MIN, HashMap::new())),
        }
    }

    pub(crate) fn origin(&self) -> &str {
        &self.origin_text
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(crate) fn name(&self) -> &str {
        &self.origin.file
    }

    /// The name of the liveness file of an entry's process, unless that is this process.
    pub(crate) fn other_process(&self, origin: Option<&str>) -> Option<String> {
        origin.and_then(Origin::parse).map(|other| other.file).filter(|name| name != self.name())
    }

    /// Tells other processes that this one rings their doorbells. The file of a process without sockets is empty.
    pub(crate) fn announce_ringing(&self) {
        let _ = self.file.as_ref().map(|file| file.with(|file| file.set_len(1)));
    }

    /// Whether the process of an entry wakes the waiters to which it grants the lock. A parked lock has no process to
    /// wait for.
    pub(crate) fn rings(&self, origin: Option<&str>) -> bool {
        let is_announced = |name| std::fs::metadata(self.folder.join(name)).is_ok_and(|file| file.len() > 0);
        self.other_process(origin).is_none_or(is_announced)
    }

    /// Like [`liveness`](Self::liveness), but a death may go unnoticed for [`REMEMBER`]. It saves opening a file for
    /// each waiter at each read.
    pub(crate) fn recent_liveness(&self, origin: Option<&str>) -> Liveness {
        let Some(text) = origin else { return Liveness::Alive };
        let (until, known) = &mut *locked(&self.recent);
        let now = Clock::system().now();
        if now >= *until {
            *until = now + REMEMBER;
            known.clear();
        }
        known.get(text).copied().unwrap_or_else(|| *known.entry(text.to_owned()).or_insert(self.liveness(origin)))
    }

    /// Returns a file descriptor for a command to inherit. The file stays locked until every copy of the descriptor is
    /// closed.
    pub(crate) fn for_command(&self) -> io::Result<File> {
        let own = self.file.as_ref().ok_or(io::ErrorKind::PermissionDenied)?;
        let number = self.commands.fetch_add(1, Ordering::Relaxed);
        if number > 0 {
            // A process that lives for months would otherwise leave a file for each of its commands.
            let has_ended = |file: &DirEntry| File::open(file.path()).is_ok_and(|file| file.try_lock_shared().is_ok());
            for file in command_files(&self.folder, &self.origin).into_iter().flatten().filter(has_ended) {
                let _ = std::fs::remove_file(file.path());
            }
        }
        // If creating the command's liveness file fails, the command shares this process's file instead. Other
        // processes then treat this process as alive until the command ends.
        create_locked(&self.folder, &command_file(&self.origin, number)).or_else(|_| own.with(File::try_clone))
    }

    pub(crate) fn liveness(&self, origin: Option<&str>) -> Liveness {
        if origin == Some(&self.origin_text) {
            return Liveness::Alive;
        }
        let Some(other) = origin.and_then(Origin::parse) else { return Liveness::Alive };
        if self.has_ended(&other) && !self.runs_command(origin) {
            Liveness::Dead
        } else if other.clock == self.origin.clock {
            Liveness::Alive
        } else {
            Liveness::OtherClock
        }
    }

    /// Whether the process of an entry is dead, but a command that it ran is not.
    pub(crate) fn is_kept_by_command(&self, origin: &str) -> bool {
        origin != self.origin_text
            && Origin::parse(origin).is_some_and(|other| self.has_ended(&other))
            && self.runs_command(Some(origin))
    }

    pub(crate) fn runs_command(&self, origin: Option<&str>) -> bool {
        let Some(other) = origin.and_then(Origin::parse) else { return false };
        // A running command keeps its liveness file locked. If a file can't be checked, assume that it is locked.
        let is_locked = |file: DirEntry| match File::open(file.path()) {
            Ok(file) => file.try_lock_shared().is_err(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        match command_files(&self.folder, &other) {
            Ok(mut files) => files.any(is_locked),
            // A user who may only read the lock file goes by the expiry times.
            Err(error) => error.kind() != io::ErrorKind::NotFound && self.file.is_some(),
        }
    }

    /// Returns `false` if the liveness file is missing, because a missing file does not prove that the process has
    /// exited.
    fn has_ended(&self, other: &Origin) -> bool {
        let Ok(file) = File::open(self.folder.join(&other.file)) else { return false };
        file.metadata().is_ok_and(|found| found.ino() == other.inode) && file.try_lock_shared().is_ok()
    }
}

fn folder_of(lock_file: &Path) -> PathBuf {
    crate::schema::beside(lock_file, "-alive")
}

fn command_file(origin: &Origin, number: u32) -> String {
    format!("{}.{number}", origin.file)
}

fn command_files(folder: &Path, origin: &Origin) -> io::Result<impl Iterator<Item = DirEntry>> {
    let prefix = format!("{}.", origin.file);
    Ok(std::fs::read_dir(folder)?.flatten().filter(move |file| file.file_name().to_string_lossy().starts_with(&prefix)))
}

/// Returns an identifier for the clock that this process uses. On Linux, a clock belongs to a time namespace, so the
/// identifier is the namespace's name. If the process can't determine its namespace, the function returns `unique`.
/// Other processes then assume that this process has a different clock.
fn clock_name(unique: &str) -> String {
    if let Ok(namespace) = std::fs::read_link("/proc/self/ns/time") {
        return namespace.to_string_lossy().into_owned();
    }
    // Linux before 5.6 and other systems have no time namespaces, so all processes share one clock.
    let is_single = cfg!(not(any(target_os = "linux", target_os = "android"))) || Path::new("/proc/self/ns").exists();
    if is_single { "single".to_owned() } else { unique.to_owned() }
}

/// Creates the folder. Only users with write access to the folder may open the files in it. Other users could otherwise
/// lock these files.
fn make_folder(folder: &Path) -> io::Result<()> {
    match std::fs::create_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        made => made?,
    }
    let mode = std::fs::metadata(folder)?.mode();
    let writers = mode & 0o222;
    // Keep the set-group-id bit, so that new files belong to the folder's group.
    std::fs::set_permissions(folder, Permissions::from_mode(mode & (0o7000 | writers | writers << 1 | writers >> 1)))
}

/// Locks the file under a temporary name, and then renames it, so that no other process sees the file unlocked.
fn create_locked(folder: &Path, name: &str) -> io::Result<File> {
    loop {
        let temporary = folder.join(format!("new-{}", HolderId::random()));
        let file = File::create_new(&temporary)?;
        let renamed = match file.try_lock() {
            Ok(()) => std::fs::rename(&temporary, folder.join(name)),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::NotFound.into()),
            Err(TryLockError::Error(error)) => Err(error),
        };
        match renamed {
            Ok(()) => return Ok(file),
            // Another process removed the file before we could lock it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
}

/// Removes the liveness files of dead processes, unless a lock record still refers to them. Also removes their
/// doorbells.
fn remove_unused(folder: &Path, is_named: impl Fn(&str) -> Result<bool>) -> Result<()> {
    let Ok(files) = std::fs::read_dir(folder) else { return Ok(()) };
    for found in files.flatten() {
        let name = found.file_name().to_string_lossy().into_owned();
        if let Some(process) = name.strip_prefix(crate::doorbell::PREFIX) {
            let is_gone = match File::open(folder.join(process)) {
                Ok(file) => file.try_lock_shared().is_ok(),
                Err(error) => error.kind() == io::ErrorKind::NotFound,
            };
            let _ = is_gone.then(|| std::fs::remove_file(found.path()));
            continue;
        }
        let Ok(file) = File::open(found.path()) else { continue };
        let process = name.split('.').next().unwrap_or_default();
        if file.try_lock_shared().is_ok() && !is_named(process)? {
            let _ = std::fs::remove_file(found.path());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_with_four_words_is_read() {
        let folder = tempfile::tempdir().unwrap();
        let create = || LivenessFile::create(&folder.path().join("locks.db"), |_| Ok(true)).unwrap();
        let (holder, other) = (create(), create());
        let origin = format!("0b1e {}", holder.origin());
        assert_eq!(other.liveness(Some(&origin)), Liveness::Alive);
        let elsewhere = format!("0b1e time:[1] {} {}", holder.origin.file, holder.origin.inode);
        assert_eq!(other.liveness(Some(&elsewhere)), Liveness::OtherClock);
        drop(holder);
        assert_eq!(other.liveness(Some(&origin)), Liveness::Dead);
    }

    #[test]
    fn running_command_is_found_after_the_file_of_an_earlier_one_was_removed() {
        let folder = tempfile::tempdir().unwrap();
        let create = |is_named| LivenessFile::create(&folder.path().join("locks.db"), |_| Ok(is_named)).unwrap();
        let holder = create(true);
        let [ended, running] = [holder.for_command().unwrap(), holder.for_command().unwrap()];
        drop(ended);
        // Creating a client removes the file that the finished command left behind.
        let other = create(false);
        let origin = holder.origin().to_owned();
        drop(holder);
        assert!(!matches!(other.liveness(Some(&origin)), Liveness::Dead));
        drop(running);
        assert!(matches!(other.liveness(Some(&origin)), Liveness::Dead));
    }
}
