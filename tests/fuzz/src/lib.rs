//! Fuzz targets. `cargo xtask fuzz` runs them under libFuzzer, and this crate's tests replay their corpus
//! (`docs/dev/fuzzing.md`).
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a panic is how a target reports")]

mod ahci;
mod backup;
mod batches;
mod change_set;
mod chipset;
mod device_state;
mod driver;
mod flash;
mod fw_cfg;
mod guest_agent;
mod input;
mod kernel;
mod legacy;
mod pci;
mod qcow2;
mod queues;
mod rfb;
mod source_vm;
mod state_file;
mod state_sums;
mod thin_map;
mod tpm;
mod vga;
mod vhdx;
mod vmdk;

// Modules that are shared with other crates' tests.
#[allow(dead_code)]
#[path = "../../../hypervisor/tests/attack/mod.rs"]
mod attack;
#[allow(dead_code)]
#[path = "../../../hypervisor/tests/sata/hba.rs"]
mod hba;
#[allow(dead_code)]
#[path = "../../../hypervisor/tests/integration_services/rig.rs"]
mod rig;
#[allow(dead_code)]
#[path = "../../../hypervisor/tests/integration_services/scripted.rs"]
mod scripted;
#[allow(dead_code)]
#[path = "../../../crates/guests/screen/tests/rfb/session.rs"]
mod session;
#[allow(dead_code)]
#[path = "../../../crates/guests/screen/tests/rfb/viewer.rs"]
mod viewer;

use queues::{Queues, block, net, simple, vsock};
use tempfile::TempDir;

pub trait Target {
    /// Well-formed inputs, from which the fuzzer starts.
    fn seeds(&self) -> Vec<Vec<u8>>;

    /// Runs one input, and panics if the product violates an invariant. Returns whether the product accepted the input.
    /// It must accept every input that [`Self::seeds`] returns.
    fn run(&mut self, input: &[u8]) -> bool;
}

/// The only target that needs a network namespace of its own.
pub const NET: &str = "net";

/// Sets up the fuzz target `name`. Each target has a file in `corpus/`.
pub fn target(name: &str) -> Box<dyn Target> {
    match name {
        "ahci" => Box::new(ahci::Controller::new()),
        "backup" => Box::new(backup::Backups::new()),
        "balloon" => Box::new(Queues::new(simple::Balloons::new)),
        "batches" => Box::new(batches::Batches),
        "block" => Box::new(Queues::new(block::Disks::new)),
        "change-set" => Box::new(change_set::ChangeSets::new()),
        "chipset" => Box::new(chipset::Chipset),
        "device-state" => Box::new(device_state::DeviceState::new()),
        "e1000" => Box::new(legacy::e1000::Rings::new()),
        "flash" => Box::new(flash::Variables::new()),
        "fw-cfg" => Box::new(fw_cfg::Firmware::new()),
        "guest-agent" => Box::new(guest_agent::Answers),
        "kernel" => Box::new(kernel::Kernels::new()),
        NET => Box::new(Queues::new(net::Nic::new)),
        "pci" => Box::new(pci::Pci::new()),
        "ports" => Box::new(Queues::new(simple::Console::new)),
        "ps2" => Box::new(legacy::ps2::Controllers),
        "qcow2" => Box::new(qcow2::Images::new()),
        "rfb" => Box::new(rfb::Viewers),
        "rng" => Box::new(Queues::new(simple::Entropy::new)),
        "source-vm" => Box::new(source_vm::Descriptions),
        "state-file" => Box::new(state_file::StateFiles::new()),
        "vga" => Box::new(vga::Adapter::new()),
        "vhdx" => Box::new(vhdx::Images::new()),
        "vmdk" => Box::new(vmdk::Images::new()),
        "thin-map" => Box::new(thin_map::Maps),
        "tpm" => Box::new(tpm::Tpm),
        "uhci" => Box::new(legacy::uhci::Schedules::new()),
        "vsock" => Box::new(Queues::new(vsock::Sockets::new)),
        _ => panic!("there is no fuzz target `{name}`; tests/fuzz/corpus has a file for each"),
    }
}

/// Creates a temporary directory. It is in memory, so that syncs take no time, unless TMPDIR names another place.
fn scratch() -> TempDir {
    TempDir::new_in(std::env::var_os("TMPDIR").unwrap_or("/dev/shm".into())).unwrap()
}
