//! The TPM and the Hyper-V enlightenments in a real VMM. `tests/linux/pc/jobs` has the guests that use them.

use std::path::{Path, PathBuf};
use std::process::Command;

use bellwether_proto::v1::Hardware;
use bellwether_test_support::wait::eventually;
use bellwether_types::capability;
use bellwether_types::vm::NVRAM_BYTES;
use rustix::process::{Pid, Signal, kill_process};
use tonic::Code;

use crate::common::{Config, Vmm, assert_refused, disk};

fn config(tpm: bool, hyperv: bool) -> Config {
    let mut config = Config::new();
    let hardware = Hardware { machine: "pc-1".into(), tpm, hyperv, ..Default::default() };
    config.spec().hardware = Some(hardware);
    config
}

fn with_nvram(config: Config, nvram: &Path) -> Config {
    let mut config = config.with_disk(nvram);
    config.spec().disks[0].bus = "nvram".into();
    config
}

fn has(capability: &str) -> bool {
    let output = Command::new(env!("CARGO_BIN_EXE_bellwether-vmm")).arg("capabilities").output();
    let names: Vec<String> = serde_json::from_slice(&output.unwrap().stdout).unwrap();
    names.iter().any(|name| name == capability)
}

fn status_of(process: &Path) -> String {
    std::fs::read_to_string(process.join("status")).unwrap_or_default()
}

/// The directory in /proc of the VMM's only child.
fn swtpm_of(vmm: &Vmm) -> PathBuf {
    let parent = format!("\nPPid:\t{}\n", vmm.child.id());
    let processes = std::fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().path());
    let children: Vec<_> = processes.filter(|it| status_of(it).contains(&parent)).collect();
    let [child] = <[PathBuf; 1]>::try_from(children).unwrap();
    child
}

fn signal(process: &Path, signal: Signal) {
    let pid = process.file_name().unwrap().to_str().unwrap().parse().unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
}

#[tokio::test]
async fn a_hung_swtpm_delays_no_migration_and_ends_with_its_vmm() {
    assert!(has(capability::TPM), "run `cargo xtask setup`");
    let directory = tempfile::tempdir().unwrap();
    let config = with_nvram(config(true, false), &disk(directory.path(), "nvram", NVRAM_BYTES));
    let mut source = Vmm::running(directory.path(), &config, 1).await;
    let hung = swtpm_of(&source);
    signal(&hung, Signal::STOP);
    let mut destination = source.moved(directory.path(), &config).await;
    eventually("swtpm's end", || !status_of(&hung).contains("State:\tT"));

    signal(&swtpm_of(&destination), Signal::KILL);
    let mut console = destination.console().await;
    console.wait_for("tick ").await;
    assert!(destination.stop().await.success());
}

#[tokio::test]
async fn a_tpm_without_usable_nvram_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let mut vmm = Vmm::spawn(directory.path()).await;
    let without = config(true, false);
    assert_refused(vmm.create(&without).await, Code::FailedPrecondition, &["bus=nvram"]);

    let nvram = directory.path().join("nvram");
    std::fs::write(&nvram, vec![0x55; NVRAM_BYTES as usize]).unwrap();
    vmm.create(&with_nvram(without, &nvram)).await.unwrap();
    assert_refused(vmm.start(1).await, Code::FailedPrecondition, &["is damaged", "from a backup"]);
}

#[tokio::test]
async fn enlightenments_migrate_if_supported_and_are_refused_otherwise() {
    let (directory, config) = (tempfile::tempdir().unwrap(), config(false, true));
    let mut vmm = Vmm::spawn(directory.path()).await;
    let created = vmm.create(&config).await;
    if !has(capability::HYPERV) {
        return assert_refused(created, Code::FailedPrecondition, &["lacks KVM_CAP_HYPERV"]);
    }
    created.unwrap();
    vmm.start(1).await.unwrap();
    vmm.moved(directory.path(), &config).await.wait_state("running", "").await;
}
