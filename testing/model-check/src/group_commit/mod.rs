//! A second model, which runs the real [`Writer`](dlock_core::__private::Writer) of a record (rule E14).
//!
//! Two callers share the writer of one client, and a third has a client of its own. Each tries to take the lock once,
//! and then releases it. The network delays requests and loses replies, and callers are cancelled or dropped.
//!
//! With [`Posts`], the store has an inbox, and the first client posts its edits (rules I1 to I7).

mod caller;
mod store;
mod world;

use crate::explore::{Report, report};
use dlock_core::Mode;
use stateright::{Model, Property};
pub use world::Event;
use world::World;

/// The limits of the search.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The modes of the first client's two callers, and of the second client's caller.
    pub modes: [Mode; 3],
    /// How many requests may fail, be throttled, or end in doubt. Each of them may still reach the store later.
    pub failures: u8,
    /// How many callers may be cancelled or dropped.
    pub departures: u8,
    /// How often time may pass while a request is in flight.
    pub ticks: u8,
    /// `None` if the store has no inbox.
    pub posts: Option<Posts>,
    /// The rule violation to inject, if any.
    pub fault: Option<Fault>,
}

/// The limits of a search with an inbox.
#[derive(Clone, Copy, Debug)]
pub struct Posts {
    /// What the two clients do.
    pub plot: Plot,
    /// How many posts may arrive a second time, at any later moment.
    pub duplicates: u8,
    /// How often a client without inboxes may write the record, and drop the inbox.
    pub old_writes: u8,
}

/// What the two clients of a search with an inbox do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plot {
    /// Each tries to take the lock, and releases it.
    Contest,
    /// The first client renews its lock, and releases it. The second one only applies posts.
    Renewal,
    /// The second client breaks the lock of the first.
    Break,
    /// The first client removes a ticket, and may give up. The second one then begins a step of that ticket.
    Ticket,
}

/// A deliberate violation of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The writer keeps the edit of a caller that was dropped.
    KeepsDroppedEdit,
    /// A write whose outcome is unknown counts as a conflict.
    TakesDoubtForConflict,
    /// Breaks I1: a post does not stop the writes that are in flight.
    PostStopsNoWrite,
    /// Breaks I2: a lease counts from the reply that shows it.
    CountsFromReply,
    /// Breaks I6: a write keeps the receipts that it has found, and adds none.
    AddsNoReceipt,
    /// Breaks I7: clients take a ticket for an ordinary holder, and post its removal.
    PostsTicket,
}

impl Model for Setup {
    type State = World;
    type Action = Event;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(self)]
    }

    fn actions(&self, world: &World, events: &mut Vec<Event>) {
        world.events(events);
    }

    fn next_state(&self, world: &World, event: Event) -> Option<World> {
        Some(world.after(self, event))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("exclusion", |setup, world: &World| world.is_exclusive(setup)),
            Property::always("no orphans", |_, world: &World| !world.has_orphans()),
            Property::always("only wanted edits are sent", |_, world: &World| !world.seen.unwanted_edit),
            Property::always("answers are current", |_, world: &World| !world.seen.outdated_answer),
            Property::always("callers keep their time limits", |_, world: &World| !world.seen.wait_beyond_limit),
            Property::always("releases report no false loss", |_, world: &World| !world.seen.false_loss),
            Property::always("leases end before their entries", |_, world: &World| world.covers_its_leases()),
            Property::always("steps keep their ticket", |_, world: &World| world.keeps_its_steps()),
            Property::sometimes("answered by a post", |_, world: &World| world.seen.answer_by_post),
            Property::sometimes("shared write", |_, world: &World| world.has_shared_write()),
            Property::sometimes("overtaken request", |_, world: &World| world.has_overtaken_request()),
        ]
    }
}

/// Visits all states that `setup` allows. If it injects a fault, the search stops at the first violation.
pub fn explore(setup: Setup) -> Report<Event> {
    report(setup, setup.fault.is_some())
}
