//! [`Task`]: the task of a background leader or of a spawned job. It waits for a lock, works under it, and starts
//! again.

use crate::api::body::until_lost;
use crate::client::cleanups::Selection;
use crate::client::leaving::Leaving;
use crate::{BoxFuture, Error, ErrorKind, Held, LockKey, Locks, Moment, Result};
use futures_util::FutureExt;
use std::any::Any;
use std::error::Error as StdError;
use std::fmt::Display;
use std::future::pending;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

#[derive(Clone, Debug)]
pub(crate) enum State {
    Waiting,
    Working(Held),
    /// The task's last withdrawal or release may still be running.
    Ended(Result<()>, Option<Leaving>),
}

/// How the work says that it has ended.
#[derive(Clone, Debug)]
pub enum End {
    /// The work is done.
    Succeeded,
    /// The work has failed by itself.
    Failed {
        /// For the log alone, because it may contain secrets.
        log: String,
        /// For the history.
        detail: String,
    },
    /// Something else has ended the work, such as a shutdown.
    Interrupted,
}

/// One call of the work.
type Running = BoxFuture<End>;

/// The user's work.
pub(crate) struct Work {
    call: Box<dyn FnMut(Held) -> Running + Send>,
    may_be_dropped: bool,
}

impl Work {
    pub(crate) fn new<Fut, E>(mut work: impl FnMut(Held) -> Fut + Send + 'static) -> Self
    where
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + 'static,
    {
        let failed = |error: E| End::Failed { log: with_sources(&error), detail: String::new() };
        Self::reporting(move |held| work(held).map(move |ended| ended.map_or_else(failed, |()| End::Succeeded)))
    }

    pub(crate) fn reporting<Fut>(mut work: impl FnMut(Held) -> Fut + Send + 'static) -> Self
    where
        Fut: Future<Output = End> + Send + 'static,
    {
        Self { call: Box::new(move |held| work(held).boxed()), may_be_dropped: true }
    }

    /// The task awaits this work even after its lock is lost.
    pub(crate) fn uninterrupted(self) -> Self {
        Self { may_be_dropped: false, ..self }
    }

    pub(crate) fn may_be_dropped(&self) -> bool {
        self.may_be_dropped
    }
}

/// An error with its causes. `Display` offers no way to them, so this knows the usual types.
fn with_sources(error: &(impl Display + 'static)) -> String {
    let any: &dyn Any = error;
    let boxed = any.downcast_ref::<Box<dyn StdError + Send + Sync>>().map(|error| error.source());
    let local = || any.downcast_ref::<Box<dyn StdError>>().map(|error| error.source());
    let of_io = || any.downcast_ref::<std::io::Error>().map(StdError::source);
    let own = || any.downcast_ref::<Error>().map(StdError::source);
    let first = boxed.or_else(local).or_else(of_io).or_else(own).flatten();
    let sources = std::iter::successors(first, |error| (*error).source()).map(ToString::to_string);
    // With `#`, the errors of anyhow and eyre show their causes.
    sources.fold(
        format!("{error:#}"),
        |text, source| if text.ends_with(&source) { text } else { format!("{text}: {source}") },
    )
}

/// How one call of the work has ended.
pub(crate) enum Ended {
    Returned,
    Failed {
        log: String,
        detail: String,
    },
    Panicked,
    /// The lock was lost, the task was aborted, or the work was interrupted.
    Dropped,
}

/// The handle of the task.
#[derive(Clone, Debug)]
pub(crate) struct Task {
    pub(super) state: watch::Receiver<State>,
    /// The task starts no further work.
    stop: CancellationToken,
    /// The task also drops its present work.
    pub(super) abort: CancellationToken,
}

/// What the task knows of its handles.
pub(crate) struct Control {
    locks: Locks,
    report: watch::Sender<State>,
    pub(crate) stop: CancellationToken,
    pub(super) abort: CancellationToken,
}

impl Task {
    /// Runs `serve` on the program's tokio runtime, unless there is none or `is_on_client` is set. [`left`](Self::left)
    /// waits for the cleanups of `key`.
    pub(crate) fn spawn<Fut>(
        locks: &Locks,
        key: Option<LockKey>,
        is_on_client: bool,
        serve: impl FnOnce(Control) -> Fut,
    ) -> Self
    where
        Fut: Future<Output = Result<()>> + Send + 'static,
    {
        let (report, state) = watch::channel(State::Waiting);
        let abort = CancellationToken::new();
        let stop = abort.child_token();
        let task = Self { state, stop: stop.clone(), abort: abort.clone() };
        let runtime = locks.runtime();
        if let Err(error) = runtime.check() {
            report.send_replace(State::Ended(Err(error), None));
            return task;
        }
        let served = serve(Control { locks: locks.clone(), report: report.clone(), stop, abort });
        let store = locks.0.store.clone();
        let run = served.map(move |ended| {
            let leaving = match &ended {
                // The leader's release has already waited for this outage.
                Err(error) if error.may_pass() => None,
                _ => key.and_then(|key| Leaving::of(&store, &key, Selection::ALL)),
            };
            report.send_replace(State::Ended(ended, leaving));
        });
        match runtime.for_work() {
            Some(program) if !is_on_client => drop(program.spawn(run)),
            _ => {
                // After `close`, the task must still report how it has ended.
                let thread = runtime.keep();
                runtime.spawn(run.map(move |()| drop(thread)));
            }
        }
        task
    }

    pub(crate) fn ask_to_stop(&self) {
        self.stop.cancel();
    }

    pub(crate) async fn ended(&self) {
        let mut state = self.state.clone();
        while state.changed().await.is_ok() {}
    }

    /// Waits until the task has ended and has left the store's queue, and returns its result. `time_up` limits only the
    /// wait for the store (rule T9).
    pub(crate) async fn left(&self, time_up: Moment) -> Result<()> {
        self.ended().await;
        let State::Ended(result, leaving) = self.state.borrow().clone() else {
            return Err(Error::new(ErrorKind::Closed, "the tokio runtime of this background task has shut down"));
        };
        if let Some(leaving) = leaving {
            leaving.wait_at_shutdown(time_up).await;
        }
        result
    }
}

impl Drop for Control {
    /// A runtime that ends may drop the task during its work. The task's handles must not keep the `Held` of that work,
    /// or the exit would take it for a thread that still runs.
    fn drop(&mut self) {
        self.report.send_if_modified(|state| {
            let is_working = matches!(state, State::Working(_));
            if is_working {
                *state = State::Waiting;
            }
            is_working
        });
    }
}

impl Control {
    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    pub(crate) fn unless_stopped<F: Future>(&self, future: F) -> impl Future<Output = Option<F::Output>> {
        self.stop.run_until_cancelled(future)
    }

    /// Waits for a `step` in the store. Once the task must stop, the step has only the time that the calls of a
    /// shutdown share (rule T9).
    pub(crate) async fn wait_for_store<F: Future + Unpin>(&self, key: &LockKey, mut step: F) -> Option<F::Output> {
        match self.stop.run_until_cancelled(&mut step).await {
            None => self.locks.0.store.shutdown.wait(Some(key), step).await,
            output => output,
        }
    }

    /// Returns early if the task must stop, and fails if the client is closed.
    pub(crate) async fn sleep(&self, time: Duration) -> Result<()> {
        self.sleep_until(self.locks.clock().now() + time).await
    }

    pub(crate) async fn sleep_until(&self, moment: Moment) -> Result<()> {
        let store = &self.locks.0.store;
        // With a pause of zero, a loop would never let the runtime's other tasks run.
        tokio::task::yield_now().await;
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Ok(()),
            () = store.before_close.wait() => Err(Error::closed()),
            () = store.clock.sleep_until(moment) => store.check_open(),
        }
    }

    /// Calls the work once, in `span`, unless the lock is already lost.
    pub(crate) async fn work(&self, work: &mut Work, held: Held, span: Span) -> Ended {
        self.report.send_replace(State::Working(held.clone()));
        let watched = held.clone();
        let may_be_dropped = work.may_be_dropped || !held.is_valid();
        let lost = async { if may_be_dropped { watched.lost().await } else { pending().await } };
        let running = until_lost(lost, &mut work.call, held, |end| !matches!(end, End::Succeeded));
        let ended = self.abort.run_until_cancelled(running.instrument(span)).await;
        self.report.send_replace(State::Waiting);
        if matches!(ended, Some(Ok(Ok(End::Failed { .. }) | Err(_)))) {
            watched.stop_loose_work();
        }
        match ended {
            Some(Ok(Ok(End::Succeeded))) => Ended::Returned,
            Some(Ok(Ok(End::Failed { log, detail }))) => Ended::Failed { log, detail },
            Some(Ok(Err(_))) => Ended::Panicked,
            Some(Ok(Ok(End::Interrupted)) | Err(_)) | None => Ended::Dropped,
        }
    }
}
