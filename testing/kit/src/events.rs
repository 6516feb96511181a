//! Collects the events that the library logs on this thread, from the level `INFO` up. All tests of core use it.
#![allow(clippy::unwrap_used, reason = "only tests use it")]

use std::cell::RefCell;
use std::fmt::{Debug, Write};
use std::sync::{Arc, Mutex, Once};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

thread_local! {
    static EVENTS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Returns the events since the last call, as `LEVEL message name=value`. The first call starts the collection.
pub fn take() -> Vec<String> {
    // A subscriber for one thread would miss the events that another test has reached first.
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        tracing::subscriber::set_global_default(Collector(None)).unwrap();
        tracing::callsite::rebuild_interest_cache();
    });
    EVENTS.take()
}

/// Like [`take`], but returns only the warnings.
pub fn warnings() -> Vec<String> {
    take().into_iter().filter(|event| event.starts_with("WARN")).collect()
}

/// Returns the first event with this beginning, and discards all others.
#[track_caller]
pub fn expect(beginning: &str) -> String {
    let events = take();
    let found = events.iter().find(|event| event.starts_with(beginning));
    found.unwrap_or_else(|| panic!("no event {beginning:?} in {events:#?}")).clone()
}

/// Returns the events of `program`, including those of the threads that the library starts for it.
pub fn of_all_threads(program: impl FnOnce()) -> Vec<String> {
    take();
    let events = Arc::<Mutex<Vec<String>>>::default();
    tracing::subscriber::with_default(Collector(Some(events.clone())), program);
    std::mem::take(&mut events.lock().unwrap())
}

/// Without a list of its own, it uses that of the thread.
struct Collector(Option<Arc<Mutex<Vec<String>>>>);

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = event.metadata().level().to_string();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => write!(line, " {value:?}").unwrap(),
            name => write!(line, " {name}={value:?}").unwrap(),
        });
        match &self.0 {
            Some(events) => events.lock().unwrap().push(line),
            None => EVENTS.with_borrow_mut(|events| events.push(line)),
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
