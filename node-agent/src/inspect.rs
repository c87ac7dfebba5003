//! Checks whether this node can run a VM, without changing anything.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

use bellwether_claim::DiskLock;
use bellwether_image::{Qcow2, is_cd};
use bellwether_luks::Codec;
use bellwether_proto::v1;
use bellwether_types::size::SECTOR_BYTES;
use bellwether_types::text::shell_word;
use bellwether_types::vm::{
    DiskBus, DiskSpec, Firmware, LARGE_SECTOR_BYTES, NVRAM_BYTES, NicSpec, Spec,
};
use bellwether_types::{BIOS_PATHS, ClusterId, DiskFormat};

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
    if let Err(text) = kernel_problem(spec) {
        problems.push(file_problem(spec.kernel.as_deref(), text));
    }
    if let Err(text) = initrd_problem(spec) {
        problems.push(file_problem(spec.initrd.as_deref(), text));
    }
    for disk in &spec.disks {
        if let Err(text) = disk_problem(spec, disk, keys) {
            problems.push(file_problem(Some(&disk.path), text));
        }
    }
    for text in spec.nics.iter().filter_map(|nic| bridge_problem(spec, nic)) {
        problems.push(v1::InspectProblem { text, path: String::new(), is_about_nic: true });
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

fn kernel_problem(spec: &Spec) -> Result<(), String> {
    let Some(kernel) = &spec.kernel else { return firmware_problem(spec) };
    let name = &spec.name;
    let path = kernel.display();
    let problem = |what: String| format!("VM {name}: kernel `{path}`: {what}");
    let file = open_file(kernel).map_err(problem)?;
    let mut magic = [0; 4];
    let unreadable = |error| problem(format!("cannot be read: {error}"));
    file.read_exact_at(&mut magic, 0).map_err(unreadable)?;
    if magic != ELF_MAGIC {
        let has_magic = file.read_exact_at(&mut magic, LINUX_MAGIC_AT).is_ok();
        if !has_magic || magic != LINUX_MAGIC {
            let remedy = "use a bzImage (vmlinuz), or an ELF image with a PVH entry point";
            return Err(problem(format!("is not a kernel image; {remedy}")));
        }
    }
    fits_into_memory(&file, spec).map_err(problem)
}

fn firmware_problem(spec: &Spec) -> Result<(), String> {
    // UEFI firmware is not checked here: the cluster learns from this node's capabilities whether it has OVMF.
    let is_uefi = spec.options.hardware.firmware == Firmware::Uefi;
    if is_uefi || BIOS_PATHS.iter().any(|path| Path::new(path).is_file()) {
        return Ok(());
    }
    let remedy = "install the package `seabios`, or configure a kernel for the VM";
    Err(format!(
        "VM {}: cannot boot from disk: the firmware {} is missing on this node; {remedy}",
        spec.name, BIOS_PATHS[0]
    ))
}

fn initrd_problem(spec: &Spec) -> Result<(), String> {
    let Some(initrd) = &spec.initrd else { return Ok(()) };
    let problem = |what: String| format!("VM {}: initrd `{}`: {what}", spec.name, initrd.display());
    let file = open_file(initrd).map_err(problem)?;
    fits_into_memory(&file, spec).map_err(problem)
}

fn fits_into_memory(file: &File, spec: &Spec) -> Result<(), String> {
    let bytes = file.metadata().map_err(|error| error.to_string())?.len();
    let mib = bytes >> 20;
    let memory_mib = spec.memory_mib;
    if bytes > memory_mib << 20 {
        Err(format!("is {mib} MiB and does not fit into {memory_mib} MiB of memory"))
    } else {
        Ok(())
    }
}

/// Checks a NIC's bridge or tap. In sysfs, an interface that is a bridge has a subdirectory `bridge`.
fn bridge_problem(spec: &Spec, nic: &NicSpec) -> Option<String> {
    let NicSpec { bridge, options, .. } = nic;
    let interface = |name: &str| Path::new("/sys/class/net").join(name);
    let problem = |what: String| Some(format!("VM {}: {what}", spec.name));
    let tap = &options.tap;
    if !tap.is_empty() {
        let remedy =
            format!("create it (`ip tuntap add {} mode tap`), or use another", shell_word(tap));
        let is_tap = interface(tap).join("tun_flags").exists();
        return if is_tap {
            None
        } else {
            problem(format!("this node has no tap device `{tap}`; {remedy}"))
        };
    }
    let bridge_files = interface(bridge).join("bridge");
    if !bridge_files.is_dir() {
        let remedy =
            format!("create it (`ip link add {} type bridge`), or use another", shell_word(bridge));
        return problem(format!("this node has no bridge `{bridge}`; {remedy}"));
    }
    let filters = std::fs::read_to_string(bridge_files.join("vlan_filtering"));
    if options.vlan > 0 && !filters.is_ok_and(|text| text.trim() == "1") {
        let remedy =
            format!("run `ip link set {} type bridge vlan_filtering 1`", shell_word(bridge));
        return problem(format!(
            "VLAN filtering is disabled on this node's bridge `{bridge}`; {remedy}"
        ));
    }
    None
}

fn disk_problem(spec: &Spec, disk: &DiskSpec, keys: &Keys) -> Result<(), String> {
    let name = &spec.name;
    let path = disk.path.display();
    let problem = |what: String| format!("VM {name}: disk `{path}`: {what}");
    let is_device = std::fs::metadata(&disk.path).is_ok_and(|it| it.file_type().is_block_device());
    let file = if is_device { open_device(disk) } else { open_file(&disk.path) };
    let mut file = file.map_err(problem)?;
    if disk.format == DiskFormat::Qcow2 {
        return Qcow2::open(file).map(drop).map_err(|error| problem(error.to_string()));
    }
    if !disk.read_only {
        DiskLock::open(&disk.path, false, 0)
            .map_err(|error| problem(format!("cannot be written: {error}")))?;
    }
    let bytes = file.seek(SeekFrom::End(0)).map_err(|error| problem(error.to_string()))?;
    keys.load(&disk.path).map_err(|error| format!("VM {name}: {error}"))?;
    let codec = Codec::open(&disk.path, &file).map_err(|error| problem(error.to_string()))?;
    let bytes = bytes.saturating_sub(codec.start());
    bus_problem(disk.options.bus, &file, bytes).map_err(problem)?;
    let sector = if spec.has_large_sectors(&disk.path) { LARGE_SECTOR_BYTES } else { SECTOR_BYTES };
    if bytes == 0 || !bytes.is_multiple_of(sector) {
        return Err(problem(format!(
            "is {bytes} bytes; the size of a raw disk must be a non-zero multiple of {sector}"
        )));
    }
    file.read_at(&mut [0; 1], 0).map_err(|error| problem(format!("cannot be read: {error}")))?;
    if disk.read_only || is_device {
        return Ok(());
    }
    let dir = disk.path.parent().unwrap_or(Path::new("/"));
    arbiter_problem(dir).map_err(problem)
}

/// Checks that a CD drive's file is an ISO image, and that an NVRAM disk has the right size.
fn bus_problem(bus: DiskBus, file: &File, bytes: u64) -> Result<(), String> {
    match bus {
        DiskBus::Cdrom if !is_cd(file) => {
            Err("is not an ISO image; unpack it if it is compressed, or attach it as a disk".into())
        }
        DiskBus::Nvram if bytes != NVRAM_BYTES => Err(format!(
            "is {bytes} bytes, and an NVRAM disk has {NVRAM_BYTES}; leave it out, and the cluster creates one"
        )),
        _ => Ok(()),
    }
}

/// The directories whose entries name the same device on every host, and after every reboot.
const STABLE_DEVICE_DIRS: [&str; 2] = ["/dev/disk/by-id", "/dev/mapper"];

/// Opens a SAN LUN. Its path must be the same on all nodes and, if the disk is writable, it must be a whole LUN that
/// one node can reserve.
fn open_device(disk: &DiskSpec) -> Result<File, String> {
    if !STABLE_DEVICE_DIRS.iter().any(|names| disk.path.starts_with(names)) {
        let remedy = "use its path in /dev/disk/by-id";
        return Err(format!("is not a stable device name across hosts and reboots; {remedy}"));
    }
    let file = File::open(&disk.path).map_err(|error| format!("cannot be opened: {error}"))?;
    if !disk.read_only {
        DiskLock::check_lun(&file).map_err(|error| error.to_string())?;
    }
    Ok(file)
}

/// Opens a regular file. Other kinds are refused, because opening a FIFO would block.
fn open_file(path: &Path) -> Result<File, String> {
    let metadata = std::fs::metadata(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => {
            "does not exist; is its storage mounted on this node?".into()
        }
        _ => error.to_string(),
    })?;
    if !metadata.is_file() {
        return Err("is not a regular file".into());
    }
    DiskLock::open(path, true, 0).map_err(|error| format!("cannot be opened: {error}"))
}

/// Checks that this file system's locks can serve as a fence proof.
fn arbiter_problem(path: &Path) -> Result<(), String> {
    crate::storage::require_arbiter(path).map_err(|error| error.to_string())
}
