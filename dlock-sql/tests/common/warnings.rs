//! Collects the warnings of each thread. On a runtime with one thread, these are the warnings of one test.

use std::cell::RefCell;
use std::fmt::{Debug, Write};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

thread_local! {
    static WARNINGS: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Returns one line for each of dlock's warnings since the last call. The first call starts the collection.
pub fn take() -> String {
    // Another test may have been first.
    let _ = tracing::subscriber::set_global_default(Collector);
    WARNINGS.take()
}

struct Collector;

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::WARN && metadata.target().starts_with("dlock")
    }

    fn event(&self, event: &Event<'_>) {
        WARNINGS.with_borrow_mut(|text| {
            event.record(&mut |field: &Field, value: &dyn Debug| write!(text, "{field}={value:?} ").unwrap());
            text.push('\n');
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
