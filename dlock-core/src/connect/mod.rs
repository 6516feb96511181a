//! Creates a client from a URL.

mod cause;
mod clean;
pub(crate) mod config;
pub(crate) mod diagnosis;
mod display;
mod driver;
mod duration;
mod files;
pub(crate) mod hosts;
pub mod input;
mod parse;
pub(crate) mod registry;
pub(crate) mod retry;
mod schemes;
mod spelling;
#[cfg(feature = "tls")]
mod tls;
mod two_stores;
pub(crate) mod url;
