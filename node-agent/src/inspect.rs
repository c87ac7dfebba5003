//! Checks whether this node can run a VM, without changing anything.

mod problem;

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

use bellwether_claim::DiskLock;
use bellwether_image::{Qcow2, is_cd};
use bellwether_luks::Codec;
use bellwether_proto::v1;
use bellwether_types::size::SECTOR_BYTES;
use bellwether_types::vm::{
    DiskBus, DiskSpec, Firmware, LARGE_SECTOR_BYTES, NVRAM_BYTES, NicSpec, Spec,
};
use bellwether_types::{BIOS_PATHS, ClusterId, DiskFormat};

use self::problem::{FileProblem, VmProblem};
use crate::keys::Keys;
use crate::own_files::OwnFiles;
use crate::storage;

const ELF_MAGIC: [u8; 4] = *b"\x7fELF";
/// The magic number of a bzImage, and its offset.
const LINUX_MAGIC: [u8; 4] = *b"HdrS";
const LINUX_MAGIC_AT: u64 = 0x202;

/// All reasons why this node cannot run the VM, each as a sentence for the operator.
pub fn problems(
    spec: &Spec,
    storage_root: &Path,
    cluster: ClusterId,
    own: &OwnFiles,
    keys: &Keys,
) -> Vec<v1::InspectProblem> {
    let mut problems = own.problems(spec, storage_root);
    if !problems.is_empty() {
        // Skip the other checks: they open the files, and their messages would leak information about the cluster's own
        // files.
        return problems;
    }
    if let Err(error) = storage::require_dirs(storage_root, cluster) {
        problems.push(file_problem(None, error.to_string()));
    }
    let describe = |problem: VmProblem| format!("VM {}: {problem}", spec.name);
    if let Err(problem) = check_boot(spec) {
        problems.push(file_problem(spec.kernel.as_deref(), describe(problem)));
    }
    if let Err(problem) = check_initrd(spec) {
        problems.push(file_problem(spec.initrd.as_deref(), describe(problem)));
    }
    for disk in &spec.disks {
        if let Err(problem) = check_disk(spec, disk, keys) {
            problems.push(file_problem(Some(&disk.path), describe(problem)));
        }
    }
    for nic in &spec.nics {
        if let Err(problem) = check_nic(nic) {
            let text = describe(problem);
            problems.push(v1::InspectProblem { text, path: String::new(), is_about_nic: true });
        }
    }
    problems
}

/// The first directory that the VM writes to and whose file system is full. The default storage has the claim of every
/// VM.
pub fn full_directory<'a>(spec: &'a Spec, storage_root: &'a Path) -> Option<&'a Path> {
    let mut directories = vec![storage_root];
    for disk in &spec.disks {
        if !disk.read_only && disk.path.is_file() {
            directories.extend(disk.path.parent());
        }
    }
    directories.dedup();
    directories.into_iter().find(|it| bellwether_volume::space(it).is_ok_and(|it| it.is_full()))
}

/// Builds a problem report about one of the VM's files or, if `path` is `None`, about the node.
pub fn file_problem(path: Option<&Path>, text: String) -> v1::InspectProblem {
    let path = path.map(|it| it.display().to_string()).unwrap_or_default();
    v1::InspectProblem { text, path, is_about_nic: false }
}

/// Why this host can start no VMM.
#[derive(Debug, thiserror::Error)]
pub enum HostProblem {
    #[error("cannot run the VMM `{}`: {source}; install the package again", path.display())]
    Vmm { path: PathBuf, source: rustix::io::Errno },
    #[error("cannot open /dev/kvm: {0}; enable virtualisation, and load the KVM module")]
    Kvm(std::io::Error),
}

/// Whether this host can start any VMM.
pub fn host_problem(vmm: &Path) -> Result<(), HostProblem> {
    // A bare name is looked up in PATH when a VMM starts.
    if vmm.is_absolute()
        && let Err(source) = rustix::fs::access(vmm, rustix::fs::Access::EXEC_OK)
    {
        return Err(HostProblem::Vmm { path: vmm.to_owned(), source });
    }
    File::options().read(true).write(true).open("/dev/kvm").map_err(HostProblem::Kvm)?;
    Ok(())
}

fn check_boot(spec: &Spec) -> Result<(), VmProblem> {
    let Some(path) = &spec.kernel else { return check_firmware(spec) };
    check_kernel(path, spec).map_err(|problem| VmProblem::Kernel { path: path.clone(), problem })
}

fn check_kernel(path: &Path, spec: &Spec) -> Result<(), FileProblem> {
    let file = open_file(path)?;
    let mut magic = [0; 4];
    file.read_exact_at(&mut magic, 0).map_err(FileProblem::Read)?;
    if magic != ELF_MAGIC {
        let has_magic = file.read_exact_at(&mut magic, LINUX_MAGIC_AT).is_ok();
        if !has_magic || magic != LINUX_MAGIC {
            return Err(FileProblem::NotKernel);
        }
    }
    fits_into_memory(&file, spec)
}

fn check_firmware(spec: &Spec) -> Result<(), VmProblem> {
    // UEFI firmware is not checked here: the cluster learns from this node's capabilities whether it has OVMF.
    let is_uefi = spec.options.hardware.firmware == Firmware::Uefi;
    if is_uefi || BIOS_PATHS.iter().any(|path| Path::new(path).is_file()) {
        return Ok(());
    }
    Err(VmProblem::NoFirmware)
}

