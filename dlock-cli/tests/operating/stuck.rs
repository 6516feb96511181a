//! The warning about a hold that lasts much longer than usual.

use dlocks::memory::Memory;
use dlocks::{Clock, Lock, Locks};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tracing::field::Field;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

#[derive(Clone, Default)]
struct Warnings(Arc<Mutex<Vec<String>>>);

impl<S: tracing::Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| line.push_str(&format!("{field}={value:?} ")));
        if line.contains("longer than usual") && *event.metadata().level() == tracing::Level::WARN {
            self.0.lock().unwrap().push(line);
        }
    }
}

#[tokio::test]
async fn long_hold_is_reported_once_while_it_lasts_and_only_against_its_own_kind() {
    let warnings = Warnings::default();
    let _subscriber = tracing::subscriber::set_default(tracing_subscriber::registry().with(warnings.clone()));
    let clock = Clock::manual();
    let locks = Locks::new(Memory::with_clock(clock.clone())).unwrap();
    // Returns the warnings from before the release.
    let hold = async |lock: Lock, seconds: u32| {
        let guard = lock.acquire().await.unwrap();
        for _ in 0..seconds {
            clock.advance(Duration::from_secs(1));
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
        }
        let found = std::mem::take(&mut *warnings.0.lock().unwrap());
        guard.release().await.unwrap();
        found
    };
    for (number, name) in ["ann", "bo", "cy", "di", "ed", "flo", "gus", "hal"].into_iter().enumerate() {
        assert!(hold(locks.lock(format!("invoices/{number}")), 2).await.is_empty());
        assert!(hold(locks.lock(format!("users/{name}")).group("users"), 0).await.is_empty());
    }
    assert!(hold(locks.lock("reports/1"), 100).await.is_empty(), "a kind without a history was reported");
    let found = hold(locks.lock("invoices/99"), 100).await;
    assert!(
        found.len() == 1 && found[0].contains("key=invoices/99") && found[0].contains("held=20s usual=2s"),
        "{found:?}"
    );
    assert!(hold(locks.lock("invoices/100"), 19).await.is_empty());
    let found = hold(locks.lock("users/zoe").group("users"), 3).await;
    assert!(found.len() == 1 && found[0].contains(r#"group="users""#), "{found:?}");
}
