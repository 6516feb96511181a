//! [`Distant`]: a store in memory whose replies take one [`ROUND_TRIP`] of tokio's time. While that time is paused, the
//! duration of a call counts its round trips exactly.

use crate::support::fake_backend::{FakeBackend, Step};
use dlock_core::memory::Memory;
use dlock_core::{Locks, Result};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(10);

#[derive(Clone, Debug)]
pub(crate) struct Distant {
    memory: Memory,
    traffic: Arc<Mutex<Traffic>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) round_trips: u128,
    pub(crate) requests: usize,
    in_flight: usize,
    pub(crate) most_in_flight: usize,
}

impl Distant {
    pub(crate) fn new(memory: &Memory) -> Self {
        Self { memory: memory.clone(), traffic: Arc::default() }
    }

    /// All connections count towards the same traffic.
    pub(crate) fn connect(&self) -> FakeBackend {
        use Step::{Acquire, Break, Inspect, ReadNote, Release, SwapNote, Try, Withdraw};
        let traffic = self.traffic.clone();
        let steps = &[Try, Acquire, Withdraw, Release, Break, Inspect, ReadNote, SwapNote];
        FakeBackend::over(&self.memory).on(steps, move |_| travel(traffic.clone()))
    }

    pub(crate) fn client(&self) -> Locks {
        Locks::new(self.connect()).unwrap()
    }

    /// A client that has sent the requests of its first grant.
    pub(crate) async fn served_client(&self) -> Locks {
        let locks = self.client();
        locks.lock("first").run(async |_| ()).await.unwrap();
        locks
    }

    pub(crate) async fn measure<T>(&self, call: impl Future<Output = T>) -> (T, Traffic) {
        // Earlier requests end first.
        tokio::time::sleep(ROUND_TRIP * 10).await;
        *self.traffic.lock().unwrap() = Traffic::default();
        let began = Instant::now();
        let output = call.await;
        let round_trips = began.elapsed().as_millis() / ROUND_TRIP.as_millis();
        (output, Traffic { round_trips, ..*self.traffic.lock().unwrap() })
    }
}

async fn travel(traffic: Arc<Mutex<Traffic>>) -> Result<()> {
    {
        let mut traffic = traffic.lock().unwrap();
        traffic.requests += 1;
        traffic.in_flight += 1;
        traffic.most_in_flight = traffic.most_in_flight.max(traffic.in_flight);
    }
    tokio::time::sleep(ROUND_TRIP).await;
    traffic.lock().unwrap().in_flight -= 1;
    Ok(())
}
