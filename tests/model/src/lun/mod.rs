//! Exhaustive models of a SAN LUN that one host at a time serves to the others (ADR 0071).
//!
//! [`takeover`] shows that a former server can neither write nor send. [`grace`] shows that a host may lose its locks
//! when the server changes, and [`owners`] what a repeated change of owner can do.

pub mod grace;
pub mod owners;
pub mod takeover;

/// No write of an earlier mount lands once a later server has mounted the LUN.
pub const NO_LATE_WRITE: &str = "no late write";
/// No two hosts have the LUN mounted and writable.
pub const ONE_MOUNT: &str = "one mount";
/// A server cannot send if the LUN would refuse its writes, or if a successor has mounted the LUN.
pub const SILENT: &str = "a former server is silent";
/// A host that was dropped from a grace period never reclaims its locks from a later server.
pub const NO_LATE_RECLAIM: &str = "no late reclaim";
/// A runner that was shut out of a file never becomes its owner again.
pub const NO_READMISSION: &str = "no readmission";
