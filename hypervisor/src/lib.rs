//! The virtual machine monitor: one process, one VM.
//!
//! Each module uses only those below it in this table. `cargo xtask check-deps` enforces that.
//!
//! | module | subject |
//! |---|---|
//! | [`cli`] | the command line, entering the jail, and the self-test |
//! | [`api`] | the gRPC services on the unix socket |
//! | [`driver`] | the one thread that owns the VM's lifecycle, and the status that it publishes |
//! | [`fencing`] | the claim, the disk locks and the lease, which keep this VMM the only runner |
//! | [`protection`] | checkpoints, recovery points for backups and replicas, and the syncs to a standby |
//! | [`migration`] | save and load, pre-copy, and the connection to another VMM |
//! | [`machine`] | one VM put together: vCPU threads, device slots, hotplug and `pc-1` |
//! | [`boot`] | loading a kernel or SeaBIOS, and the ACPI and SMBIOS tables |
//! | [`devices`] | the bus, one module for each device, and the guest agent's client |
//! | [`kvm`] | KVM's VM, vCPUs and interrupts; the only module with `unsafe` |
//! | [`base`] | the gate, the output barrier, the throttle, the clock, the address space and the exit record |
//!
//! At run time, the threads meet at the gate:
//!
//! ```text
//!   api (tonic, unix socket)          lease thread (timer)
//!            | commands                   | hold / release
//!            v                            v
//!   driver: owns the lifecycle ------>  gate  <----- permit: epoch and deadline
//!            |                          ^   ^
//!            v                   enter  |   |  try_enter, may_submit
//!   machine: kvm, memory, devices -- vCPUs  disk workers
//! ```
//!
//! The VMM has no knowledge of the cluster, but enforces locally what the cluster relies on: the claim with its
//! epoch and the disk locks, held for the VMM's lifetime, and the lease deadline.
#![deny(unsafe_code)]

pub mod api;
pub mod base;
pub mod boot;
pub mod cli;
pub mod devices;
pub mod driver;
pub mod fencing;
#[allow(unsafe_code)]
pub mod kvm;
pub mod machine;
pub mod migration;
pub mod protection;

pub use bellwether_lifecycle as lifecycle;
pub use bellwether_memory::GuestMemory;
