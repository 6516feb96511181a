//! What happens around the programs: faults, a move to another store, and an operator who looks at the locks.

use super::chance::{below, one_in, pick, up_to};
use super::model::{Hold, Promise, Rule};
use super::network::Condition;
use super::records::CLOCK_MARGIN_MILLIS;
use super::work::{KEYS, number_of};
use super::world::{Process, TOKEN_OFFSET, World};
use crate::{HolderInfo, LockInfo, LockKey, Moment, Switch, locked};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Link(Condition),
    Crash,
    /// A program closes its client while its tasks still run.
    Close,
    Break,
    /// The store's clock and the clients' wall clocks step a little.
    ClockStep,
    Restart,
}

pub(super) const FAULTS: &[Fault] = &[
    Fault::Link(Condition::Lossy),
    Fault::Link(Condition::Refusing),
    Fault::Link(Condition::Silent),
    Fault::Link(Condition::Maintenance),
    Fault::Link(Condition::AboutToBreak),
    Fault::Crash,
    Fault::Close,
    Fault::Break,
    Fault::ClockStep,
    Fault::Restart,
];

/// How long after its time a finished job may still be shown.
const LATENESS: Duration = Duration::from_secs(2);

pub(super) async fn cause_faults(world: Arc<World>) {
    let clock = &world.clock;
    let (began, began_by_wall) = (clock.now(), clock.wall());
    let breaker = world.start_process();
    let mut closing = Vec::new();
    while !world.settings.faults.is_empty() {
        clock.sleep(up_to(4_000)).await;
        let now = clock.now();
        if now > world.busy_until {
            break;
        }
        let fault = pick(&world.settings.faults);
        let slot = usize::try_from(below(locked(&world.processes).len() as u64)).unwrap();
        let process = locked(&world.processes)[slot].clone();
        let until = now + up_to(pick(&[1_500, 4_000, 14_000]));
        world.model().note(format_args!("{fault:?} of process {}, for {:?}", process.id, until.since(now)));
        let mut healthy_from = now;
        match fault {
            Fault::Link(condition) => {
                let processes = if one_in(3) { locked(&world.processes).clone() } else { vec![process] };
                let stores = pick(&[0..1, 1..2, 0..2, 0..2]);
                world
                    .model()
                    .note(format_args!("  it affects {} processes, and the links {stores:?}", processes.len()));
                processes.iter().flat_map(|one| &one.links[stores.clone()]).for_each(|link| link.set(condition, until));
                healthy_from = until;
            }
            Fault::Crash => {
                world.model().dead.insert(process.id);
                process.crashed.fire();
                process.links.iter().for_each(|link| link.set(Condition::Silent, Moment::MAX));
                locked(&world.processes)[slot] = world.start_process();
            }
            Fault::Close => {
                locked(&world.processes)[slot] = world.start_process();
                closing.push(tokio::spawn(close(world.clone(), process)));
            }
            Fault::Break => {
                let victim =
                    world.model().holds.iter().rfind(|hold| hold.held.is_valid()).map(|hold| hold.held.clone());
                if let Some(held) = victim {
                    world.model().broken.insert(held.holder());
                    breaker.locks.break_lock(held.key().as_str(), &held.holder()).await.unwrap();
                }
            }
            Fault::ClockStep => {
                locked(&world.table).clock_step = up_to(CLOCK_MARGIN_MILLIS);
                clock.set_wall(began_by_wall + now.since(began) + up_to(500));
            }
            Fault::Restart => locked(&world.server).restart(now),
        }
        let mut known = locked(&world.healthy_from);
        *known = healthy_from.max(*known);
    }
    for closed in closing {
        closed.await.unwrap();
    }
}

/// The process exits as soon as its client is closed.
async fn close(world: Arc<World>, process: Process) {
    let closed = process.locks.close().await;
    world.model().note(format_args!("process {} is closed: {closed:?}", process.id));
    if closed.is_err() {
        world.model().told(|promise| promise.process == process.id);
    }
    process.links.iter().for_each(|link| link.set(Condition::Silent, Moment::MAX));
    process.crashed.fire();
    let mut healthy_from = locked(&world.healthy_from);
    *healthy_from = world.clock.now().max(*healthy_from);
}

