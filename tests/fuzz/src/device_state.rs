//! Fuzzes the sections of a state file other than those of virtio devices. An input edits one section that a real
//! machine has saved, and then accesses the restored device.
//!
//! Any state that decodes must also encode. A device that accepts a state must work, and must be able to save again.
//! The state of vCPUs and interrupt controllers is only decoded, because KVM checks it and the host's kernel is not
//! under test.

use std::ops::Range;
use std::sync::Arc;

use bellwether_statefile::Section;
use bellwether_types::vm::{Spec, VmSpec};
use bellwether_vmm::devices::PortDevice;
use bellwether_vmm::devices::block::Caching;
use bellwether_vmm::devices::chipset::ChipsetState;
use bellwether_vmm::devices::cmos::Cmos;
use bellwether_vmm::devices::fw_cfg::{FwCfg, Items};
use bellwether_vmm::devices::pci::{ConfigPorts, PciDevice, PlugPorts};
use bellwether_vmm::devices::power::AcpiPm;
use bellwether_vmm::devices::saved::{SavedForm, decode, encode};
use bellwether_vmm::devices::serial::Serial;
use bellwether_vmm::kvm::EndSink;
use bellwether_vmm::kvm::platform::PlatformStateV1;
use bellwether_vmm::kvm::vcpu_state::{VcpuStateV1, align_counters};
use bellwether_vmm::machine::slots::Devices;
use bellwether_vmm::machine::{Machine, Parts, SerialOutput};
use bellwether_vmm::migration::snapshot::{DevicesV1, DiskFilesV1, MachineV1};

use crate::Target;
use crate::input::{Input, Seed};

const STEPS_MAX: usize = 32;

pub struct DeviceState {
    machine: Machine,
    pristine: Vec<Section>,
}

impl DeviceState {
    pub fn new() -> Self {
        let spec = Spec::from(VmSpec {
            name: "fuzz".into(),
            vcpus: 1,
            memory_mib: 64,
            kernel: None,
            initrd: None,
            cmdline: String::new(),
            disks: vec![],
            nics: vec![],
            possible_owners: Default::default(),
            priority: 0,
            restart: Default::default(),
            options: Default::default(),
        });
        let (serial, caching) = (&SerialOutput::RingOnly, Caching::UntilFlush);
        let parts =
            Parts { serial, caching, processor: None, generation_id: None, vsock_listener: None };
        let machine = Machine::build(spec, parts, &(Arc::new(|_| ()) as EndSink)).unwrap();
        machine.chipset.fw_cfg.fill(Items::default().item(5, &[1, 0]));
        machine.serial.input(b"typed");
        let vcpus = machine.vcpus.map_stopped(|vcpu| vcpu.save(&machine.vm.caps, &machine.msrs));
        let shape = MachineV1 { vcpus: 1, disks: 0, capabilities: machine.vm.caps.clone() };
        let mut pristine = save_devices(&machine);
        pristine.extend([
            section(&shape),
            section(&DiskFilesV1::default()),
            section(&vcpus.unwrap()[0]),
            section(&machine.vm.save_platform().unwrap()),
        ]);
        Self { machine, pristine }
    }

    /// Restores one section. Returns `None` if the section is refused.
    fn restore(&self, section: &Section) -> Option<()> {
        let machine = &self.machine;
        match section.kind.as_str() {
            "serial" => machine.serial.restore(checked(section)?).ok()?,
            "acpi-pm" => machine.acpi_pm.restore(checked(section)?),
            "pci-host" => machine.config_ports.restore(checked(section)?),
            "hvc" => machine.ports.device.restore_terminal(&checked(section)?),
            "watchdog" => machine.watchdog.restore(&checked(section)?).ok()?,
            "host-bridge" | "cmos" | "fw-cfg" => {
                let [bridge, cmos, fw_cfg] = machine
                    .chipset
                    .save()
                    .unwrap()
                    .map(|it| if it.kind == section.kind { section.clone() } else { it });
                let state = ChipsetState {
                    bridge: checked(&bridge)?,
                    cmos: checked(&cmos)?,
                    fw_cfg: checked(&fw_cfg)?,
                };
                machine.chipset.restore(&state).ok()?;
            }
            "devices" => {
                let devices: DevicesV1 = checked(section)?;
                machine.acpi_pm.restore_events(devices.events);
                machine.plugs.ports.restore(devices.ports);
            }
            "vcpu" => {
                let other = self.pristine.iter().find(|it| it.kind == section.kind)?;
                let mut vcpus: [VcpuStateV1; 2] = [checked(section)?, decode(other).ok()?];
                align_counters(&mut vcpus);
                vcpus[0].touched_pages().for_each(drop);
                machine.host_cpu.refusal(&vcpus[0].processor());
            }
            "machine" => _ = checked::<MachineV1>(section)?,
            "disk-files" => _ = checked::<DiskFilesV1>(section)?,
            "platform" => _ = checked::<PlatformStateV1>(section)?,
            other => panic!("no device for the section {other}"),
        }
        Some(())
    }

