//! [`Call`]: a future that Python polls.

use crate::bell::Bell;
use crate::error::{Raises, unexpected, without_panic};
use crate::process::ProcessBound;
use dlocks::backend::locked;
use dlocks::{Clock, Error, ErrorKind, Result};
use futures_util::future::BoxFuture;
use pyo3::prelude::*;
use serde::Serialize;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// Does nothing before its first poll. The result is JSON.
#[pyclass(frozen)]
pub(crate) struct Call(ProcessBound<Mutex<State>>);

enum State {
    Pending(BoxFuture<'static, Result<String>>),
    Ready(Result<String>),
    Dropped,
}

impl Call {
    pub(crate) fn new<T: Serialize>(future: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        let future = async { serde_json::to_string(&future.await?).map_err(unexpected) };
        Self(ProcessBound::new(Mutex::new(State::Pending(Box::pin(future)))))
    }

    fn poll_with(&self, waker: &Waker) -> Result<bool> {
        let mut state = locked(self.0.get()?);
        if let State::Pending(future) = &mut *state {
            *state = match without_panic(|| Ok(future.as_mut().poll(&mut Context::from_waker(waker)))) {
                Ok(Poll::Pending) => return Ok(false),
                Ok(Poll::Ready(result)) => State::Ready(result),
                Err(panic) => State::Ready(Err(panic)),
            };
        }
        Ok(true)
    }
}

#[pymethods]
impl Call {
    /// Returns whether the call has ended. If not, `bell` reports `id` when the call needs another poll.
    fn poll(&self, bell: &Bell, id: u64) -> Raises<bool> {
        Ok(self.poll_with(&bell.waker(id)?)?)
    }

    /// Polls without the GIL for up to `millis`, and returns whether the call has ended.
    fn block(&self, py: Python<'_>, millis: u32) -> Raises<bool> {
        py.detach(|| {
            let end = Instant::now() + Duration::from_millis(millis.into());
            let waker = Arc::new(ThreadWaker(thread::current())).into();
            while !self.poll_with(&waker)? {
                let Some(left) = end.checked_duration_since(Instant::now()) else { return Ok(false) };
                thread::park_timeout(left);
            }
            Ok(true)
        })
    }

    fn result(&self) -> Raises<String> {
        let state = std::mem::replace(&mut *locked(self.0.get()?), State::Dropped);
        match state {
            State::Ready(result) => Ok(result?),
            _ => Err(Error::new(ErrorKind::Unexpected, "the call has no result").into()),
        }
    }

    /// Drops the future now, because a traceback may keep this object alive. It can be the callback of a weak
    /// reference.
    #[pyo3(signature = (_owner = None, /))]
    fn cancel(&self, _owner: Option<&Bound<'_, PyAny>>) {
        let _ = without_panic(|| self.0.get().map(|state| *locked(state) = State::Dropped));
    }
}

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Returns `None` if the future takes longer than `limit`.
pub(crate) async fn within<T>(limit: Option<Duration>, future: impl Future<Output = T> + Send) -> Option<T> {
    let Some(limit) = limit else { return Some(future.await) };
    let clock = Clock::system();
    clock.timeout_at(clock.now() + limit, future).await
}
