//! The counters of the feature `metrics`.

use crate::support::{SECOND, builder, client};
use dlock_core::memory::Memory;
use futures_util::FutureExt;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A counter's key is its name, followed by the values of its labels.
#[derive(Default)]
struct Counters(Mutex<HashMap<String, Arc<AtomicU64>>>);

impl Counters {
    fn get(&self, key: &str) -> Option<u64> {
        self.0.lock().unwrap().get(key).map(|count| count.load(Ordering::Relaxed))
    }
}

impl Recorder for Counters {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let key = key.labels().fold(key.name().to_owned(), |key, label| key + " " + label.value());
        Counter::from_arc(self.0.lock().unwrap().entry(key).or_default().clone())
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

#[tokio::test]
async fn counters_start_at_zero() {
    let counters = Counters::default();
    let _installed = metrics::set_default_local_recorder(&counters);
    let _lock = client(&Memory::new()).lock("a").group("orders");
    for labels in ["memory", "memory orders"] {
        for (name, last_label) in [
            ("acquires", " failed"),
            ("lost", " expired"),
            ("job_outcomes", " failed"),
            ("renew_failed", ""),
            ("stuck", ""),
        ] {
            assert_eq!(counters.get(&format!("dlock_{name}_total {labels}{last_label}")), Some(0), "{name} {labels}");
        }
    }
}

#[tokio::test]
async fn each_acquire_counts_once_by_its_outcome() {
    let counters = Counters::default();
    let _installed = metrics::set_default_local_recorder(&counters);
    let memory = Memory::new();
    let locks = builder(&memory).op_timeout(SECOND / 2).build().unwrap();
    let lock = locks.lock("a");
    let _guard = lock.acquire().await.unwrap();
    assert!(lock.try_acquire().await.unwrap().is_none());
    lock.clone().wait_at_most(Duration::ZERO).await.unwrap_err();
    memory.set_available(false);
    locks.lock("b").try_acquire().await.unwrap_err();
    memory.set_available(true);
    // A call that was never polled has not started.
    drop(lock.acquire());
    assert!(lock.acquire().now_or_never().is_none());
    locks.close().await.unwrap();
    lock.await.unwrap_err();
    for (outcome, count) in [("acquired", 1), ("busy", 1), ("timed_out", 1), ("failed", 1), ("cancelled", 2)] {
        assert_eq!(counters.get(&format!("dlock_acquires_total memory {outcome}")), Some(count), "{outcome}");
    }
}
