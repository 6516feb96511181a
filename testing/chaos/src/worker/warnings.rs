//! Records dlock's warnings, because a dropped guard can report a failure only in that way.

use crate::history::{AcquisitionId, Recorder, Timed, WorkerEvent, WorkerRecord};
use std::fmt::Write;
use std::sync::Arc;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

struct Warnings {
    process: AcquisitionId,
    recorder: Arc<Recorder>,
}

pub(super) fn record_all(process: AcquisitionId, recorder: Arc<Recorder>) {
    let of_dlock = Targets::new().with_target("dlock", Level::WARN);
    let subscriber = tracing_subscriber::registry().with(Warnings { process, recorder }).with(of_dlock);
    tracing::subscriber::set_global_default(subscriber).expect("a process runs one worker");
}

impl<S: Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
            let _ = write!(text, "{field}={value:?} ");
        });
        self.recorder.record(&Timed::now(WorkerRecord { id: self.process, event: WorkerEvent::Warned { text } }));
    }
}
