//! `dlock init`: creates the table that a store needs for locks, and checks that locks work.

use super::doctor::examine;
use crate::cli::StoreArgs;
use crate::exit::{CONFIG, Failure, print_message};
use crate::{store, text};
use dlocks::Severity;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

/// With the default `op_timeout`, a store that is down has been reported by then.
const FIRST_NOTICE: Duration = Duration::from_secs(7);
const FURTHER_NOTICES: Duration = Duration::from_secs(30);

pub(crate) async fn init(store: &StoreArgs) -> Result<ExitCode, Failure> {
    let url = store::url(store)?;
    print_progress();
    let set_up = Box::pin(store.context.registry.init(&url));
    let done = with_notices(&format!("{url} to check or create its table, bucket or index"), set_up).await;
    let done = done.map_err(|error| {
        let failure = Failure::from(error);
        // Only the store's URL or configuration can be invalid here, so this is a configuration error.
        if failure.code == crate::exit::USAGE { Failure::new(CONFIG, failure.message) } else { failure }
    })?;
    let examination = with_notices(&format!("{url} to grant a lock as a test"), Box::pin(examine(store, &url))).await;
    if let Some(failure) = examination.failure() {
        if let Some(done) = done {
            text::print(&(done + "\n"))?;
        }
        return Err(failure);
    }
    // The warnings about the URL are already printed.
    let findings = examination.diagnosis.findings.iter().filter(|finding| finding.topic != "url");
    for risk in findings.filter(|finding| finding.severity == Severity::Warning) {
        print_message(&format!("warning: {}", risk.message));
    }
    text::print(&(done.unwrap_or_else(|| format!("{url} needs no set-up")) + "; it is ready\n"))?;
    Ok(ExitCode::SUCCESS)
}

/// Says what the command waits for, if a step takes long.
async fn with_notices<T>(awaited: &str, mut step: impl Future<Output = T> + Unpin) -> T {
    let started = Instant::now();
    let mut patience = FIRST_NOTICE;
    loop {
        if let Ok(result) = tokio::time::timeout(patience, &mut step).await {
            return result;
        }
        print_message(&format!("waiting for {awaited} ({} s so far)", started.elapsed().as_secs()));
        patience = FURTHER_NOTICES;
    }
}

/// Prints what the stores say about a slow set-up. Their other warnings would repeat the findings of the examination.
fn print_progress() {
    let progress = Progress.with_filter(Targets::new().with_target("dlock::init", Level::WARN));
    // A program that embeds the command may have its own subscriber.
    let _ = tracing_subscriber::registry().with(progress).try_init();
}

struct Progress;

impl<S: Subscriber> Layer<S> for Progress {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |_: &Field, message: &dyn std::fmt::Debug| print_message(&format!("{message:?}")));
    }
}
