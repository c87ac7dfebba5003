//! The flags for the machine type and the optional hardware, which `run` and `restore` share.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use bellwether_types::DiskFormat;
use bellwether_types::vm::{
    BootDevice, DiskBus, DiskOptions, DiskSpec, Display, Firmware, Hardware, MachineName,
    MachineType, Revision, SECOND_CD_SERIAL, Spec,
};

use super::disk::{MemoryMib, absolute};

#[derive(clap::Args, Debug, Default)]
#[command(
    next_help_heading = "Machine type and optional hardware (for `restore`, as given to `run`)"
)]
pub struct HardwareArgs {
    /// The machine type: virt-1 has only virtio devices, and pc-1 adds the chipset and legacy devices of a PC.
    /// Append .2 for revision 2. [default: virt-1 and revision 1, unless another setting needs more]
    #[arg(long = "machine", value_name = "TYPE")]
    pub machine_type: Option<MachineName>,
    /// What boots a VM without a kernel: bios (from the package seabios), uefi (from the package ovmf), or the
    /// path of a SeaBIOS image. [default: bios]
    #[arg(long, value_name = "bios|uefi|FILE")]
    pub firmware: Option<FirmwareArg>,
    /// The graphics adapter. [default: none]
    #[arg(long, value_name = "none|vga", value_parser = display)]
    pub display: Option<Display>,
    /// Add a TPM 2.0, which needs the package swtpm.
    #[arg(long)]
    pub tpm: bool,
    /// Offer the Hyper-V enlightenments to the guest.
    #[arg(long)]
    pub hyperv: bool,
    /// What the firmware tries to boot, in order: a comma-separated list of disk, cdrom and network.
    /// [default: disk,cdrom]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = boot_device)]
    pub boot_order: Vec<BootDevice>,
    /// Insert this ISO image into the CD drive. It takes the first free disk slot.
    #[arg(long, value_name = "FILE", value_parser = absolute)]
    pub cdrom: Option<PathBuf>,
    /// Insert this ISO image into the second CD drive.
    #[arg(long, value_name = "FILE", value_parser = absolute)]
    pub cdrom2: Option<PathBuf>,
    /// With UEFI: start only signed programs, with Microsoft's keys.
    #[arg(long)]
    pub secure_boot: bool,
    /// Replace the UEFI firmware that revision 2 keeps on the NVRAM disk with this host's.
    #[arg(long)]
    pub update_firmware: bool,
    /// The number of vCPUs that `grow` can reach.
    #[arg(long, value_name = "N")]
    pub max_vcpus: Option<u32>,
    /// The memory that `grow` can reach.
    #[arg(long, value_name = "SIZE")]
    pub max_memory: Option<MemoryMib>,
}

/// A kind of firmware, or a SeaBIOS image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FirmwareArg {
    Installed(Firmware),
    BiosImage(PathBuf),
}

impl FromStr for FirmwareArg {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Firmware::from_word(text).map_or_else(|| Self::BiosImage(text.into()), Self::Installed))
    }
}

fn display(word: &str) -> Result<Display, &'static str> {
    Display::from_word(word).ok_or("use none or vga")
}

fn boot_device(word: &str) -> Result<BootDevice, &'static str> {
    BootDevice::from_word(word).ok_or("use disk, cdrom or network")
}

impl HardwareArgs {
    pub fn bios_image(&self) -> Option<&Path> {
        match &self.firmware {
            Some(FirmwareArg::BiosImage(path)) => Some(path),
            _ => None,
        }
    }

    /// Adds the hardware to a specification that already has its disks and NICs.
    pub fn add_to(&self, mut spec: Spec) -> Spec {
        for (path, serial) in [(&self.cdrom, ""), (&self.cdrom2, SECOND_CD_SERIAL)] {
            let cd = path.as_ref().map(|path| cd(path, serial, &spec.disks));
            spec.disks.extend(cd);
        }
        spec.options.hardware = Hardware {
            machine: MachineType::default(),
            firmware: match self.firmware {
                Some(FirmwareArg::Installed(firmware)) => firmware,
                _ => Firmware::Bios,
            },
            display: self.display.unwrap_or_default(),
            tpm: self.tpm,
            hyperv: self.hyperv,
            boot_order: self.boot_order.clone(),
        };
        let implied = spec.pc_feature().map(|_| MachineType::Pc1);
        spec.options.hardware.machine =
            self.machine_type.map(|it| it.machine).or(implied).unwrap_or_default();
        spec.ext.secure_boot = self.secure_boot;
        spec.ext.max_vcpus = self.max_vcpus.unwrap_or(0);
        spec.ext.max_memory_mib = self.max_memory.map_or(0, |mib| mib.0);
        let implied = spec.revised_feature().map(|_| Revision::Second);
        spec.ext.revision =
            self.machine_type.and_then(|it| it.revision).or(implied).unwrap_or_default();
        spec.ext.keeps_firmware = spec.is_revised() && !self.update_firmware;
        spec
    }
}

fn cd(path: &Path, serial: &str, others: &[DiskSpec]) -> DiskSpec {
    let taken: Vec<_> = others.iter().enumerate().map(|(at, disk)| disk.slot_at(at)).collect();
    let slot = (0..=u8::MAX).find(|slot| !taken.contains(&usize::from(*slot)));
    let options =
        DiskOptions { bus: DiskBus::Cdrom, slot, serial: serial.into(), ..DiskOptions::default() };
    DiskSpec { path: path.to_owned(), format: DiskFormat::Raw, read_only: true, options }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::super::args::{Args, Command};
    use super::super::host::to_spec;
    use super::*;

    fn parsed(flags: &str) -> (Spec, Option<PathBuf>) {
        let line = format!("vmm run --memory 256M {flags}");
        let Command::Run(run) = Args::parse_from(line.split_whitespace()).command else { panic!() };
        let image = run.machine.hardware.bios_image().map(Path::to_owned);
        (to_spec(&run.machine, None, 256, String::new()), image)
    }

    #[test]
    fn options_that_need_pc_1_select_that_machine_type() {
        let is_pc = |flags: &&str| parsed(flags).0.options.hardware.is_pc();
        let sata = "--disk path=/a,format=raw,bus=sata";
        let pc = ["--machine pc-1", "--firmware uefi", "--tpm", "--boot-order cdrom,disk", sata];
        assert!(pc.iter().all(is_pc));
        let virt = ["", "--firmware bios", "--display none", "--machine virt-1 --tpm"];
        assert!(!virt.iter().any(is_pc));
    }

    #[test]
    fn an_unknown_firmware_value_is_treated_as_a_bios_path() {
        let (spec, image) = parsed("--firmware ./uefi");
        assert_eq!(
            (spec.base.options.hardware, image),
            (Hardware::default(), Some("./uefi".into()))
        );
    }

    #[test]
    fn the_cd_takes_a_free_slot() {
        let (spec, _) = parsed("--disk path=/a,format=raw,slot=1 --cdrom /b.iso");
        assert_eq!(spec.validate(), Ok(()));
        assert_eq!(spec.disk_on(DiskBus::Cdrom).unwrap().options.slot, Some(0));
    }
}
