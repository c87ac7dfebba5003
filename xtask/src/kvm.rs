//! Finds out whether this machine has KVM, and preloads the emulation where it has none.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{Profile, SAME_FEATURES, cargo, run};

/// With the value 1, makes every task behave as on a machine without KVM.
const FORCE_EMULATION: &str = "BELLWETHER_EMULATE_KVM";
const DEVICE_NUMBER: u64 = 10 << 8 | 232;

pub fn is_emulation_forced() -> bool {
    std::env::var_os(FORCE_EMULATION).is_some_and(|value| value == "1")
}

/// Fails unless this user can use a real KVM.
pub fn check() -> Result<()> {
    ensure!(!is_emulation_forced(), "{FORCE_EMULATION} is set");
    let device = File::options().read(true).write(true).open("/dev/kvm");
    let metadata = device.and_then(|device| device.metadata()).context("cannot open /dev/kvm")?;
    ensure!(metadata.rdev() == DEVICE_NUMBER, "/dev/kvm is not KVM's device");
    Ok(())
}

pub fn is_real() -> bool {
    check().is_ok()
}

/// For comparisons with QEMU, which cannot use the emulation.
pub fn require() -> Result<()> {
    check().context(
        "this needs a real KVM (join the group `kvm`, or enable VT-x, AMD-V or nested virtualization)",
    )
}

/// Without KVM, builds the emulation, and preloads it into the command and its children.
pub fn provide(command: &mut Command) -> Result<()> {
    let Err(reason) = check() else { return Ok(()) };
    eprintln!("VMs run on the emulated KVM: {reason:#}");
    run(&mut cargo(&["build", "--locked", "--package=bellwether-emulated-kvm", SAME_FEATURES]))?;
    let library = Profile::Dev.directory().join("libbellwether_emulated_kvm.so");
    command.env("LD_PRELOAD", library.canonicalize().context("find the emulated KVM")?);
    Ok(())
}
