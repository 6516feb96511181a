//! [`Spares`]: a few further connections to a server, for commands that block.

use crate::address::Address;
use crate::context::Context;
use crate::socket::Socket;
use dlock_core::{Moment, locked};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const MOST: usize = 4;
/// A wait that is given up closes its connection. This pause between new ones keeps short waits from flooding the server.
const OPENING_PAUSE: Duration = Duration::from_millis(500);

pub(crate) struct Spares {
    idle: Mutex<Vec<Spare>>,
    room: Arc<Semaphore>,
    next_opening: Mutex<Moment>,
}

pub(crate) struct Spare {
    pub(crate) socket: Socket,
    _permit: OwnedSemaphorePermit,
}

impl Spares {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            idle: Mutex::default(),
            room: Arc::new(Semaphore::new(MOST)),
            next_opening: Mutex::new(Moment::MIN),
        })
    }

    /// Returns `None` if all connections are in use, or if none can be opened now.
    ///
    /// # Cancel safety
    /// Cancel-safe: a connection that is being opened goes to the next caller.
    pub(crate) async fn take(self: &Arc<Self>, context: &Arc<Context>, address: &Address) -> Option<Spare> {
        if locked(&self.idle).is_empty() {
            let _permit = self.admit(context.clock.now())?;
            let this = self.clone();
            let own = context.clone();
            let address = address.clone();
            let opening = context.detached(async move {
                let socket = own.within(own.answer_by(), own.dialer.dial(&address, drop)).await?;
                this.put_back(Spare { socket, _permit });
                Ok(())
            });
            opening
                .await
                .inspect_err(|error| tracing::debug!(%error, "could not open a connection for a waiter"))
                .ok()?;
        }
        locked(&self.idle).pop()
    }

    fn admit(&self, now: Moment) -> Option<OwnedSemaphorePermit> {
        let mut next_opening = locked(&self.next_opening);
        let permit = self.room.clone().try_acquire_owned().ok().filter(|_| now >= *next_opening)?;
        *next_opening = now + OPENING_PAUSE;
        Some(permit)
    }

    /// The connection must have no request in flight.
    pub(crate) fn put_back(&self, spare: Spare) {
        locked(&self.idle).push(spare);
    }
}
