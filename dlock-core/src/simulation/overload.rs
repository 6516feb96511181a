//! Several clients send more calls than their store can serve, and their callers give up (rules K5 and T3).

use super::call::{Call, dropped};
use super::chance::{one_in, pick};
use super::model::Rule;
use super::network::Condition;
use super::world::{Process, World};
use crate::{Result, locked};
use futures_util::future::join_all;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The store's time for one request. A call needs two.
const EACH: Duration = Duration::from_millis(25);
const CALLS_PER_SECOND: u32 = 20;
const LIMIT: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct Fleet {
    world: Arc<World>,
    processes: Vec<Process>,
    /// Whether the callers drop a try at their limit. Otherwise, they use `wait_at_most`.
    drops_tries: bool,
}

pub(super) async fn serve(world: Arc<World>) {
    let World { settings, clock, .. } = &*world;
    // Other faults would excuse a failure.
    if !settings.faults.is_empty() || settings.has_move() || settings.night.is_some() {
        return;
    }
    let processes: Vec<_> = (0..pick(&[1, 3])).map(|_| world.start_process()).collect();
    let fleet = Fleet { world: world.clone(), processes, drops_tries: !one_in(3) };
    fleet.send(CALLS_PER_SECOND / 2, 1).await;
    let holder = Call::new(world.clone(), fleet.processes[0].clone());
    let lock = holder.process.locks.lock("fleet/held");
    let guard = holder.process.host.runtime.spawn(lock.acquire()).await.unwrap().unwrap();
    holder.acquired(&lock, &guard);

    let until = clock.now() + Duration::from_secs(14);
    world.add_fault_until(until);
    for link in fleet.processes.iter().flat_map(|process| &process.links) {
        link.set(Condition::Overloaded(EACH), until);
    }
    let results = fleet.send(5 * CALLS_PER_SECOND, 7).await;
    // The initial windows of three clients are 2.4 s of the store's work. Then the clients know its capacity.
    let served = results[results.len() / 7 * 5..].iter().filter(|is_served| **is_served).count();
    holder.meet_if(Rule::OverloadLeavesProgress, true);
    if served < CALLS_PER_SECOND as usize {
        holder.violation(Rule::OverloadLeavesProgress, format_args!("saw only {served} calls succeed in two seconds"));
    }
    clock.sleep(2 * LIMIT).await;
    if fleet.send(CALLS_PER_SECOND / 4, 2).await.contains(&false) {
        holder.violation(Rule::OverloadLeavesProgress, "saw a call fail after the overload");
    }
    if !guard.is_valid() {
        holder.violation(Rule::OverloadLeavesProgress, format_args!("has lost its lock: {:?}", guard.lost_cause()));
    }
}

impl Fleet {
    /// Returns for each call whether it got its lock.
    async fn send(&self, rate: u32, seconds: u32) -> Vec<bool> {
        let results = Arc::new(Mutex::new(vec![false; (rate * seconds) as usize]));
        let mut tasks = Vec::new();
        for (index, process) in self.processes.iter().cycle().take((rate * seconds) as usize).enumerate() {
            self.world.clock.sleep(Duration::from_secs(1) / rate).await;
            let results = results.clone();
            let drops_tries = self.drops_tries;
            let handle = move |call: Call| async move {
                call.handle_in_overload(drops_tries).await?;
                locked(&results)[index] = true;
                Ok(())
            };
            tasks.push(Call::new(self.world.clone(), process.clone()).start("a request to the fleet".into(), handle));
        }
        join_all(tasks).await.into_iter().for_each(|ended| ended.unwrap());
        std::mem::take(&mut locked(&results))
    }
}

impl Call {
    async fn handle_in_overload(&self, drops_try: bool) -> Result<()> {
        let lock = self.process.locks.lock(format!("fleet/{}", self.number));
        self.name(&lock.0.key);
        let guard = if drops_try {
            let tried = self.clock().timeout_at(self.clock().now() + LIMIT, lock.try_acquire()).await;
            tried.ok_or_else(dropped)??.ok_or_else(dropped)?
        } else {
            lock.clone().wait_at_most(LIMIT).acquire().await?
        };
        self.acquired(&lock, &guard);
        guard.release().await
    }
}
