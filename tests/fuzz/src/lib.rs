//! Fuzz targets. `cargo xtask fuzz` runs them under libFuzzer, and this crate's tests replay their corpus
//! (`docs/dev/fuzzing.md`).
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a panic is how a target reports")]

mod backup;
mod device_state;
mod driver;
mod fw_cfg;
mod guest_agent;
mod input;
mod kernel;
mod pci;
mod qcow2;
mod queues;
mod state_file;
mod state_sums;

// Parts of other crates' tests.
#[allow(dead_code)]
#[path = "../../../hypervisor/tests/attack/mod.rs"]
mod attack;
#[allow(dead_code)]
#[path = "../../../crates/guest-agent/tests/services/rig.rs"]
mod rig;
#[allow(dead_code)]
#[path = "../../../crates/guest-agent/tests/services/scripted.rs"]
mod scripted;

use queues::{Queues, block, net, simple, vsock};
use tempfile::TempDir;

pub trait Target {
    /// Well-formed inputs, from which the fuzzer starts.
    fn seeds(&self) -> Vec<Vec<u8>>;

    /// Panics if the product breaks a promise. Returns whether the product accepted the input, as it must for a seed.
    fn run(&mut self, input: &[u8]) -> bool;
}

/// The only target that needs a network namespace of its own.
pub const NET: &str = "net";

/// Sets up the target of this name. Each has a file in `corpus/`.
pub fn target(name: &str) -> Box<dyn Target> {
    match name {
        "backup" => Box::new(backup::Backups::new()),
        "balloon" => Box::new(Queues::new(simple::Balloons::new)),
        "block" => Box::new(Queues::new(block::Disks::new)),
        "device-state" => Box::new(device_state::DeviceState::new()),
        "fw-cfg" => Box::new(fw_cfg::Firmware::new()),
        "guest-agent" => Box::new(guest_agent::Answers),
        "kernel" => Box::new(kernel::Kernels::new()),
        NET => Box::new(Queues::new(net::Nic::new)),
        "pci" => Box::new(pci::Pci::new()),
        "ports" => Box::new(Queues::new(simple::Console::new)),
        "qcow2" => Box::new(qcow2::Images::new()),
        "rng" => Box::new(Queues::new(simple::Entropy::new)),
        "state-file" => Box::new(state_file::StateFiles::new()),
        "vsock" => Box::new(Queues::new(vsock::Sockets::new)),
        _ => panic!("there is no fuzz target `{name}`; tests/fuzz/corpus has a file for each"),
    }
}

/// A directory in memory, unless TMPDIR names another place, so that syncs take no time.
fn scratch() -> TempDir {
    TempDir::new_in(std::env::var_os("TMPDIR").unwrap_or("/dev/shm".into())).unwrap()
}
