//! Gives every crate the features of the whole workspace. This crate has no code.
//!
//! Cargo unites the features of the packages that a command selects. Without this crate,
//! `cargo build -p krake-node` and `cargo test --workspace` would each compile most dependencies.
//! Binaries depend on it, and libraries have it as a dev-dependency.
//! The test in `tests/tests/it/features.rs` names the features that its manifest lacks.
