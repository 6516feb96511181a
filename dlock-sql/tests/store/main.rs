//! The tests that need no program of their own. Each further program would have to be compiled and linked.

mod clock;
#[path = "../common/mod.rs"]
mod common;
mod deployments;
mod failover;
mod faults;
mod galera;
mod index;
mod late_tasks;
mod locked_rows;
mod notes;
mod promotion;
mod purge;
mod refusals;
mod renewals;
mod settings;
mod shared_pool;
mod table;
mod tls;
mod unpolled;
