//! Which server gets a call, also after a failover. [`sentinel`] follows the primary of a service, and [`cluster`] the
//! owners of the slots. [`releases`] has what a client repeats on a new primary.

pub(crate) mod address;
pub(crate) mod cluster;
pub(crate) mod echo;
pub(crate) mod releases;
pub(crate) mod sentinel;
pub(crate) mod slot_map;
