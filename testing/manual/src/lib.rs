//! Runs the Rust programs in `docs/` and in the stores' READMEs as doctests. They need more dependencies than `dlocks`
//! has.

#[cfg(doctest)]
include!(concat!(env!("OUT_DIR"), "/pages.rs"));
