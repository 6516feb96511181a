//! What goes wrong around the programs.

use super::chance::{below, one_in, pick, up_to};
use super::model::Rule;
use super::network::Condition;
use super::records::CLOCK_MARGIN_MILLIS;
use super::world::{PROCESSES, Process, World};
use crate::{Moment, locked};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinHandle;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Link(Condition),
    Pause,
    Crash,
    /// A program closes its client while its tasks still run.
    Close,
    Break,
    /// The store's clock and a client's wall clock step a little.
    ClockStep,
    Restart,
}

/// Refusals are listed twice, because each call has its own rule for them.
pub(super) const FAULTS: &[Fault] = &[
    Fault::Link(Condition::Lossy),
    Fault::Link(Condition::LosesOne),
    Fault::Link(Condition::Slow),
    Fault::Link(Condition::Refusing),
    Fault::Link(Condition::Silent),
    Fault::Link(Condition::Maintenance),
    Fault::Link(Condition::Denying),
    Fault::Link(Condition::Denying),
    Fault::Link(Condition::AboutToBreak),
    Fault::Link(Condition::AboutToPause),
    Fault::Pause,
    Fault::Crash,
    Fault::Close,
    Fault::Break,
    Fault::ClockStep,
    Fault::Restart,
];

pub(super) async fn cause(world: Arc<World>) {
    let clock = &world.clock;
    let breaker = world.operator_client();
    let mut closing = Vec::new();
    while !world.settings.faults.is_empty() {
        world.sleep(up_to(if world.settings.has_one_fault { 8_000 } else { 4_000 })).await;
        let now = clock.now();
        let Some(until) = end_of_fault(&world, pick(&[1_500, 4_000, 14_000])) else { break };
        let fault = pick(&world.settings.faults);
        let slot = usize::try_from(below(PROCESSES as u64)).unwrap();
        let process = locked(&world.processes)[slot].clone();
        world.model().note(format_args!("{fault:?} of process {}, for {:?}", process.id, until.since(now)));
        world.add_fault_until(if matches!(fault, Fault::Link(_) | Fault::Pause) { until } else { now });
        match fault {
            Fault::Link(condition) => {
                let hits_all = world.settings.has_one_fault || one_in(3);
                let processes = if hits_all { locked(&world.processes).clone() } else { vec![process] };
                let stores = some_stores(&world);
                world
                    .model()
                    .note(format_args!("  it affects {} processes, and the links {stores:?}", processes.len()));
                processes.iter().flat_map(|one| &one.links[stores.clone()]).for_each(|link| link.set(condition, until));
            }
            Fault::Pause => process.host.pause(now..until),
            Fault::Crash => {
                world.model().dead.insert(process.id);
                exit(&process);
                locked(&world.processes)[slot] = world.start_process();
            }
            Fault::Close => {
                locked(&world.processes)[slot] = world.start_process();
                closing.push(close(&world, process));
            }
            Fault::Break => break_a_lock(&world, &breaker).await,
            Fault::ClockStep => {
                locked(&world.table).clock_step = up_to(CLOCK_MARGIN_MILLIS);
                process.host.clock.set_wall(clock.wall() + up_to(500));
            }
            Fault::Restart => locked(&world.server).restart(now),
        }
    }
    for closed in closing {
        closed.await.unwrap();
    }
}

async fn break_a_lock(world: &World, breaker: &Process) {
    let holds: Vec<_> = world.model().holds.iter().map(|hold| hold.held.clone()).collect();
    if holds.is_empty() {
        return;
    }
    let held = pick(&holds);
    world.model().broken.insert(held.holder());
    if breaker.locks.break_lock(held.key().as_str(), &held.holder()).await.unwrap() {
        let mut model = world.model();
        model.meet(Rule::BreakIsNoticed);
        let victims =
            model.holds.iter_mut().filter(|hold| hold.held.token() == held.token() && hold.held.key() == held.key());
        victims.for_each(|hold| hold.broken_at = hold.broken_at.or(Some(world.clock.now())));
    }
}

/// When a fault ends that begins now, or `None` if the run has no further faults.
fn end_of_fault(world: &World, longest_millis: u64) -> Option<Moment> {
    let now = world.clock.now();
    if now > world.busy_until {
        return None;
    }
    if !world.settings.has_one_fault {
        return Some(now + up_to(longest_millis));
    }
    let is_first = !world.is_fault_spent.swap(true, Ordering::Relaxed);
    is_first.then(|| now + up_to(2_500).min(world.settings.ttl * 2 / 5))
}

/// The indices of the links that a fault hits.
fn some_stores(world: &World) -> Range<usize> {
    if world.settings.has_one_fault { 0..2 } else { pick(&[0..1, 1..2, 0..2, 0..2]) }
}

/// Now and then, disturbs the links of a process just as it begins a call or ends its work. Faults at random times
/// rarely hit these moments.
pub(super) fn aim_at(world: &World, process: &Process) {
    let now = world.clock.now();
    if world.settings.faults.is_empty() || !one_in(world.settings.aim) {
        return;
    }
    let Fault::Link(condition) = pick(&world.settings.faults) else { return };
    let Some(until) = end_of_fault(world, pick(&[1_500, 4_000, 8_000])) else { return };
    let stores = some_stores(world);
    world.model().note(format_args!(
        "{condition:?} of process {}, links {stores:?}, for {:?}",
        process.id,
        until.since(now)
    ));
    world.add_fault_until(until);
    process.links[stores].iter().for_each(|link| link.set(condition, until));
}

/// Lets the requests of a process fail for a tenth of the TTL, if the run may have a further fault.
pub(super) fn spoil_renewal(world: &World, process: &Process) {
    if world.settings.faults.is_empty() || end_of_fault(world, 1).is_none() {
        return;
    }
    let condition = pick(&[Condition::LosesOne, Condition::Refusing, Condition::Silent]);
    let time = world.settings.ttl / 10;
    world.model().note(format_args!("{condition:?} of process {}, for {time:?}", process.id));
    let until = world.clock.now() + time;
    world.add_fault_until(until);
    process.links.iter().for_each(|link| link.set(condition, until));
}

/// Now and then, pauses a process at one of its next writes, until its leases have ended.
pub(super) fn outlast_lease(world: &World, process: &Process) {
    let now = world.clock.now();
    if world.settings.faults.is_empty() || world.settings.has_one_fault || now > world.busy_until || !one_in(4) {
        return;
    }
    let until = now + world.settings.ttl + up_to(2_000);
    world.model().note(format_args!("AboutToPause of process {}, for {:?}", process.id, until.since(now)));
    world.add_fault_until(until);
    process.links.iter().for_each(|link| link.set(Condition::AboutToPause, until));
}

fn exit(process: &Process) {
    process.links.iter().for_each(|link| link.set(Condition::Silent, Moment::MAX));
    process.crashed.fire();
}

/// The process exits as soon as its client is closed.
pub(super) fn close(world: &Arc<World>, process: Process) -> JoinHandle<()> {
    let world = world.clone();
    world.add_fault_until(world.clock.now());
    process.host.runtime.clone().spawn(async move {
        let closed = process.locks.close().await;
        world.model().note(format_args!("process {} is closed: {closed:?}", process.id));
        if closed.is_err() {
            world.model().told(|promise| promise.process == process.id);
        }
        exit(&process);
        world.add_fault_until(world.clock.now());
    })
}

pub(super) async fn expire_sessions(world: Arc<World>) {
    loop {
        world.sleep(Duration::from_millis(500)).await;
        locked(&world.server).expire(world.clock.now());
    }
}
