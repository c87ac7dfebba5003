//! This crate has no code; its manifest is what matters.
//!
//! `cargo install` resolves features for each package separately. If one program enables one more feature of tokio or
//! syn, cargo compiles that crate again, and every crate that depends on it. The programs therefore depend on this
//! crate, which asks for the union of their features. The fencer does not, because it must stay free of an async
//! runtime. `cargo xtask check-deps` names any feature that is missing here.
#![forbid(unsafe_code)]
