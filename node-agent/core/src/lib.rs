//! The pure core of the agent: VM and lease state machines.
//!
//! Nothing here does I/O or reads a clock. The input is a command, a reply or a clock reading, the output is a
//! decision, and the `bellwether-agent` crate executes it.
//!
//! - [`adoption`]: which of two incarnations a new agent keeps.
//! - [`durability`]: what must be persisted before each step.
//! - [`fencing`]: when the fencer pets the watchdog, and which VMMs it kills.
//! - [`hang`]: whether a VMM hangs.
//! - [`hold`]: for how long handovers are suspended.
//! - [`machine`]: which commands for one VM are admitted, and what they do.
//! - [`isolation`]: whether this node is isolated, or the cluster has no quorum.
//! - [`lease`]: until when this node may run VMs.
//! - [`observe`]: what is reported to the controllers about a VM.
//! - [`quiet`]: whether another node has stopped writing to CephFS.
//! - [`rotation`]: which controller to ask next, and when.
#![forbid(unsafe_code)]

pub mod adoption;
pub mod command;
pub mod durability;
pub mod fencing;
pub mod grace;
pub mod hang;
pub mod hold;
pub mod incarnation;
pub mod isolation;
pub mod lease;
pub mod machine;
pub mod observe;
pub mod quiet;
pub mod reach;
pub mod refusal;
pub mod rotation;

pub use adoption::Leftover;
pub use command::{
    Action, ActivateTimings, AgentCommand, Answer, Outcome, SaveTimings, SealedState, Stamped,
};
pub use durability::{Saved, Terms};
pub use hold::HandoverHold;
pub use incarnation::{Incarnation, Phase, VmmReport, VmmState};
pub use isolation::{Connectivity, Isolation, Pulse};
pub use lease::{Lease, LeaseAnswer, LeaseRequest, LeaseState, Stamp, is_recent};
pub use machine::{AdmissionState, Durable, Machine, Released};
pub use observe::{Observation, observe};
pub use refusal::{Refusal, RefusalKind};
pub use rotation::{PROBE_TIMEOUT_DIVISOR, Rotation};
