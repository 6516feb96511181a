//! This crate has no code. It gives the dependencies of `cargo run` and of `cargo run -p counter` the features that
//! they have in `cargo test`, so that cargo compiles them once. `cargo install`, `cargo xtask dist` and users' builds
//! don't include it.
