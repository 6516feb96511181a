//! [`Waking`]: how a client's waiters learn of their turn.

use crate::bells::Bells;
use crate::listen::Listener;
use std::sync::Arc;

/// Waiters poll if the client has neither of the two.
#[derive(Debug, Default)]
pub struct Waking {
    pub(crate) listener: Option<Listener>,
    pub(crate) bells: Option<Arc<Bells>>,
}

impl Waking {
    pub(crate) fn close(&self) {
        self.listener.iter().for_each(Listener::close);
        self.bells.iter().for_each(|bells| bells.close());
    }
}

impl Drop for Waking {
    fn drop(&mut self) {
        self.close();
    }
}
