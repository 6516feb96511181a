//! Runs the Rust programs in `docs/` as doctests. They need more dependencies than `dlocks` has.

#[cfg(doctest)]
include!(concat!(env!("OUT_DIR"), "/pages.rs"));
