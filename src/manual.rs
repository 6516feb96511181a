//! The manual. Read the [`concepts`] first, and then find the guide for your task in the
//! [table of contents](readme#manual).
//!
//! These modules exist only in the documentation. A path in parentheses names a file in dlock's repository. The README
//! of a store is also the front page of that store's crate.

// `testing/manual` runs the examples, because they need more dependencies than this crate has.
#![cfg(all(doc, not(doctest)))]

include!(concat!(env!("OUT_DIR"), "/manual.rs"));
