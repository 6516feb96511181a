//! A subscriber that keeps every span and event of the process, also those of the drivers.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex, Once};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

/// A span or an event.
#[derive(Clone, Debug)]
pub(crate) struct Seen {
    /// `event` for an event.
    pub(crate) name: &'static str,
    pub(crate) level: Level,
    pub(crate) fields: BTreeMap<&'static str, String>,
    /// The spans around this one as they began, the innermost first.
    pub(crate) parents: Vec<Seen>,
    pub(crate) is_closed: bool,
}

impl Seen {
    pub(crate) fn field(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", |value| value.trim_matches('"'))
    }

    pub(crate) fn path(&self) -> Vec<&str> {
        self.parents.iter().map(|parent| parent.name).collect()
    }

    fn record(&mut self, field: &Field, value: &dyn Debug) {
        // A subscriber that prints its spans would show both values.
        self.fields.entry(field.name()).or_default().push_str(&format!("{value:?}"));
    }
}

type Shared = Arc<Mutex<Seen>>;

static SEEN: Mutex<Vec<Shared>> = Mutex::new(Vec::new());

pub(crate) fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED
        .call_once(|| tracing::subscriber::set_global_default(tracing_subscriber::registry().with(Recorder)).unwrap());
}

pub(crate) fn find(is_wanted: impl Fn(&Seen) -> bool) -> Vec<Seen> {
    let all = SEEN.lock().unwrap().clone();
    let wanted = all.iter().filter(|seen| is_wanted(&seen.lock().unwrap()));
    wanted.map(|seen| seen.lock().unwrap().clone()).collect()
}

struct Recorder;

fn add(name: &'static str, level: Level, parent: Option<Shared>) -> Shared {
    let mut parents = Vec::new();
    if let Some(parent) = parent {
        let mut parent = parent.lock().unwrap().clone();
        parents = std::mem::take(&mut parent.parents);
        parents.insert(0, parent);
    }
    let seen = Arc::new(Mutex::new(Seen { name, level, fields: BTreeMap::new(), parents, is_closed: false }));
    SEEN.lock().unwrap().push(seen.clone());
    seen
}

fn shared<S: Subscriber + for<'a> LookupSpan<'a>>(id: &Id, context: &Context<'_, S>) -> Shared {
    context.span(id).unwrap().extensions().get::<Shared>().unwrap().clone()
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Recorder {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let span = context.span(id).unwrap();
        let parent = span.parent().map(|parent| shared(&parent.id(), &context));
        let seen = add(span.name(), *span.metadata().level(), parent);
        attributes.record(&mut |field: &Field, value: &dyn Debug| seen.lock().unwrap().record(field, value));
        span.extensions_mut().insert(seen);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let seen = shared(id, &context);
        values.record(&mut |field: &Field, value: &dyn Debug| seen.lock().unwrap().record(field, value));
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        if *event.metadata().level() <= Level::INFO {
            let parent = context.event_span(event).map(|parent| shared(&parent.id(), &context));
            let seen = add("event", *event.metadata().level(), parent);
            event.record(&mut |field: &Field, value: &dyn Debug| seen.lock().unwrap().record(field, value));
        }
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        shared(&id, &context).lock().unwrap().is_closed = true;
    }
}
