//! [`Waking`]: how a client's waiters learn of their turn.

use crate::bells::Bells;
use crate::dialect::Dialect;
use crate::listen::Listener;
use std::sync::Arc;

/// Waiters poll if the client has neither of the two.
#[derive(Debug)]
pub struct Waking<DB: Dialect> {
    pub(crate) listener: Option<Listener>,
    pub(crate) bells: Option<Arc<Bells<DB>>>,
}

impl<DB: Dialect> Waking<DB> {
    pub(crate) fn close(&self) {
        self.listener.iter().for_each(Listener::close);
        self.bells.iter().for_each(|bells| bells.close());
    }
}

impl<DB: Dialect> Drop for Waking<DB> {
    fn drop(&mut self) {
        self.close();
    }
}
