//! Cold boot. Either loads a kernel and the tables that describe the machine, and finds the kernel's entry point, or
//! loads firmware, which starts a boot loader from a disk.

pub mod acpi;
mod bzimage;
mod dsdt;
mod e820;
mod elf;
pub mod firmware;
mod growth;
mod initrd;
mod kernel;
mod linux;
pub mod order;
mod platform;
mod plug;
mod pvh;
pub mod roms;
mod smbios;
mod source;
mod tpm;

use std::path::{Path, PathBuf};

use bellwether_types::vm::Hardware;
use bellwether_types::{BIOS_PATHS, VmId};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryError, GuestMemoryRegion};

use crate::GuestMemory;
use crate::base::layout;
use crate::devices::flash::ovmf::OvmfError;
use initrd::Initrd;
use kernel::Kernel;
use platform::Platform;

pub use e820::ram;
pub use linux::GDT_LIMIT;

/// Why a machine cannot boot. Each error names the file or table concerned.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    #[error("open {what} {path}: {source}; the VM's specification names this file")]
    Open { what: &'static str, path: PathBuf, source: std::io::Error },
    #[error("read {what} {path}: {source}")]
    Read { what: &'static str, path: PathBuf, source: std::io::Error },
    #[error("{what} {path} is truncated; check that it was copied completely")]
    Truncated { what: &'static str, path: PathBuf },
    #[error(
        "kernel {path} is neither a 64-bit x86 ELF image nor a bzImage; give a distribution's vmlinuz, or a vmlinux with a PVH note"
    )]
    NoKernel { path: PathBuf },
    #[error("kernel {path} is a bzImage that cannot be booted: {why}")]
    BadBzImage { path: PathBuf, why: &'static str },
    #[error("kernel {path} accepts a command line of at most {max} bytes; this one has {bytes}")]
    CmdlineTooLong { path: PathBuf, bytes: usize, max: u32 },
    #[error(
        "cannot load initrd {path}: it has {bytes} bytes, and {free} bytes are free after the \
         kernel; check that it is not empty, or give the VM more memory"
    )]
    InitrdTooLarge { path: PathBuf, bytes: u64, free: u64 },
    #[error(
        "kernel {path} is not a 64-bit x86 ELF executable: {why}; give an uncompressed vmlinux or another ELF with a PVH note"
    )]
    NotElf { path: PathBuf, why: &'static str },
    #[error("kernel {path} has no PVH entry point (ELF note Xen/18); build it with CONFIG_PVH=y")]
    NoPvhNote { path: PathBuf },
    #[error(
        "kernel {path} does not fit: at {address:#x} it needs {bytes} bytes, and the VM's memory ends at {end:#x}; give the VM more memory"
    )]
    TooLarge { path: PathBuf, address: u64, bytes: u64, end: u64 },
    #[error(
        "kernel {path} has a segment at {address:#x}, below 1 MiB, which is reserved for the boot tables"
    )]
    TooLow { path: PathBuf, address: u64 },
    #[error(
        "a VM without a kernel needs SeaBIOS, and there is no {}; install the package `seabios`, or give a kernel",
        BIOS_PATHS[0]
    )]
    NoFirmware,
    #[error("firmware {path} is not SeaBIOS: {why}; give its bios-256k.bin")]
    BadFirmware { path: PathBuf, why: &'static str },
    #[error("{what} needs {path}, which this host lacks; install the package `{package}`")]
    NotInstalled { what: &'static str, path: &'static str, package: &'static str },
    #[error("firmware {path} has the wrong size or content; reinstall the package `{package}`")]
    BadPackage { path: PathBuf, package: &'static str },
    #[error(transparent)]
    Ovmf(#[from] OvmfError),
    #[error(transparent)]
    Variables(std::io::Error),
    #[error("write {what} to guest memory: {source}")]
    Memory { what: &'static str, source: GuestMemoryError },
}

/// The parameters of a direct kernel boot.
#[derive(Clone, Copy, Debug)]
pub struct Boot<'a> {
    pub kernel: &'a Path,
    pub initrd: Option<&'a Path>,
    pub cmdline: &'a str,
    pub vcpus: u8,
    pub room: layout::Room,
    pub vm_id: VmId,
    pub oem_strings: &'a [String],
    pub hardware: &'a Hardware,
}

/// The address and mode in which the boot CPU starts, and the address of its boot information.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    /// 32-bit protected mode without paging.
    Pvh { address: u32, start_info: u32 },
    /// Long mode, with the first 4 GiB identity-mapped.
    Linux { address: u64, boot_params: u64 },
}

/// Checks everything, and then loads kernel and initrd and writes all boot tables.
pub fn load(memory: &GuestMemory, boot: &Boot) -> Result<Entry, BootError> {
    let memory_end = low_memory_end(memory);
    let kernel = Kernel::open(boot.kernel)?;
    let kernel_end = kernel.check_fits(memory_end, boot.cmdline)?;
    let free = kernel_end..kernel.initrd_end(memory_end);
    let initrd = boot.initrd.map(|path| Initrd::open(path, free)).transpose()?;
    kernel.load(memory)?;
    if let Some(initrd) = &initrd {
        initrd.load(memory)?;
    }
    let Boot { vm_id, vcpus, oem_strings, hardware, room, .. } = *boot;
    let platform = Platform { vm_id, vcpus, oem_strings, hardware, room, ram: ram(memory, room) };
    let rsdp = acpi::write(memory, &platform)?;
    smbios::write(memory, &platform)?;
    write_cmdline(memory, boot.cmdline)?;
    match kernel {
        Kernel::Elf(image) => {
            let start_info = pvh::write(memory, &platform.ram, initrd.as_ref(), rsdp)?;
            Ok(Entry::Pvh { address: image.entry(), start_info })
        }
        Kernel::BzImage(image) => {
            let boot_params = linux::write(memory, &platform.ram, &image, initrd.as_ref(), rsdp)?;
            Ok(Entry::Linux { address: image.entry(), boot_params })
        }
    }
}

fn write_cmdline(memory: &GuestMemory, cmdline: &str) -> Result<(), BootError> {
    let line = [cmdline.as_bytes(), b"\0"].concat();
    memory
        .write_slice(&line, GuestAddress(layout::CMDLINE))
        .map_err(|source| BootError::Memory { what: "the command line", source })
}

/// The end of low RAM (below the PCI hole), in which a kernel must fit.
fn low_memory_end(memory: &GuestMemory) -> u64 {
    memory.iter().find(|region| region.start_addr().0 == 0).map_or(0, |region| region.len())
}
