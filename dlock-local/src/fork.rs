//! Keeps SQLite's connections and the liveness files out of a forked child.
//!
//! A child can't use or close a copy of a connection: it lacks the file locks that SQLite remembers, and it may have
//! given the descriptors to other files. So a `fork` waits until no thread uses a lock file, and closes the
//! connections. The parent opens them again when it needs them. The child closes the liveness files before `fork`
//! returns, while the descriptors are certainly ours.

use crate::database::{Database, Identity};
use dlock_core::backend::{Process, locked};
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockWriteGuard, Weak};

// Threads lock these only in `without_fork`, so a child finds them unlocked.
static DATABASES: Mutex<Vec<Weak<Database>>> = Mutex::new(Vec::new());
static FILES: Mutex<Vec<File>> = Mutex::new(Vec::new());

thread_local! {
    static DELAYS_FORKS: Cell<bool> = const { Cell::new(false) };
    static FORKING: Cell<Option<RwLockWriteGuard<'static, ()>>> = const { Cell::new(None) };
}

/// A `fork` takes the write lock. The child's copy stays locked, so the child appends a gate of its own to the list.
struct Gate {
    process: Process,
    lock: RwLock<()>,
    child: OnceLock<Box<Gate>>,
}

fn gate() -> &'static RwLock<()> {
    static FIRST: OnceLock<Box<Gate>> = OnceLock::new();
    let new = || Box::new(Gate { process: Process::current(), lock: RwLock::default(), child: OnceLock::new() });
    let mut gate = FIRST.get_or_init(new);
    while !gate.process.is_current() {
        gate = gate.child.get_or_init(new);
    }
    &gate.lock
}

/// Registers the handlers, once for a process and its children.
pub(crate) fn watch() -> io::Result<()> {
    static STATUS: OnceLock<i32> = OnceLock::new();
    // The first gate registers a handler too, which is not allowed during a `fork`.
    gate();
    // SAFETY: The arguments are safe functions with the right signature. In the child, `in_child` only takes a free
    // mutex and closes files.
    #[allow(unsafe_code, reason = "neither the standard library nor rustix offers this call")]
    let register = || unsafe { libc::pthread_atfork(Some(before), Some(in_parent), Some(in_child)) };
    match *STATUS.get_or_init(register) {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

/// A thread that forks inside [`without_fork`], for example in a crash handler, must not wait for itself.
extern "C" fn before() {
    if !DELAYS_FORKS.get() {
        let _ = FORKING.try_with(|forking| {
            forking.set(Some(gate().write().unwrap_or_else(PoisonError::into_inner)));
            locked(&DATABASES).iter().filter_map(Weak::upgrade).for_each(|database| database.close_for_fork());
        });
    }
}

extern "C" fn in_parent() {
    drop(FORKING.try_with(Cell::take));
}

extern "C" fn in_child() {
    if let Ok(Some(parents_gate)) = FORKING.try_with(Cell::take) {
        std::mem::forget(parents_gate);
        locked(&FILES).clear();
    }
}

/// Makes each `fork` wait until `work` has ended. Calls may be nested, but `work` must not wait for another thread to
/// begin one.
pub(crate) fn without_fork<T>(work: impl FnOnce() -> T) -> T {
    struct Outermost;
    impl Drop for Outermost {
        fn drop(&mut self) {
            DELAYS_FORKS.set(false);
        }
    }
    let _entered = (!DELAYS_FORKS.replace(true)).then(|| (gate().read(), Outermost));
    work()
}

pub(crate) fn close_before_each_fork(database: &Arc<Database>) {
    without_fork(|| {
        let mut databases = locked(&DATABASES);
        databases.retain(|database| database.strong_count() > 0);
        databases.push(Arc::downgrade(database));
    });
}

/// Whether a parent had to keep this file open when it forked.
pub(crate) fn is_inherited(file: Identity) -> bool {
    without_fork(|| locked(&DATABASES).iter().filter_map(Weak::upgrade).any(|database| database.is_inherited(file)))
}

/// An open file that a forked child does not keep.
#[derive(Debug)]
pub(crate) struct OwnFile {
    descriptor: RawFd,
    process: Process,
}

impl OwnFile {
    pub(crate) fn new(file: File) -> Self {
        let descriptor = file.as_raw_fd();
        without_fork(|| locked(&FILES).push(file));
        Self { descriptor, process: Process::current() }
    }

    fn is(&self, file: &File) -> bool {
        self.process.is_current() && file.as_raw_fd() == self.descriptor
    }

    /// Fails in a forked child.
    pub(crate) fn with<T>(&self, call: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        without_fork(|| call(locked(&FILES).iter().find(|file| self.is(file)).ok_or(io::ErrorKind::NotFound)?))
    }
}

impl Drop for OwnFile {
    fn drop(&mut self) {
        without_fork(|| locked(&FILES).retain(|file| !self.is(file)));
    }
}
