//! Turns errors and panics into the exceptions of `dlocks._errors`.

use crate::process::with_thread_locals;
use dlocks::{Error, ErrorKind, LostCause, Ttl};
use pyo3::prelude::*;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

/// An error on its way to Python.
pub(crate) struct Raised(Error);

pub(crate) type Raises<T> = Result<T, Raised>;

impl From<Error> for Raised {
    fn from(error: Error) -> Self {
        Self(error)
    }
}

impl From<Raised> for PyErr {
    fn from(Raised(error): Raised) -> Self {
        let arguments = (
            format!("{:?}", error.kind()),
            error.chain(),
            error.is_retryable(),
            error.lost_cause().map(LostCause::as_str),
            error.lock_info().and_then(|info| serde_json::to_string(info).ok()),
        );
        Python::attach(|py| {
            let exception =
                py.import("dlocks._errors").and_then(|errors| errors.call_method1("from_native", arguments));
            exception.map_or_else(|failure| failure, PyErr::from_value)
        })
    }
}

/// Puts the name of a Python argument in front of an error's message.
pub(crate) fn in_argument(name: &str) -> impl Fn(Error) -> Error {
    move |error| Error::new(error.kind(), format!("{name}: {}", error.chain()))
}

/// Names an argument that is longer than any store keeps a lock without its holder.
pub(crate) fn check_parking_time(name: &str, time: Duration) -> dlocks::Result<()> {
    Ttl::new(time.max(Ttl::DEFAULT.get())).map(drop).map_err(in_argument(name))
}

/// PyO3 would raise a panic as a `BaseException`, which `except Exception` misses.
pub(crate) fn without_panic<T: Send>(work: impl FnOnce() -> dlocks::Result<T> + Send) -> dlocks::Result<T> {
    catch_unwind(AssertUnwindSafe(|| with_thread_locals(work))).unwrap_or_else(|_| {
        Err(Error::new(ErrorKind::Unexpected, "dlock has failed internally; the details are on standard error"))
    })
}

pub(crate) fn unexpected(source: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::new(ErrorKind::Unexpected, "the call failed within this process").with_source(source)
}
