//! Lets code that is generic over a [`LockBackend`] take the backend that a URL has selected.

use super::{Attempt, Capabilities, Lease, LockBackend, NoteStore, Parked, Request};
use crate::{Clock, Diagnosis, HolderId, LockInfo, LockKey, Result};
use futures_core::future::BoxFuture;
use futures_core::stream::BoxStream;
use std::sync::Arc;
use std::time::Duration;

/// Returns the backend's own futures. Most calls go through an `Arc`, and `async_trait` would allocate a second future
/// for each.
macro_rules! forward {
    ($($method:ident($($argument:ident: &$life:lifetime $type:ty),*) -> $output:ty;)*) => {
        $(fn $method<'this, $($life,)* 'future>(
            &'this self, $($argument: &$life $type),*
        ) -> BoxFuture<'future, Result<$output>>
        where
            'this: 'future,
            $($life: 'future,)*
        {
            (**self).$method($($argument),*)
        })*
    };
}

#[deny(clippy::missing_trait_methods)]
impl LockBackend for Arc<dyn LockBackend> {
    forward! {
        try_acquire(request: &'a Request) -> Attempt;
        acquire(request: &'a Request) -> Attempt;
        withdraw(request: &'a Request) -> ();
        inspect(key: &'a LockKey) -> LockInfo;
        break_lock(key: &'a LockKey, holder: &'b HolderId) -> bool;
        adopt(request: &'a Request, parked: &'b Parked) -> Option<Arc<dyn Lease>>;
        prolong(request: &'a Request, parked: &'b Parked) -> bool;
        prolong_at_least(request: &'a Request, parked: &'b Parked) -> bool;
        diagnose() -> Diagnosis;
        close() -> ();
    }

    fn name(&self) -> &'static str {
        (**self).name()
    }

    fn capabilities(&self) -> Capabilities {
        (**self).capabilities()
    }

    fn clock(&self) -> Clock {
        (**self).clock()
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        (**self).list(prefix)
    }

    fn can_park(&self) -> bool {
        (**self).can_park()
    }

    fn longest_parking(&self) -> Duration {
        (**self).longest_parking()
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        (**self).notes()
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        (**self).liveness_fd()
    }
}
