//! An operator who looks at the locks, and takes back the tickets that are left at the end.

use super::chance::pick;
use super::model::{Hold, Promise, Rule};
use super::settings::Stores;
use super::work::{KEYS, LONGEST_JOB, number_of};
use super::world::{Process, TOKEN_OFFSET, World};
use crate::{HolderInfo, LockInfo, LockKey, Moment, locked};
use std::sync::Arc;
use std::time::Duration;

/// How long after its time a finished job may still be shown.
const LATENESS: Duration = Duration::from_secs(2);

pub(super) async fn look_after(world: Arc<World>, observer: Process) {
    let clock = &world.clock;
    loop {
        world.sleep(Duration::from_millis(500)).await;
        world.audit_leftovers();
        let asked = clock.now();
        let lock = observer.locks.inspect(pick(KEYS)).await.unwrap();
        for holder in &lock.holders {
            check_holder(&world, &lock.key, holder, asked);
            if asked > *locked(&world.calls_until) && holder.is_ticket() {
                take_back(&world, &observer, &lock, holder).await;
            }
        }
    }
}

fn check_holder(world: &World, key: &LockKey, holder: &HolderInfo, asked: Moment) {
    let mut model = world.model();
    let call = holder.label.as_deref().and_then(number_of);
    // The store counts a job's remaining time from the arrival of the request, which a fault may delay.
    let delay =
        |until| if world.is_calm_since(until - LONGEST_JOB) { Duration::ZERO } else { world.settings.op_timeout };
    model.meet_if(Rule::JobEndsAtItsTime, holder.is_finished_job());
    let is_late = |promise: &&mut Promise| {
        Some(promise.call) == call
            && promise.held.key() == key
            && !promise.is_void
            && asked > promise.until + LATENESS + delay(promise.until)
    };
    if let Some(promise) = model.promises.iter_mut().find(is_late).filter(|_| holder.is_finished_job()) {
        promise
            .doubts
            .push((Rule::JobEndsAtItsTime, format!("it is held {:?} after its time", asked.since(promise.until))));
    }
    let is_shown =
        |hold: &&Hold| hold.held.holder() == holder.id && hold.since < asked && hold.held.peek_lost_cause().is_none();
    let is_running = model.holds.iter().any(|hold| is_shown(&hold));
    model.meet_if(Rule::HolderIsShownAsItIs, is_running);
    let Some(hold) = model.holds.iter().find(is_shown) else { return };
    // The stores can't tell which token a holder has that came at the time of the switch.
    let near = Duration::from_secs(2);
    let is_unclear =
        locked(&world.switching).is_some_and(|(from, to)| hold.since + near > from && hold.since < to + near);
    let has_other_token =
        holder.token.is_some_and(|token| (token.0 < TOKEN_OFFSET) != (hold.held.token().0 < TOKEN_OFFSET));
    if holder.is_ticket()
        || holder.is_finished_job()
        || (has_other_token && world.is_calm_since(hold.since) && !is_unclear)
    {
        let call = hold.call;
        model.violation(
            Rule::HolderIsShownAsItIs,
            format_args!("call {call} is shown as {:?} with {:?}", holder.label, holder.token),
        );
    }
}

/// Adopts a ticket that a program has received, and breaks one whose process has ended before it could take the ticket
/// back.
async fn take_back(world: &World, observer: &Process, lock: &LockInfo, holder: &HolderInfo) {
    let mut tickets = Vec::new();
    let mut is_late = false;
    for issued in world.model().tickets.iter_mut().filter(|issued| *issued.ticket.holder() == holder.id) {
        issued.adopters += 1;
        is_late |= issued.until < world.clock.now() && issued.ticket.token().0 < TOKEN_OFFSET;
        tickets.push(issued.ticket.clone());
    }
    for ticket in tickets {
        drop(observer.locks.adopt(&ticket).await);
    }
    let label = holder.label.as_deref().unwrap_or_default();
    let is_cut_off =
        |(number, process): &(usize, Process)| Some(*number) == number_of(label) && process.crashed.is_fired();
    // After a step of the store's clock, an expired ticket may stay for its whole time again (rule C2). In the old
    // store of a move, nobody can adopt it (rule M5).
    let is_distrusted =
        is_late && world.settings.stores == Stores::RecordsToSessions && locked(&world.table).has_stepped();
    if is_distrusted || locked(&world.cut_off).iter().any(is_cut_off) {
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
