//! Keeps dlock's warnings until a Python thread passes them to `logging`.

use crate::call::Call;
use dlocks::backend::{Process, locked};
use pyo3::prelude::*;
use std::fmt::{Debug, Write};
use std::sync::{Mutex, Once, OnceLock};
use tokio::sync::Notify;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// Limits the memory while the interpreter hangs.
const MAX_RECORDS: usize = 10_000;

/// The name of a level in `logging`, and a message.
type Record = (&'static str, String);

struct Log {
    process: Process,
    records: Mutex<Vec<Record>>,
    added: Notify,
    /// A forked child starts its own log, because it may have inherited a locked mutex.
    of_child: OnceLock<Box<Log>>,
}

impl Log {
    fn current() -> &'static Self {
        static FIRST: OnceLock<Box<Log>> = OnceLock::new();
        let mut log = FIRST.get_or_init(Self::boxed);
        while !log.process.is_current() {
            log = log.of_child.get_or_init(Self::boxed);
        }
        log
    }

    fn boxed() -> Box<Self> {
        let process = Process::current();
        Box::new(Self { process, records: Mutex::default(), added: Notify::new(), of_child: OnceLock::new() })
    }
}

struct Collector;

impl<S: Subscriber> Layer<S> for Collector {
    /// Python has no use for spans.
    fn enabled(&self, metadata: &tracing::Metadata<'_>, _: Context<'_, S>) -> bool {
        !metadata.is_span()
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut message = String::new();
        let mut fields = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(message, "{value:?}"),
                name => write!(fields, " {name}={value:?}"),
            };
        });
        let log = Log::current();
        let mut records = locked(&log.records);
        match records.len() {
            ..MAX_RECORDS => records.push((event.metadata().level().as_str(), message + &fields)),
            MAX_RECORDS => records.push(("WARN", "further messages were dropped, because Python was busy".to_owned())),
            _ => {}
        }
        log.added.notify_one();
    }
}

/// Starts to collect the events of dlock's crates. Those of the drivers could contain secrets.
pub(crate) fn collect() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let filter = Targets::new().with_target("dlock", Level::INFO);
        let _ = tracing::subscriber::set_global_default(tracing_subscriber::registry().with(Collector).with(filter));
    });
}

#[pyfunction]
pub(crate) fn log_has_records() -> Call {
    Call::new(async {
        Log::current().added.notified().await;
        Ok(())
    })
}

#[pyfunction]
pub(crate) fn take_log() -> Vec<Record> {
    std::mem::take(&mut locked(&Log::current().records))
}