fn check_initrd(spec: &Spec) -> Result<(), VmProblem> {
    let Some(path) = &spec.initrd else { return Ok(()) };
    let of_initrd = |problem| VmProblem::Initrd { path: path.clone(), problem };
    let file = open_file(path).map_err(of_initrd)?;
    fits_into_memory(&file, spec).map_err(of_initrd)
}

fn fits_into_memory(file: &File, spec: &Spec) -> Result<(), FileProblem> {
    let bytes = file.metadata().map_err(FileProblem::Examine)?.len();
    let memory_mib = spec.memory_mib;
    if bytes > memory_mib << 20 {
        return Err(FileProblem::ExceedsMemory { mib: bytes >> 20, memory_mib });
    }
    Ok(())
}

/// Checks a NIC's bridge or tap. In sysfs, an interface that is a bridge has a subdirectory `bridge`.
fn check_nic(nic: &NicSpec) -> Result<(), VmProblem> {
    let NicSpec { bridge, options, .. } = nic;
    let interface = |name: &str| Path::new("/sys/class/net").join(name);
    if let Some(tap) = nic.existing_tap() {
        let is_tap = interface(tap).join("tun_flags").exists();
        return if is_tap { Ok(()) } else { Err(VmProblem::NoTap { tap: tap.to_owned() }) };
    }
    let bridge_files = interface(bridge).join("bridge");
    if !bridge_files.is_dir() {
        return Err(VmProblem::NoBridge { bridge: bridge.clone() });
    }
    let filters = std::fs::read_to_string(bridge_files.join("vlan_filtering"));
    if (options.vlan > 0 || nic.has_trunk()) && !filters.is_ok_and(|text| text.trim() == "1") {
        return Err(VmProblem::NoVlanFiltering { bridge: bridge.clone() });
    }
    Ok(())
}

fn check_disk(spec: &Spec, disk: &DiskSpec, keys: &Keys) -> Result<(), VmProblem> {
    let of_disk = |problem| VmProblem::Disk { path: disk.path.clone(), problem };
    let is_device = std::fs::metadata(&disk.path).is_ok_and(|it| it.file_type().is_block_device());
    let file = if is_device { open_device(disk) } else { open_file(&disk.path) };
    let mut file = file.map_err(of_disk)?;
    if disk.format == DiskFormat::Qcow2 {
        return Qcow2::open(file).map(drop).map_err(FileProblem::Qcow2).map_err(of_disk);
    }
    if !disk.read_only {
        DiskLock::open(&disk.path, false, 0).map_err(FileProblem::Write).map_err(of_disk)?;
    }
    let file_bytes = file.seek(SeekFrom::End(0)).map_err(FileProblem::Examine).map_err(of_disk)?;
    keys.load(&disk.path).map_err(VmProblem::DiskKey)?;
    check_raw_contents(spec, disk, &file, file_bytes).map_err(of_disk)?;
    if disk.read_only || is_device {
        return Ok(());
    }
    let dir = disk.path.parent().unwrap_or(Path::new("/"));
    storage::require_arbiter(dir).map_err(FileProblem::NoArbiter).map_err(of_disk)
}

/// Checks the size and the contents of a raw disk. If it is encrypted, its key must be loaded.
fn check_raw_contents(
    spec: &Spec,
    disk: &DiskSpec,
    file: &File,
    file_bytes: u64,
) -> Result<(), FileProblem> {
    let codec = Codec::open(&disk.path, file).map_err(FileProblem::Examine)?;
    let bytes = file_bytes.saturating_sub(codec.start());
    match disk.options.bus {
        DiskBus::Cdrom if !is_cd(file) => return Err(FileProblem::NotIso),
        DiskBus::Nvram if bytes != NVRAM_BYTES => return Err(FileProblem::NvramSize { bytes }),
        _ => {}
    }
    let sector_bytes =
        if spec.has_large_sectors(&disk.path) { LARGE_SECTOR_BYTES } else { SECTOR_BYTES };
    if bytes == 0 || !bytes.is_multiple_of(sector_bytes) {
        return Err(FileProblem::RawSize { bytes, sector_bytes });
    }
    file.read_at(&mut [0; 1], 0).map_err(FileProblem::Read)?;
    Ok(())
}

/// The directories whose entries name the same device on every host, and after every reboot.
const STABLE_DEVICE_DIRS: [&str; 2] = ["/dev/disk/by-id", "/dev/mapper"];

/// Opens a SAN LUN. Its path must be the same on all nodes and, if the disk is writable, it must be a whole LUN that
/// one node can reserve.
fn open_device(disk: &DiskSpec) -> Result<File, FileProblem> {
    if !STABLE_DEVICE_DIRS.iter().any(|names| disk.path.starts_with(names)) {
        return Err(FileProblem::UnstableDeviceName);
    }
    let file = File::open(&disk.path).map_err(FileProblem::Open)?;
    if crate::luns::is_storage(&disk.path) {
        return Err(FileProblem::LunOfStorage);
    }
    if !disk.read_only {
        DiskLock::check_lun(&file).map_err(FileProblem::Lun)?;
    }
    Ok(file)
}

/// Opens a regular file. Other kinds are refused, because opening a FIFO would block.
fn open_file(path: &Path) -> Result<File, FileProblem> {
    let metadata = std::fs::metadata(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => FileProblem::Missing,
        _ => FileProblem::Examine(error),
    })?;
    if !metadata.is_file() {
        return Err(FileProblem::NotRegular);
    }
    DiskLock::open(path, true, 0).map_err(FileProblem::Open)
}
