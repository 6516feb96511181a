//! The tests that need no program of their own. Each further program would have to be compiled and linked.
#![allow(clippy::duplicate_mod, reason = "each file names the helpers that it uses")]

#[path = "clock.rs"]
mod clock;
#[path = "failover.rs"]
mod failover;
#[path = "faults.rs"]
mod faults;
#[path = "galera.rs"]
mod galera;
#[path = "index.rs"]
mod index;
#[path = "late_tasks.rs"]
mod late_tasks;
#[path = "locked_rows.rs"]
mod locked_rows;
#[path = "notes.rs"]
mod notes;
#[path = "purge.rs"]
mod purge;
#[path = "refusals.rs"]
mod refusals;
#[path = "renewals.rs"]
mod renewals;
#[path = "settings.rs"]
mod settings;
#[path = "table.rs"]
mod table;
#[path = "tls.rs"]
mod tls;
#[path = "unpolled.rs"]
mod unpolled;
