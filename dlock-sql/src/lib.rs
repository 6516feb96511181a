#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]

// Users filter logs by their targets, so some events name a target that differs from their module's path.

mod adopt;
mod batch;
mod config;
mod connect;
mod connections;
mod database;
mod diagnosis;
mod dialect;
mod error;
pub mod fence;
mod gate;
mod lock_table;
mod mysql;
mod notes;
mod options;
mod postgres;
mod promotion;
mod schema;
mod statements;
mod store;
mod url;
mod urls;

pub use config::{MYSQL_CAPABILITIES, POSTGRES_CAPABILITIES};
pub use connect::{driver, driver_with};
pub use database::SqlDatabase;
pub use mysql::{mysql_fences, mysql_schema};
pub use options::SqlOptions;
pub use postgres::{postgres_fences, postgres_schema};
pub use store::{MySqlBackend, MySqlStore, PostgresBackend, PostgresStore, SqlStore};
