//! [`with_thread_locals`]: lets a destructor log.
//!
//! A thread-local variable may own a guard, or a runtime with its tasks, and drops them when its thread ends. The usual
//! subscribers of `tracing` panic then, because their own thread-local variables are gone. No call tells whether a
//! thread has reached that point.

use super::runtime::{callers_subscriber, is_in_running_runtime};
use crate::locked;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// The subscriber may need a lock that the calling thread holds, such as that of the standard output.
const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// Runs `work` on this thread if a runtime is running here, and otherwise waits for it on a new thread.
pub(crate) fn with_thread_locals(work: impl FnOnce() + Send + 'static) {
    if is_in_running_runtime() { work() } else { on_new_thread(Box::new(work)) }
}

struct Errand {
    work: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    is_done: Mutex<bool>,
    changed: Condvar,
}

impl Errand {
    fn run(&self) {
        let work = locked(&self.work).take();
        work.into_iter().for_each(|work| work());
        *locked(&self.is_done) = true;
        self.changed.notify_one();
    }
}

fn on_new_thread(work: Box<dyn FnOnce() + Send>) {
    let errand = Arc::new(Errand { work: Mutex::new(Some(work)), is_done: Mutex::new(false), changed: Condvar::new() });
    let subscriber = callers_subscriber();
    let shared = errand.clone();
    let run = move || {
        let _subscriber = subscriber.as_ref().map(tracing::dispatcher::set_default);
        shared.run();
    };
    if std::thread::Builder::new().name("dlock-drop".to_owned()).spawn(run).is_err() {
        errand.run();
    }
    drop(errand.changed.wait_timeout_while(locked(&errand.is_done), LONGEST_WAIT, |is_done| !*is_done));
}
