//! Prepares a machine to boot a kernel or its firmware.

use std::path::Path;

use bellwether_types::VmId;
use bellwether_types::vm::DiskBus;
use bellwether_types::vm::settings::Value;
use bellwether_types::vm::settings::table::SMBIOS_UUID;

use super::{Machine, MachineError};
use crate::base::layout;
use crate::boot::{self, Boot, BootError, Entry};
use crate::devices::flash::ovmf;
use crate::kvm::{KvmError, LongMode, Vcpu};
use crate::machine::slots::DiskUnit;

impl Machine {
    /// Loads the kernel and points the boot CPU at its entry, or loads the firmware, which runs from the reset vector.
    pub fn prepare_boot(&self, vm_id: VmId, firmware: Option<&Path>) -> Result<(), MachineError> {
        self.plugs.disks().iter().try_for_each(|unit| unit.device.disk().check_format())?;
        self.pc.iter().flat_map(|pc| &pc.tpm).try_for_each(|tpm| tpm.power_on())?;
        let sum = |from_high: bool| {
            let ram = boot::ram(self.ram.memory(), layout::Room::of(&self.spec)).into_iter();
            ram.filter(|(start, _)| (*start > 0) == from_high).map(|(_, bytes)| bytes).sum()
        };
        self.chipset.cmos.describe(sum(false), sum(true), self.spec.vcpus as u8);
        let vm_id = self.smbios_id(vm_id);
        match &self.spec.kernel {
            Some(kernel) => self.prepare_kernel(vm_id, kernel),
            None => self.prepare_firmware(vm_id, firmware),
        }
    }

    /// The ID that the SMBIOS tables show as the machine's UUID and serial number.
    fn smbios_id(&self, vm_id: VmId) -> VmId {
        match self.spec.ext.settings.get(&SMBIOS_UUID) {
            Some(Value::Text(uuid)) => uuid.parse().unwrap_or(vm_id),
            _ => vm_id,
        }
    }

    fn prepare_kernel(&self, vm_id: VmId, kernel: &Path) -> Result<(), MachineError> {
        let spec = &self.spec;
        let boot = Boot {
            kernel,
            initrd: spec.initrd.as_deref(),
            cmdline: &spec.cmdline,
            vcpus: spec.vcpus as u8,
            room: layout::Room::of(spec),
            vm_id,
            oem_strings: &spec.options.oem_strings,
            hardware: &spec.options.hardware,
        };
        let entry = boot::load(self.ram.memory(), &boot)?;
        self.pc.iter().try_for_each(|pc| pc.south_bridge.configure(&self.vm))?;
        for (index, vcpu) in self.vcpus.stopped().enumerate() {
            vcpu.set_memory_types()?;
            if index == 0 {
                set_entry(&vcpu, entry)?;
            }
        }
        Ok(())
    }

    fn prepare_firmware(&self, vm_id: VmId, given: Option<&Path>) -> Result<(), MachineError> {
        let (vcpus, room) = (self.spec.vcpus as u8, layout::Room::of(&self.spec));
        let hardware = self.spec.options.hardware.clone();
        let needs_order = self.load_firmware(given)?;
        let units = self.plugs.disks();
        let disks = Vec::from_iter(units.iter().map(|unit| unit.device.disk()));
        let nics = self.plugs.devices().nics;
        let candidates = boot::order::Candidates::of(&disks, &nics, hardware.firmware)?;
        let boot_order =
            if needs_order { Some(boot::order::encode(&hardware, &candidates)) } else { None };
        let roms = boot::roms::needed(&hardware, &candidates.nics)?.into_iter();
        let oem_strings = self.spec.options.oem_strings.clone();
        let described =
            boot::firmware::Described { vm_id, vcpus, room, hardware, boot_order, oem_strings };
        let items = boot::firmware::items(self.ram.memory(), &described);
        self.chipset.fw_cfg.fill(roms.fold(items, |items, (name, rom)| items.file(name, rom)));
        self.transports().iter().try_for_each(|transport| transport.unmap())?;
        self.watchdog.unmap();
        Ok(())
    }

    /// Puts the firmware into guest memory. Returns whether the firmware must be given the boot order.
    fn load_firmware(&self, given: Option<&Path>) -> Result<bool, BootError> {
        let Some(flash) = self.pc.as_ref().and_then(|pc| pc.flash.as_ref()) else {
            return boot::firmware::load(self.ram.memory(), given).map(|()| true);
        };
        if !flash.loads_firmware() {
            ovmf::Ovmf::installed(self.spec.ext.secure_boot)?.load(self.ram.memory())?;
        }
        let variables = flash.load().map_err(BootError::Variables)?;
        // When OVMF is given a boot order, it sorts its boot entries accordingly. It also deletes the entries that
        // match no listed device, which could include entries that the guest created. So pass the order only if OVMF
        // made all the entries itself, or if the specification sets an order.
        let has_only_defaults = variables.is_some_and(|it| !ovmf::variables::has_guest_entry(&it));
        Ok(has_only_defaults || !self.spec.options.hardware.boot_order.is_empty())
    }

    /// Guesses whether this is the guest's boot disk. With firmware, that is the first bootable disk. With a kernel
    /// whose command line has `root=`, it is the first disk.
    pub fn boots_from(&self, unit: &DiskUnit) -> Result<bool, MachineError> {
        let mut disks = self.plugs.disks();
        disks.retain(|disk| matches!(disk.bus(), DiskBus::Virtio | DiskBus::Sata));
        if self.spec.kernel.is_some() {
            let first = disks.iter().map(|disk| disk.slot).min();
            return Ok(self.spec.cmdline.contains("root=") && first == Some(unit.slot));
        }
        for disk in disks {
            if boot::order::is_bootable(disk.device.disk(), self.spec.options.hardware.firmware)? {
                return Ok(disk.slot == unit.slot);
            }
        }
        Ok(false)
    }
}

/// Sets the boot CPU's entry point. The other CPUs wait until the guest starts them.
fn set_entry(vcpu: &Vcpu, entry: Entry) -> Result<(), KvmError> {
    match entry {
        Entry::Pvh { address, start_info } => vcpu.set_pvh_entry(address, start_info),
        Entry::Linux { address, boot_params } => vcpu.set_long_mode_entry(&LongMode {
            address,
            argument: boot_params,
            page_tables: layout::PAGE_TABLES,
            gdt: layout::GDT,
            gdt_limit: boot::GDT_LIMIT,
        }),
    }
}
