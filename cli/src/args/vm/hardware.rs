//! The options for the hardware of the machine type `pc-1`, and `bell vm cdrom …`.

use bellwether_proto::v1;
use bellwether_types::vm::{DiskBus, Display, Firmware, MachineName, MachineType, NicModel, Os};
use clap::{Args, Subcommand};

use crate::parse::{self, BootOrder};

#[derive(Args, Debug, Default)]
#[command(next_help_heading = "PC hardware")]
pub struct PcArgs {
    /// Choose the hardware for this operating system: windows, linux or other
    ///
    /// All get pc-1 and a screen. windows: UEFI with Secure Boot, a TPM, the Hyper-V enlightenments, a clock in local
    /// time, SATA disks and e1000 NICs. linux: UEFI and virtio devices. other: a BIOS, SATA disks and e1000 NICs. Other
    /// options take precedence, such as --secure-boot=off or bus=virtio.
    #[arg(long, value_name = "OS", value_parser = parse::os)]
    pub os: Option<Os>,
    /// Machine type: virt-1 or pc-1 [default: virt-1, unless a setting needs pc-1]
    ///
    /// virt-1 has only virtio devices and a serial port. pc-1 adds a PC's chipset, a keyboard and CD drives. Every
    /// other option of this section, a SATA disk and an e1000 NIC need pc-1, and select it.
    ///
    /// The VM gets the newest revision of the type that all nodes support, but revision 3 only with --hyperv. To choose
    /// one, append it, as in pc-1.2.
    #[arg(long, value_name = "TYPE")]
    pub machine: Option<MachineName>,
    /// Put an ISO into the CD drive: the name of an image, or an absolute path on the shared storage
    #[arg(long, value_name = "FILE|IMAGE", value_parser = parse::cdrom)]
    pub cdrom: Option<v1::Cdrom>,
    /// Put an ISO into the second CD drive, such as drivers or an answer file
    #[arg(long, value_name = "FILE|IMAGE", value_parser = parse::cdrom)]
    pub cdrom2: Option<v1::Cdrom>,
    /// What the firmware tries to boot from, in order: disk, cdrom and network [default: disk,cdrom]
    #[arg(long, value_name = "DEVICE,..", value_parser = parse::boot_order)]
    pub boot_order: Option<BootOrder>,
    /// Bus of the disk that --image creates: virtio or sata [default: virtio]
    #[arg(long, value_name = "BUS", value_parser = parse::disk_bus)]
    pub disk_bus: Option<DiskBus>,
}

// The settings that `bell vm import` can override. A doc comment here would become its help.
#[derive(Args, Clone, Debug, Default)]
pub struct PcSettings {
    /// Firmware: bios or uefi
    #[arg(long, value_name = "FIRMWARE", value_parser = parse::firmware)]
    pub firmware: Option<Firmware>,
    /// Graphics adapter: vga or none
    #[arg(long, value_name = "DISPLAY", value_parser = parse::display)]
    pub display: Option<Display>,
    /// What the firmware tries to boot from, in order: disk, cdrom and network; `default` is disk,cdrom
    #[arg(long, value_name = "DEVICE,..", value_parser = parse::boot_order)]
    pub boot_order: Option<BootOrder>,
    /// Whether the VM has a TPM 2.0
    #[arg(long, value_name = "on|off", value_parser = parse::on_off)]
    pub tpm: Option<bool>,
    /// Whether the VM has the Hyper-V enlightenments
    #[arg(long, value_name = "on|off", value_parser = parse::on_off)]
    pub hyperv: Option<bool>,
}

impl PcSettings {
    pub fn changes(&self) -> v1::HardwareChanges {
        v1::HardwareChanges {
            firmware: self.firmware.map(|it| it.to_string()).unwrap_or_default(),
            display: self.display.map(|it| it.to_string()).unwrap_or_default(),
            boot_order: self.boot_order.as_ref().map(BootOrder::message),
            tpm: self.tpm,
            hyperv: self.hyperv,
            ..Default::default()
        }
    }
}

#[derive(Args, Debug, Default)]
#[command(next_help_heading = "Hardware (by default, chosen from the source)")]
pub struct ImportHardwareArgs {
    /// One of the configurations that the appliance offers, such as small or large [default: its default one]
    #[arg(long, value_name = "ID")]
    pub configuration: Option<String>,
    /// Memory size, such as 512M or 4G; a number without a unit is MiB
    #[arg(long, value_name = "SIZE", value_parser = parse::memory_mib)]
    pub memory: Option<u64>,
    /// Number of vCPUs
    #[arg(long, value_name = "N")]
    pub vcpus: Option<u32>,
    /// Machine type: virt-1 or pc-1; virt-1 also selects virtio devices, a BIOS and no display
    #[arg(long, value_name = "TYPE", value_parser = parse::machine)]
    pub machine: Option<MachineType>,
    #[command(flatten)]
    pub settings: PcSettings,
    /// Bus of the disks: virtio or sata
    #[arg(long, value_name = "BUS", value_parser = parse::disk_bus)]
    pub disk_bus: Option<DiskBus>,
    /// Model of the NICs: virtio or e1000
    #[arg(long, value_name = "MODEL", value_parser = parse::nic_model)]
    pub nic_model: Option<NicModel>,
}

impl ImportHardwareArgs {
    pub fn options(self) -> v1::ApplianceOptions {
        let v1::HardwareChanges { firmware, display, boot_order, tpm, hyperv, .. } =
            self.settings.changes();
        v1::ApplianceOptions {
            configuration: self.configuration.unwrap_or_default(),
            vcpus: self.vcpus,
            memory_mib: self.memory,
            machine: self.machine.map(|it| it.to_string()).unwrap_or_default(),
            firmware,
            display,
            boot_order,
            tpm,
            hyperv,
            disk_bus: self.disk_bus.map(|it| it.to_string()).unwrap_or_default(),
            nic_model: self.nic_model.map(|it| it.to_string()).unwrap_or_default(),
            ..Default::default()
        }
    }
}

/// `bell vm cdrom …`.
#[derive(Subcommand, Debug)]
pub enum CdromCommand {
    /// Put an ISO into the CD drive, in place of the one that is there
    ///
    /// A running guest sees the new CD immediately. Any number of VMs can share one ISO.
    #[command(after_help = "Examples:\n  bell vm cdrom insert win-1 virtio-win\n  \
        bell vm cdrom insert web-1 /srv/bellwether/rescue.iso")]
    Insert {
        /// VM name or ID
        vm: String,
        /// The name of an image, or an absolute path on the shared storage
        #[arg(value_name = "FILE|IMAGE", value_parser = parse::cdrom)]
        cd: v1::Cdrom,
        /// Which CD drive: 1 or 2
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
        drive: u8,
    },
    /// Empty the CD drive
    #[command(after_help = "Example:\n  bell vm cdrom eject web-1")]
    Eject {
        /// VM name or ID
        vm: String,
        /// Which CD drive: 1 or 2
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
        drive: u8,
    },
}
