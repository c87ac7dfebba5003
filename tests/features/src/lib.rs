//! This crate has no code; its manifest is what matters.
//!
//! Cargo enables the features of dev-dependencies only when it builds tests. It then compiles every crate that uses the
//! affected dependencies a second time. This workspace member always asks for those features, so
//! `cargo build --workspace` and `cargo test --workspace` share one build. No program depends on this crate, so release
//! builds are not affected. `cargo xtask check-deps` names any feature that is missing here.
#![forbid(unsafe_code)]
