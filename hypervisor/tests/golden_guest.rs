//! Restores guests saved by earlier builds: a state file that was once restorable must stay restorable.
//!
//! `golden/<date>-<vendor>.state.zst` is the state file of the test guest with every device that it supports. It
//! can be resumed only on a CPU of that vendor with all features that the guest saw. Add a new file for each vendor
//! when a device or a section gets a new format, and never rewrite an existing one.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{Config, Vmm, assert_refused, disk, host_cpu};
use bellwether_proto::v1::{Hardware, LoadRequest, Nic, SaveRequest, StateFile};
use bellwether_statefile::Inspection;
use bellwether_test_support::own_network::{in_a_network_of_its_own, run};
use bellwether_types::CpuModel;
use ruzstd::decoding::StreamingDecoder;
use tempfile::tempdir;
use tonic::{Code, Status};

const DISK_BYTES: u64 = 8 << 20;

fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

fn state_files() -> Vec<PathBuf> {
    let entries = golden().read_dir().unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = entries.filter(|path| path.is_file()).collect();
    files.sort();
    files
}

/// The configuration of the saved VM. The kernel file may differ, because the running kernel is in the saved memory.
fn config(directory: &Path) -> Config {
    let mut config = Config::new().with_disk(&disk(directory, "disk.raw", DISK_BYTES));
    let spec = config.spec();
    spec.memory_mib = 16;
    spec.vcpus = 2;
    spec.cmdline = "tick_ms=10 journal_ms=10 mem_mib=0 agent=1 balloon=1 net=1 vsock=1024 \
                    watchdog_ms=600000"
        .into();
    spec.nics.push(Nic { bridge: "br0".into(), ..Default::default() });
    config
}

/// The configuration of a saved VM of machine revision 2, which gained a vCPU and memory while it ran.
fn revised_config(directory: &Path, machine: &str) -> Config {
    let mut config = config(directory).with_disk(&disk(directory, "large.raw", DISK_BYTES));
    let spec = config.spec();
    spec.hardware = Some(Hardware { machine: machine.into(), ..Default::default() });
    spec.machine_revision = 2;
    spec.disks[1].sector_bytes = 4096;
    spec.vcpus = 3;
    spec.max_vcpus = 4;
    spec.memory_mib = 144;
    spec.added_memory_mib = 128;
    spec.max_memory_mib = 272;
    config
}

fn block_on(body: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(body);
}

/// Unpacks a golden state file into the directory. Returns its VM ID, and the API message with its path, epoch and
/// hash.
fn unpack(packed: &Path, directory: &Path) -> (String, StateFile) {
    let path = directory.join(packed.file_stem().unwrap());
    let mut bytes = StreamingDecoder::new(File::open(packed).unwrap()).unwrap();
    io::copy(&mut bytes, &mut File::create(&path).unwrap()).unwrap();
    let Inspection { header, hash } = bellwether_statefile::StateFile::inspect(&path).unwrap();
    let (path, hash) = (path.display().to_string(), hash.to_vec());
    let file = StateFile { path, epoch: header.identity.epoch.0, hash, ..Default::default() };
    (header.identity.vm_id.to_string(), file)
}

/// Returns a field of `/proc/cpuinfo`.
fn known_as(key: &str) -> String {
    let known = std::fs::read_to_string("/proc/cpuinfo").unwrap();
    let line = known.lines().find(|line| line.starts_with(key)).unwrap();
    line.split_once(": ").unwrap().1.to_owned()
}

/// Returns the host's CPU vendor, as it appears in the names of the golden files.
fn vendor() -> String {
    known_as("vendor_id")
}

/// Whether the load was refused because the saved guest uses a CPU feature that this host does not have.
fn is_too_old_a_host(refused: &Status) -> bool {
    let Some((_, features)) =
        refused.message().split_once("this host lacks CPU features of the guest: ")
    else {
        return false;
    };
    let first = features.split([',', ' ']).next().unwrap();
    refused.code() == Code::FailedPrecondition
        && known_as("flags").split(' ').all(|flag| flag != first)
}

