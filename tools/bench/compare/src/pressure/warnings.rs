//! Counts the warnings and errors in the log, and prints the first few.

use dlock_bench::Result;
use std::fmt::Debug;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

const PRINTED: usize = 3;

static COUNT: AtomicUsize = AtomicUsize::new(0);

struct Counter;

pub(super) fn start_counting() -> Result<()> {
    Ok(tracing::subscriber::set_global_default(Counter)?)
}

/// Returns the count, and counts from zero again.
pub(super) fn take() -> usize {
    COUNT.swap(0, Relaxed)
}

impl Subscriber for Counter {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        if COUNT.fetch_add(1, Relaxed) < PRINTED {
            let mut line = format!("  warning of {}:", event.metadata().target());
            event.record(&mut |field: &Field, value: &dyn Debug| line += &format!(" {field}={value:?}"));
            eprintln!("{line}");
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
