#![doc = include_str!("../README.md")]

mod bells;
mod clustered;
mod columns;
mod config;
mod connect;
mod connections;
mod database;
mod diagnosis;
mod error;
pub mod fence;
mod listen;
mod login;
mod many;
mod mysql;
mod options;
mod parameters;
mod pgpass;
mod postgres;
mod purge;
mod schema;
mod store;
mod target;
mod tls;

pub use config::{MYSQL_CAPABILITIES, POSTGRES_CAPABILITIES, driver};
pub use database::SqlDatabase;
pub use mysql::{mysql_fences, mysql_schema};
pub use options::SqlOptions;
pub use postgres::{postgres_fences, postgres_schema};
pub use store::{MySqlBackend, MySqlStore, PostgresBackend, PostgresStore, SqlStore};
