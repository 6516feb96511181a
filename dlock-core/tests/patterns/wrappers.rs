//! What passes through an author's wrapper of a backend, although the wrapper knows nothing of it.

use crate::support::fake_backend::{FakeBackend, Step};
use crate::with_time;
use dlock_core::__private::{Engine, is_labels_only};
use dlock_core::{Clock, Locks};
use std::future::pending;
use std::sync::{Arc, Mutex};

#[test]
fn engine_is_found_behind_a_wrapper() {
    assert_eq!(Engine::of(&FakeBackend::new()), Some(Engine::Records));
}

#[tokio::test(start_paused = true)]
async fn store_behind_a_wrapper_learns_which_inspection_needs_only_labels() {
    let clock = Clock::manual();
    let marks = Arc::new(Mutex::new(Vec::new()));
    let seen = marks.clone();
    let backend = FakeBackend::with_clock(&clock).check(&[Step::Inspect], move |_| {
        seen.lock().unwrap().push(is_labels_only());
        Ok(())
    });
    let locks = Locks::new(backend).unwrap();
    locks.inspect("a").await.unwrap();
    assert_eq!(*marks.lock().unwrap(), [false]);
    with_time(&clock, locks.shards("orders", 1).spawn("a", |_, _| pending()).changed()).await.unwrap();
    assert!(marks.lock().unwrap().contains(&true));
}