    fn access(&self, device: u64, input: &mut Input<'_>) {
        let machine = &self.machine;
        let (offset, width) = (input.number(), input.pick(&[1, 2, 4]));
        let value = (input.below(2) == 1).then(|| input.number().to_le_bytes());
        let (device, ports): (&dyn PortDevice, Range<u16>) = match device {
            0 => (&*machine.serial, Serial::PORTS),
            1 => (&*machine.acpi_pm, AcpiPm::PORTS),
            2 => (&*machine.config_ports, ConfigPorts::PORTS),
            3 => (&*machine.chipset.cmos, Cmos::PORTS),
            4 => (&*machine.chipset.fw_cfg, FwCfg::PORTS),
            5 => (&*machine.plugs.ports, PlugPorts::PORTS),
            6 => {
                machine.serial.input(input.bytes());
                return;
            }
            _ => {
                value.inspect(|value| machine.watchdog.bar_write(offset % 16, &value[..width]));
                return machine.watchdog.bar_read(offset % 16, &mut [0; 4][..width]);
            }
        };
        let offset = (offset % ports.len() as u64) as u16;
        value.and_then(|value| device.write(offset, &value[..width]));
        device.read(offset, &mut [0; 4][..width]);
    }
}

impl Target for DeviceState {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let seed = |index: u64| {
            Seed::of(&[index, 1, 0, 0, 0, index % 8, 0, 0, 1, 9, index % 8, 1, 0, 0]).0
        };
        (0..self.pristine.len() as u64).map(seed).collect()
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let input = &mut Input(input);
        let mut section = self.pristine[input.below(self.pristine.len())].clone();
        input.edit(&mut section.bytes);
        let is_accepted = self.restore(&section).is_some();
        for _ in 0..STEPS_MAX {
            let Some(device) = input.step(8).filter(|_| is_accepted) else { break };
            self.access(device, input);
        }
        for (saved, pristine) in save_devices(&self.machine).iter().zip(&self.pristine) {
            if saved != pristine {
                assert!(self.restore(saved).is_some(), "{} refuses its own state", saved.kind);
                self.restore(pristine).unwrap();
            }
        }
        is_accepted
    }
}

fn save_devices(machine: &Machine) -> Vec<Section> {
    let disks = vec!["path=/disk,format=raw,serial=a,iops=9".parse().unwrap()];
    let plugged = Devices { disks, nics: vec![bellwether_types::vm::NicSpec::on("br0")] };
    let (ports, events) = (machine.plugs.ports.save(), machine.acpi_pm.save_events());
    let mut sections = vec![
        section(&machine.serial.save()),
        section(&machine.acpi_pm.save()),
        section(&machine.config_ports.save()),
        section(&machine.ports.device.save_terminal()),
        section(&machine.watchdog.save()),
        section(&DevicesV1 { plugged, ports, events }),
    ];
    sections.extend(machine.chipset.save().unwrap());
    sections
}

fn section<T: SavedForm>(state: &T) -> Section {
    encode(None, state).unwrap()
}

/// Decodes a section, and checks that another save and restore would not change it.
fn checked<T: SavedForm>(saved: &Section) -> Option<T> {
    let state = decode(saved).ok()?;
    let again = section(&state);
    assert!(
        section(&decode::<T>(&again).unwrap()) == again,
        "{} changes with each save",
        saved.kind
    );
    Some(state)
}
