//! The domain types that all Bellwether crates share.
//!
//! They include typed IDs ([`ids`]), the specification of a VM ([`vm`]), and the states of VMs and nodes
//! ([`states`]). Nothing here does I/O or reads a clock.
#![forbid(unsafe_code)]

pub mod audit;
pub mod backoff;
pub mod capability;
pub mod ceph;
pub mod cpu;
pub mod disk;
pub mod duration;
pub mod encryption;
pub mod feature;
pub mod hex;
pub mod host_command;
pub mod ids;
pub mod lun;
pub mod member;
pub mod network;
pub mod nic;
pub mod promise;
pub mod rate;
pub mod rules;
pub mod size;
pub mod spec;
pub mod standby;
pub mod states;
pub mod text;
pub mod thin;
pub mod vm;
pub mod vmm_reason;
pub mod watchdog;

pub use cpu::{CpuModel, Features, Processor};
pub use disk::{
    Discard, DiskCache, DiskErrorPolicy, DiskFormat, DiskLimits, DiskOptions, DiskSpec,
};
pub use ids::{BootId, ClusterId, Epoch, Id, NodeId, TaskId, VmId};
pub use member::{MemberRole, Ports};
pub use nic::{LinkState, Mac, MacError, NicOptions, NicSpec, Spoofing};
pub use promise::{FencingMethod, PausePromise};
pub use rules::{
    ClusterPatch, ClusterSettings, Failback, PreCopy, RestartLimit, RuleError, Strength, VmPatch,
    VmRules,
};
pub use spec::{BIOS_PATHS, DISKS_MAX, NICS_MAX, RestartPolicy, SpecError, VmOptions, VmSpec};
pub use standby::{StandbyReport, SyncState};
pub use states::{Arbiter, Balloon, FenceProof, Handover, NodePhase, StateFileRef, VmState};
pub use vmm_reason::VmmReason;
pub use watchdog::{WatchdogBound, WatchdogTiming, WatchdogTimingError};
