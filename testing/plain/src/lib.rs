//! This crate has no code. As a default member of the workspace, it gives the dependencies of `cargo run` the features that they have in
//! `cargo test`, so that cargo compiles them once. `cargo install`, `cargo xtask dist` and users' builds don't include it.