/// Follows the steps of `dlock move`.
pub(super) async fn move_locks(world: Arc<World>) {
    let clock = &world.clock;
    let Some(plan) = world.store_move(world.links()) else { return };
    clock.sleep(up_to(14_000)).await;
    let began = clock.now();
    *locked(&world.switching) = Some((began, Moment::MAX));
    assert!(matches!(plan.switch().await.unwrap(), Switch::Stored));
    *locked(&world.switching) = Some((began, clock.now()));
    world.model().note("the switch is made");
    while !plan.only_in_old_store("").await.unwrap().is_empty() {}
    world.has_moved.store(true, Ordering::Relaxed);
    // The process that had this place finishes its calls.
    locked(&world.processes)[0] = world.start_process();
}

/// This is a task of its own, because an adoption in [`look_after`] may wait for an expiry.
pub(super) async fn expire_sessions(world: Arc<World>) {
    loop {
        world.clock.sleep(Duration::from_millis(500)).await;
        locked(&world.server).expire(world.clock.now());
    }
}

/// Checks what the store shows, and finally takes back the tickets that are left.
pub(super) async fn look_after(world: Arc<World>, observer: Process) {
    let clock = &world.clock;
    loop {
        clock.sleep(Duration::from_millis(500)).await;
        let asked = clock.now();
        let lock = observer.locks.inspect(pick(KEYS)).await.unwrap();
        for holder in &lock.holders {
            check_holder(&world, &lock.key, holder, asked);
            if asked > world.busy_until && holder.is_ticket() {
                take_back(&world, &observer, &lock, holder).await;
            }
        }
    }
}

fn check_holder(world: &World, key: &LockKey, holder: &HolderInfo, asked: Moment) {
    let mut model = world.model();
    let call = holder.label.as_deref().and_then(number_of);
    let is_late = |promise: &&mut Promise| {
        Some(promise.call) == call
            && promise.held.key() == key
            && promise.ticket.is_none()
            && !promise.is_void
            && asked > promise.until + LATENESS
    };
    if let Some(promise) = model.promises.iter_mut().find(is_late).filter(|_| holder.is_finished_job()) {
        promise
            .doubts
            .push((Rule::JobEndsAtItsTime, format!("it is held {:?} after its time", asked.since(promise.until))));
    }
    let is_shown = |hold: &&Hold| hold.held.holder() == holder.id && hold.since < asked && hold.held.is_valid();
    let Some(hold) = model.holds.iter().find(is_shown) else { return };
    // The stores can't tell which token a holder has that came at the time of the switch.
    let near = Duration::from_secs(2);
    let is_unclear =
        locked(&world.switching).is_some_and(|(from, to)| hold.since + near > from && hold.since < to + near);
    let is_calm = *locked(&world.healthy_from) == Moment::MIN;
    let has_other_token =
        holder.token.is_some_and(|token| (token.0 < TOKEN_OFFSET) != (hold.held.token().0 < TOKEN_OFFSET));
    if holder.is_ticket() || holder.is_finished_job() || (has_other_token && is_calm && !is_unclear) {
        let call = hold.call;
        model.violation(
            Rule::HolderIsShownAsItIs,
            format_args!("call {call} is shown as {:?} with {:?}", holder.label, holder.token),
        );
    }
}

/// Adopts a ticket that a program has received, and breaks one whose process has ended before it could take the ticket back.
async fn take_back(world: &World, observer: &Process, lock: &LockInfo, holder: &HolderInfo) {
    let mut tickets = Vec::new();
    for promise in world.model().promises.iter_mut().filter(|promise| *promise.held.key() == lock.key) {
        if let Some(ticket) = promise.ticket.clone().filter(|ticket| ticket.to_string().ends_with(holder.id.as_str())) {
            promise.is_void = true;
            tickets.push(ticket);
        }
    }
    for ticket in tickets {
        drop(observer.locks.adopt(&ticket).await);
    }
    let label = holder.label.as_deref().unwrap_or_default();
    let is_cut_off =
        |(number, process): &(usize, Process)| Some(*number) == number_of(label) && process.crashed.is_fired();
    if locked(&world.cut_off).iter().any(is_cut_off) {
        // On a session store, the id may also be that of a later ticket, or of its adopter.
        world.model().broken.insert(holder.id.clone());
        observer.locks.break_lock(lock.key.as_str(), &holder.id).await.unwrap();
    }
}

pub(super) fn describe(locks: &[LockInfo]) -> String {
    let describe = |lock: &LockInfo| {
        let holders: Vec<_> = lock.holders.iter().map(|holder| (&holder.id, &holder.label)).collect();
        let waiters: Vec<_> = lock.waiters.iter().flatten().map(|waiter| &waiter.label).collect();
        format!("{} has the holders {holders:?} and the waiters {waiters:?}", lock.key)
    };
    locks.iter().map(describe).collect::<Vec<_>>().join("; ")
}
