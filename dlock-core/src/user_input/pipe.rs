//! [`Pipe`]: a file whose read blocks until another program writes, which may be never.

use crate::types::mutex::locked;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};

/// The unfinished reads by device and inode. A pipe gives its content only once, so a retry must continue the earlier
/// read.
static READS: Mutex<BTreeMap<(u64, u64), Content>> = Mutex::new(BTreeMap::new());

type Content = Arc<OnceLock<Result<Vec<u8>, io::ErrorKind>>>;

/// A pipe or a terminal that the thread `dlock-pipe` reads. A blocking task would keep the runtime from shutting down.
pub(crate) struct Pipe {
    id: (u64, u64),
    content: Content,
    /// Whether the caller has started the read.
    pub(super) is_new: bool,
}

impl Pipe {
    /// Starts to read, or joins an unfinished read. `None` for an ordinary file.
    pub(super) fn open(path: &Path, read: fn(&Path) -> io::Result<Vec<u8>>) -> Option<Self> {
        let id = id_of(path)?;
        let mut reads = locked(&READS);
        let is_new = !reads.contains_key(&id);
        let content = reads.entry(id).or_default().clone();
        if is_new {
            let (path, result) = (path.to_owned(), content.clone());
            let thread = std::thread::Builder::new().name("dlock-pipe".to_owned());
            if let Err(error) = thread.spawn(move || result.set(read(&path).map_err(|error| error.kind()))) {
                content.get_or_init(|| Err(error.kind()));
            }
        }
        Some(Self { id, content, is_new })
    }

    pub(super) fn content(&self) -> Option<io::Result<Vec<u8>>> {
        Some(self.content.get()?.clone().map_err(Into::into))
    }

    /// Forgets the content, so that the next caller reads the pipe again.
    pub(crate) fn finish(&self) {
        locked(&READS).remove(&self.id);
    }
}

#[cfg(unix)]
fn id_of(path: &Path) -> Option<(u64, u64)> {
    use std::os::unix::fs::MetadataExt;
    path.metadata().ok().filter(|file| !file.is_file() && !file.is_dir()).map(|file| (file.dev(), file.ino()))
}

#[cfg(not(unix))]
fn id_of(_: &Path) -> Option<(u64, u64)> {
    None
}
