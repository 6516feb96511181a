//! [`Bell`]: wakes an event loop without the GIL.

use crate::error::{Raises, unexpected};
use crate::process::ProcessBound;
use dlocks::backend::locked;
use pyo3::prelude::*;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};

/// A socket that is readable while calls need a poll. All calls of a loop share it, so waiters cost no descriptors.
#[pyclass(frozen)]
pub(crate) struct Bell(ProcessBound<Arc<Shared>>);

struct Shared {
    sender: UnixDatagram,
    receiver: UnixDatagram,
    woken: Mutex<Vec<u64>>,
}

#[pymethods]
impl Bell {
    #[new]
    fn new() -> Raises<Self> {
        let (sender, receiver) = UnixDatagram::pair().map_err(unexpected)?;
        receiver.set_nonblocking(true).map_err(unexpected)?;
        Ok(Self(ProcessBound::new(Arc::new(Shared { sender, receiver, woken: Mutex::default() }))))
    }

    fn fileno(&self) -> Raises<RawFd> {
        Ok(self.0.get()?.receiver.as_raw_fd())
    }

    /// Returns the ids of the calls that were woken since the last time.
    fn take(&self) -> Vec<u64> {
        let Ok(shared) = self.0.get() else { return Vec::new() };
        let _ = shared.receiver.recv(&mut [0]);
        std::mem::take(&mut locked(&shared.woken))
    }
}

impl Bell {
    pub(crate) fn waker(&self, id: u64) -> dlocks::Result<Waker> {
        Ok(Arc::new(CallWaker { shared: self.0.get()?.clone(), id }).into())
    }
}

struct CallWaker {
    shared: Arc<Shared>,
    id: u64,
}

impl Wake for CallWaker {
    fn wake(self: Arc<Self>) {
        let mut woken = locked(&self.shared.woken);
        woken.push(self.id);
        let is_first = woken.len() == 1;
        drop(woken);
        if is_first {
            // Each `take` reads a byte and allows one more, so the socket is never full.
            let _ = self.shared.sender.send(&[0]);
        }
    }
}
