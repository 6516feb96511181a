//! What Linux reports about the open files and the environment of a process, also if it runs as another user.

use rustix::process::Pid;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

/// Identifies a file, a terminal, a pipe or a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (device, inode) = text.split_once(':')?;
        Some(Self { device: device.parse().ok()?, inode: inode.parse().ok()? })
    }

    fn of(path: &str) -> io::Result<Self> {
        fs::metadata(path).map(|file| Self { device: file.dev(), inode: file.ino() })
    }
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.device, self.inode)
    }
}

/// An open file that may be one end of a pipe.
#[derive(Clone, Debug)]
pub(super) struct Descriptor {
    process: Pid,
    number: u32,
    /// A path, or a text such as `pipe:[42]`.
    file: PathBuf,
    pub(super) access: Access,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

impl Descriptor {
    /// Returns `None` for `/dev/null`, and for what is open in both directions: a socket, a terminal, or a named pipe
    /// that a script uses as a semaphore.
    pub(super) fn of(process: Pid, number: u32) -> Option<Self> {
        read(process, &format!("fd/{number}"), |link| Self::at(Path::new(link), process, number))?
    }

    fn at(link: &Path, process: Pid, number: u32) -> io::Result<Option<Self>> {
        let file = fs::read_link(link)?;
        // The link's permissions show how the file was opened.
        let access = match fs::symlink_metadata(link)?.mode() & 0o600 {
            _ if file == Path::new("/dev/null") => return Ok(None),
            0o400 => Access::Read,
            0o200 => Access::Write,
            _ => return Ok(None),
        };
        Ok(Some(Self { process, number, file, access }))
    }

    pub(super) fn is_same_end(&self, other: &Self) -> bool {
        self.access == other.access && self.file.as_os_str() == other.file.as_os_str()
    }

    /// Whether these are the two ends of one pipe. The file's type comes last, because a network drive may block.
    pub(super) fn is_piped_to(&self, other: &Self) -> bool {
        let is_pipe = |link: &str| fs::metadata(link).map(|file| file.file_type().is_fifo());
        self.access != other.access
            && self.file.as_os_str() == other.file.as_os_str()
            && read(self.process, &format!("fd/{}", self.number), is_pipe) == Some(true)
    }
}

/// All open files of a process that may be the end of a pipe.
pub(super) fn descriptors(process: Pid) -> Vec<Descriptor> {
    let list = |folder: &str| {
        let mut found = Vec::new();
        for entry in fs::read_dir(folder)?.flatten() {
            let Some(number) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            match Descriptor::at(&entry.path(), process, number) {
                // The process has closed this file meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                descriptor => found.extend(descriptor?),
            }
        }
        Ok(found)
    };
    read(process, "fd", list).unwrap_or_default()
}

/// The standard output and the standard error of a process, except `/dev/null` and those that can't be seen.
pub(super) fn outputs(process: Pid) -> Vec<FileId> {
    let null = FileId::of("/dev/null").ok();
    let file = |number| read(process, &format!("fd/{number}"), FileId::of);
    [1, 2].into_iter().filter_map(file).filter(|file| Some(*file) != null).collect()
}

/// Whether the standard input of a process is a pipe, other than the one that it may have inherited from `dlock`.
pub(super) fn is_filter(process: Pid) -> bool {
    let Some(input) = read(process, "fd/0", |path| fs::read_link(path)) else { return false };
    input.to_string_lossy().starts_with("pipe:") && fs::read_link("/proc/self/fd/0").ok() != Some(input)
}

/// Whether bash has started a process through `nohup`. It passes the path of each program in the variable `_`.
pub(super) fn was_started_by_nohup(process: Pid) -> bool {
    let environment = read(process, "environ", |path| fs::read(path)).unwrap_or_default();
    environment.split(|byte| *byte == 0).any(|variable| variable.starts_with(b"_=") && variable.ends_with(b"/nohup"))
}

/// Reads an entry of a process in `/proc`.
fn read<T: Send>(process: Pid, entry: &str, read: impl Fn(&str) -> io::Result<T> + Sync) -> Option<T> {
    let path = format!("/proc/{process}/{entry}");
    match read(&path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => as_owner(process, || read(&path).ok()),
        result => result.ok(),
    }
}

/// Without `CAP_SYS_PTRACE`, which Docker drops by default, even root must read these entries as their owner. Linux
/// changes the effective ids of only one thread, which ends with the call.
#[cfg(target_os = "linux")]
fn as_owner<T: Send>(process: Pid, read: impl FnOnce() -> Option<T> + Send) -> Option<T> {
    use rustix::thread::{Gid, Uid, set_thread_res_gid, set_thread_res_uid};
    let owner = fs::metadata(format!("/proc/{process}")).ok()?;
    let read = || {
        set_thread_res_gid(None::<Gid>, Gid::from_raw(owner.gid()), None::<Gid>).ok()?;
        set_thread_res_uid(None::<Uid>, Uid::from_raw(owner.uid()), None::<Uid>).ok()?;
        read()
    };
    std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, read).ok()?.join().ok()?)
}

#[cfg(not(target_os = "linux"))]
fn as_owner<T>(_: Pid, _: impl FnOnce() -> Option<T>) -> Option<T> {
    None
}
