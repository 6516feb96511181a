//! [`Assisted`]: a request that its caller polls, and that the client's runtime polls too if the caller does not.
//!
//! A program may stop polling a future, as a buffered stream does while it works on an item. Such a request would keep
//! its slot and its connection, and the limiter would take that time for the store's (rules T4 and K5). A task for each
//! request would cost a tenth of the rate, and would make a caller on another runtime depend on the client's.

use super::call::{Calls, log_unreceived};
use super::cleanups::Cleanup;
use crate::time::timers::Timer;
use crate::{BoxFuture, Clock, Result, locked};
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// A caller that was woken has this long to poll its request.
const GRACE: Duration = Duration::from_millis(10);

pub(super) struct Assisted<T> {
    state: Arc<CallState<T>>,
    signal: Arc<Signal<T>>,
}

struct CallState<T> {
    stage: Mutex<CallStage<T>>,
    /// The last field, so that it outlasts an unreceived result, which starts a release when it is dropped.
    cleanup: OnceLock<Cleanup>,
}

enum CallStage<T> {
    /// `close` waits for the token.
    Running(BoxFuture<Result<T>>, TaskTrackerToken),
    /// One of the two tasks polls the request just now.
    Polled,
    Done(std::thread::Result<Result<T>>),
    Received,
}

/// The waker of the request, which wakes both tasks.
struct Signal<T> {
    /// Weak, because the request owns clones of its waker.
    state: Weak<CallState<T>>,
    tasks: Mutex<Pollers>,
    clock: Clock,
    runtime: Handle,
    tracker: TaskTracker,
}

struct Pollers {
    caller: Waker,
    assistant: Assistant,
}

enum Assistant {
    /// The caller has polled since the last wake.
    Unneeded,
    /// The timer starts the assistant, unless the caller polls before.
    Due(#[expect(dead_code, reason = "dropping the timer cancels it")] Timer),
    Started(Waker),
}

impl<T: Send + 'static> Assisted<T> {
    pub(super) fn new(request: BoxFuture<Result<T>>, calls: &Calls, runtime: Handle) -> Self {
        let stage = Mutex::new(CallStage::Running(request, calls.tracker.token()));
        let state = Arc::new(CallState { stage, cleanup: OnceLock::new() });
        let signal = Arc::new(Signal {
            state: Arc::downgrade(&state),
            tasks: Mutex::new(Pollers { caller: Waker::noop().clone(), assistant: Assistant::Unneeded }),
            clock: calls.clock.clone(),
            runtime,
            tracker: calls.tracker.clone(),
        });
        Self { state, signal }
    }

    /// Polls the request for its caller.
    pub(super) fn poll(&self, context: &Context<'_>) -> Poll<Result<T>> {
        let mut tasks = locked(&self.signal.tasks);
        tasks.caller.clone_from(context.waker());
        if matches!(tasks.assistant, Assistant::Due(_)) {
            tasks.assistant = Assistant::Unneeded;
        }
        drop(tasks);
        std::task::ready!(self.advance(context));
        let CallStage::Done(result) = std::mem::replace(&mut *locked(&self.state.stage), CallStage::Received) else {
            unreachable!("only the caller receives the result")
        };
        Poll::Ready(result.unwrap_or_else(|panic| resume_unwind(panic)))
    }

    /// The caller has gone, so the client's runtime finishes the request, and drops its result.
    pub(super) fn leave(self, cleanup: Option<Cleanup>) {
        if let Some(cleanup) = cleanup {
            self.state.cleanup.get_or_init(|| cleanup);
        }
        locked(&self.signal.tasks).caller = Waker::noop().clone();
        self.start_assistant();
    }

    /// Polls the request without a mutex, because a waker that it calls may need a lock that the other task has.
    fn advance(&self, context: &Context<'_>) -> Poll<()> {
        let mut stage = locked(&self.state.stage);
        let (mut request, in_flight) = match std::mem::replace(&mut *stage, CallStage::Polled) {
            CallStage::Running(request, in_flight) => (request, in_flight),
            CallStage::Polled => {
                drop(stage);
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            ended => {
                *stage = ended;
                return Poll::Ready(());
            }
        };
        drop(stage);
        let waker = self.signal.clone().into();
        let poll = || request.as_mut().poll(&mut Context::from_waker(&waker));
        let result = match catch_unwind(AssertUnwindSafe(poll)) {
            Ok(Poll::Pending) => {
                *locked(&self.state.stage) = CallStage::Running(request, in_flight);
                return Poll::Pending;
            }
            Ok(Poll::Ready(result)) => Ok(result),
            Err(panic) => Err(panic),
        };
        drop(request);
        *locked(&self.state.stage) = CallStage::Done(result);
        Poll::Ready(())
    }

    /// The runtime's task keeps the request alive. If the runtime has shut down, nothing does.
    fn start_assistant(self) {
        let mut tasks = locked(&self.signal.tasks);
        if matches!(tasks.assistant, Assistant::Started(_)) {
            return;
        }
        tasks.assistant = Assistant::Started(Waker::noop().clone());
        drop(tasks);
        let in_flight = self.signal.tracker.token();
        let runtime = self.signal.runtime.clone();
        let assist: BoxFuture<()> = Box::pin(async move {
            self.assist().await;
            drop(in_flight);
        });
        runtime.spawn(assist);
    }

    async fn assist(self) {
        poll_fn(|context| {
            locked(&self.signal.tasks).assistant = Assistant::Started(context.waker().clone());
            self.advance(context)
        })
        .await;
        let caller = locked(&self.signal.tasks).caller.clone();
        caller.wake();
        if let Some(mut state) = Arc::into_inner(self.state)
            && let Ok(CallStage::Done(Ok(Err(error)))) = state.stage.get_mut()
        {
            log_unreceived(error);
        }
    }
}

impl<T: Send + 'static> Wake for Signal<T> {
    fn wake(self: Arc<Self>) {
        let mut tasks = locked(&self.tasks);
        let caller = tasks.caller.clone();
        match &tasks.assistant {
            Assistant::Started(assistant) => {
                let assistant = assistant.clone();
                drop(tasks);
                assistant.wake();
            }
            Assistant::Unneeded => {
                let late = Arc::new(LateCaller(Arc::downgrade(&self)));
                tasks.assistant = Assistant::Due(self.clock.wake_at(self.clock.now() + GRACE, late.into()));
                drop(tasks);
            }
            Assistant::Due(_) => drop(tasks),
        }
        caller.wake();
    }
}

/// Runs on the timer thread.
struct LateCaller<T>(Weak<Signal<T>>);

impl<T: Send + 'static> Wake for LateCaller<T> {
    fn wake(self: Arc<Self>) {
        if let Some(signal) = self.0.upgrade()
            && let Some(state) = signal.state.upgrade()
        {
            Assisted { state, signal }.start_assistant();
        }
    }
}
