//! Reads durations, files and secrets in the forms in which people type and save them.

pub(crate) mod duration;
pub(crate) mod files;
pub(crate) mod pipe;
