//! [`Move`]: a move between two stores, whose switch is made in the middle of a run.

use crate::history::{NemesisEvent, Recorder, Timed};
use dlock_fixtures::{Servers, Store, with_parameters};
use dlocks::{Error, StoreMove, StoreUrl};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The names of the moves that can be tested: the old store, `-to-`, and the new store.
pub(crate) const NAMES: [&str; 3] = ["redis-to-postgres", "postgres-to-etcd", "etcd-to-redis"];

/// This offset is above the microseconds since 1970 until the year 2100.
const OFFSET: u64 = 1 << 52;

/// The two stores of a move. Each has one server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Move([&'static Store; 2]);

impl Move {
    pub(crate) fn named(name: &str) -> Option<Self> {
        let (old, new) = name.split_once("-to-")?;
        Some(Self([Store::named(old).ok()?, Store::named(new).ok()?]))
    }

    pub(crate) fn start(self) -> Servers {
        self.0.iter().map(|store| store.start().0).collect()
    }

    /// The URL of both stores.
    pub(crate) fn url(self, ports: &[u16]) -> String {
        let [old, new] = self.0;
        let new = with_parameters(&new.url_at(&ports[1..]), &format!("token_offset={OFFSET}"));
        format!("move:{}|{new}", old.url_at(&ports[..1]))
    }
}

/// The URL of the new store, if `url` has both.
pub(crate) fn new_half(url: &str) -> Option<&str> {
    Some(url.strip_prefix("move:")?.split_once('|')?.1)
}

/// Makes the switch, and repeats the attempt until the faults allow it.
pub(crate) async fn switch(url: &str, recorder: &Recorder) -> Result<StoreMove, Error> {
    let [old, new] = url.parse::<StoreUrl>()?.stores_of_move().expect("the URL of a move");
    let registry = dlocks::registry();
    let plan = despite_faults(|| StoreMove::prepare(&registry, &old, &new)).await?;
    drop(despite_faults(|| plan.switch()).await?);
    recorder.record(&Timed::now(NemesisEvent::Switched));
    Ok(plan)
}

/// Sets `may_leave` as soon as the last step may begin.
pub(crate) async fn allow_last_step(
    plan: &StoreMove,
    recorder: &Recorder,
    may_leave: &AtomicBool,
) -> Result<(), Error> {
    while !despite_faults(|| plan.only_in_old_store("")).await?.is_empty() {}
    recorder.record(&Timed::now(NemesisEvent::OldStoreLeft));
    may_leave.store(true, Ordering::Release);
    Ok(())
}

async fn despite_faults<T, F: Future<Output = Result<T, Error>>>(call: impl Fn() -> F) -> Result<T, Error> {
    loop {
        match call().await {
            Err(error) if error.is_retryable() => tokio::time::sleep(Duration::from_millis(200)).await,
            result => return result,
        }
    }
}
