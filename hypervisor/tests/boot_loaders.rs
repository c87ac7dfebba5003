//! Distribution boot loaders, started by SeaBIOS from a virtio disk.
//!
//! iPXE is tested by `cargo xtask linux-guest ipxe`, on a host with a standard KVM. It cannot run on hosts where KVM
//! emulates code at privilege level 0, because KVM's emulator does not support `iret` in protected mode. There, iPXE
//! takes half a minute to unpack, prints its banner, and fails at its first interrupt. ISOLINUX, which starts iPXE from
//! a disk, fails in the same way.

use crate::common::{Config, Vmm, grub};
use tempfile::tempdir;

const PROMPT: &str = "grub rescue>";

/// The VM is saved at GRUB's prompt and restored in another VMM process. There, GRUB must still be able to read its
/// disk, print and chainload through the firmware.
#[tokio::test]
#[ignore = "needs a real KVM"]
async fn grub_reads_its_disk_and_chainloads_after_a_restore() {
    let directory = tempdir().unwrap();
    let disk = directory.path().join("grub.raw");
    std::fs::write(&disk, grub::disk(directory.path())).unwrap();
    let mut config = Config::new().with_disk(&disk);
    (config.spec().kernel, config.spec().cmdline) = Default::default();
    let mut source = Vmm::running(directory.path(), &config, 1).await;
    let mut console = source.console().await;
    console.wait_text(PROMPT).await;
    console.type_line("insmod cat").await;
    console.wait_text(PROMPT).await;
    let mut target = source.moved(directory.path(), &config).await;
    let mut console = target.console().await;
    console.type_line("cat /text").await;
    console.wait_text(grub::TEXT).await;
    for command in ["insmod chain", "chainloader /loader", "boot"] {
        console.wait_text(PROMPT).await;
        console.type_line(command).await;
    }
    console.wait_text(&format!("sector {} of the disk", grub::FIRST_LABEL)).await;
}
