//! Runs the Rust programs in `docs/` as doctests. A published crate can't, because the pages are not in its package.

#[cfg(doctest)]
include!(concat!(env!("OUT_DIR"), "/pages.rs"));