/// Asserts that the guest resumes where it was saved: its tick and record counts continue, and its devices work. On
/// another vendor's CPU the load must be refused.
#[allow(clippy::print_stderr, reason = "a test says what it skips")]
async fn goes_on(packed: &Path, is_ours: bool, config: impl Fn(&Path) -> Config) {
    let directory = tempdir().unwrap();
    let (vm_id, file) = unpack(packed, directory.path());
    let mut config = config(directory.path());
    config.request.vm_id = vm_id;
    let mut vmm = Vmm::created(directory.path(), &config).await;
    if !is_ours {
        let refused = vmm.load(&file).await;
        return assert_refused(refused, Code::FailedPrecondition, &["CPU vendor", &vendor()]);
    }
    match vmm.load(&file).await {
        Err(refused) if is_too_old_a_host(&refused) => {
            return eprintln!("SKIPPED {}: {}", packed.display(), refused.message());
        }
        // The TSC frequency of the saving host is irrelevant to the file format.
        Err(refused) if refused.message().contains("this host has a TSC frequency of") => {
            let request =
                LoadRequest { file: Some(file.clone()), host_tsc: true, ..Default::default() };
            vmm.client.load(request).await.unwrap().into_inner()
        }
        loaded => loaded.unwrap(),
    };
    vmm.start(file.epoch + 1).await.unwrap();
    let mut console = vmm.console().await;
    console.wait_for("net announce").await;
    assert!(console.number("tick").await > 100, "the guest has restarted");
    let record = console.number("journal").await;
    console.wait_for(&format!("journal {}", record + 5)).await;
    vmm.wait_memory().await;
    vmm.wait_state("running", "").await;
}

#[test]
#[ignore = "needs a real KVM"]
fn guests_saved_by_earlier_builds_resume() {
    in_a_network_of_its_own("guests_saved_by_earlier_builds_resume", || {
        let files = state_files();
        let is_ours = |packed: &PathBuf| packed.display().to_string().contains(&vendor());
        assert!(files.iter().any(is_ours), "no golden file for CPU vendor {}", vendor());
        for packed in files {
            eprintln!("{}", packed.display());
            block_on(goes_on(&packed, is_ours(&packed), config));
        }
    });
}

#[test]
#[ignore = "needs a real KVM"]
fn guests_of_revision_2_saved_by_release_0_3_resume() {
    in_a_network_of_its_own("guests_of_revision_2_saved_by_release_0_3_resume", || {
        let release = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/6b261094");
        for machine in ["virt-1", "pc-1"] {
            for (ending, saved_by) in [("state", "AuthenticAMD"), ("intel.state", "GenuineIntel")] {
                let packed = release.join(format!("{machine}.2.{ending}.zst"));
                let config = |directory: &Path| revised_config(directory, machine);
                block_on(goes_on(&packed, vendor() == saved_by, config));
            }
        }
    });
}

/// The golden files must cover format version 1, because it is still in use: a VMM writes it if it has no key and does
/// no pre-copy. Golden files that are saved in the future will also have that version.
#[test]
fn the_golden_files_include_format_version_1() {
    let directory = tempdir().unwrap();
    let is_of_it = |packed: &PathBuf| {
        let (_, file) = unpack(packed, directory.path());
        bellwether_statefile::StateFile::inspect(Path::new(&file.path)).unwrap().header.version == 1
    };
    assert!(state_files().iter().any(is_of_it));
}

/// Saves a guest as a new golden file in the source tree: `cargo nextest run --run-ignored only save_a_golden_guest`.
#[test]
#[ignore = "writes into the source tree; only for a new form of a device or section"]
fn save_a_golden_guest() {
    in_a_network_of_its_own("save_a_golden_guest", || {
        block_on(async {
            let directory = tempdir().unwrap();
            let mut config = config(directory.path());
            // Expose as few features as possible, so that other CPUs of this vendor can resume the guest.
            let shown = CpuModel::V2.shown(&host_cpu(), std::iter::empty());
            config.request.processor = Some((&shown).into());
            let mut vmm = Vmm::running(directory.path(), &config, 1).await;
            vmm.console().await.wait_for("tick 200 ").await;
            let request = SaveRequest {
                directory: directory.path().display().to_string(),
                generation: 1,
                compress: false,
            };
            let saved = vmm.client.save(request).await.unwrap().into_inner().file.unwrap();
            let today = Command::new("date").arg("+%Y-%m-%d").output().unwrap().stdout;
            let today = String::from_utf8(today).unwrap();
            let name = format!("{}-{}.state.zst", today.trim(), vendor());
            run(Command::new("zstd")
                .args(["-q", "-19", &saved.path, "-o"])
                .arg(golden().join(name)));
        });
    });
}
