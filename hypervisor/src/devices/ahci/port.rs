//! The registers of one port (AHCI 1.3, 3.3), and its resets.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::engine::Running;
use super::saved::{AtaV1, DeviceV1, DriveV1, RegistersV1};
use crate::devices::block::Block;

const CLB: u64 = 0x00;
const CLBU: u64 = 0x04;
const FB: u64 = 0x08;
const FBU: u64 = 0x0c;
const IS: u64 = 0x10;
const IE: u64 = 0x14;
const CMD: u64 = 0x18;
const TFD: u64 = 0x20;
const SIG: u64 = 0x24;
const SSTS: u64 = 0x28;
const SCTL: u64 = 0x2c;
const SACT: u64 = 0x34;
const CI: u64 = 0x38;

pub const START: u32 = 1;
/// SUD and POD are always set, because there is no staggered spin-up and no power control.
const POWERED: u32 = 0b110;
const OVERRIDE_BUSY: u32 = 1 << 3;
pub const RECEIVE: u32 = 1 << 4;
const RECEIVE_RUNNING: u32 = 1 << 14;
const LIST_RUNNING: u32 = 1 << 15;
/// The bits of the port's command register (PxCMD) that the driver can write: ST, FRE, ATAPI and DLAE.
const CMD_WRITABLE: u32 = START | RECEIVE | 3 << 24;
const IE_WRITABLE: u32 = 0xfdc0_00ff;
const LIST_ALIGNMENT: u64 = 1024;
const FIS_ALIGNMENT: u64 = 256;

/// Values of PxSCTL.DET.
const DETECT_MASK: u32 = 0xf;
const COMRESET: u32 = 1;
const OFFLINE: u32 = 4;
/// PxSSTS: active, at 6 Gbit/s, with a device.
const LINK_UP: u32 = 0x133;

pub const BUSY: u8 = 0x80;
/// DRDY, and the bit that old drivers know as "seek complete".
pub const READY: u8 = 0x50;
/// The error register after a reset.
const DIAGNOSTICS_PASSED: u8 = 1;

/// A port with its device.
pub struct Port {
    pub number: u8,
    pub registers: RegistersV1,
    pub device: DeviceV1,
    /// The port's disk. It is `None` only for an empty CD drive.
    pub disk: Option<Arc<Block>>,
    /// The commands that have been submitted to the disk's worker, by slot.
    pub running: BTreeMap<u8, Running>,
    /// How many threads wait for abandoned requests to end. No command starts meanwhile.
    pub draining: u32,
}

/// A disk whose worker may still be running requests of commands that the port has dropped. See `Ahci::drain`.
#[must_use]
pub struct Abandoned {
    pub port: u8,
    pub disk: Arc<Block>,
}

impl Port {
    pub fn cd_drive(number: u8) -> Self {
        Self::new(number, DeviceV1::Cd(DriveV1::default()), None)
    }

    pub fn disk(number: u8, disk: Arc<Block>) -> Self {
        Self::new(number, DeviceV1::Disk(AtaV1::default()), Some(disk))
    }

    fn new(number: u8, device: DeviceV1, disk: Option<Arc<Block>>) -> Self {
        let (registers, running) = (RegistersV1::default(), BTreeMap::new());
        let mut port = Self { number, registers, device, disk, running, draining: 0 };
        port.reset_device();
        port
    }

    pub fn has_interrupt(&self) -> bool {
        self.registers.interrupt_status & self.registers.interrupt_enable != 0
    }

    pub fn is_link_up(&self) -> bool {
        !matches!(self.registers.link_control & DETECT_MASK, COMRESET | OFFLINE)
    }

    /// The count and LBA registers after a reset.
    pub fn signature(&self) -> u32 {
        match self.device {
            DeviceV1::Disk(_) => 0x0000_0101,
            DeviceV1::Cd(_) => 0xeb14_0101,
        }
    }

    pub fn read(&self, offset: u64) -> u32 {
        let registers = &self.registers;
        match offset {
            CLB => registers.command_list as u32,
            CLBU => (registers.command_list >> 32) as u32,
            FB => registers.received_fis as u32,
            FBU => (registers.received_fis >> 32) as u32,
            IS => registers.interrupt_status,
            IE => registers.interrupt_enable,
            CMD => self.command(),
            TFD if self.is_busy() => BUSY.into(),
            TFD => u32::from(registers.error) << 8 | u32::from(registers.status),
            SIG => self.signature(),
            SSTS if self.is_link_up() => LINK_UP,
            SSTS => registers.link_control & OFFLINE,
            SCTL => registers.link_control,
            SACT => registers.active,
            CI => registers.issued,
            _ => 0,
        }
    }

    fn command(&self) -> u32 {
        let RegistersV1 { command, current_slot, .. } = self.registers;
        let list = if command & START != 0 || self.draining > 0 { LIST_RUNNING } else { 0 };
        let receive = if command & RECEIVE != 0 { RECEIVE_RUNNING } else { 0 };
        command | POWERED | u32::from(current_slot) << 8 | list | receive
    }

    /// Writes the bits of `mask` in a register. The other bits of `value` are 0.
    pub fn write(&mut self, offset: u64, value: u32, mask: u32) -> Option<Abandoned> {
        let merged = self.read(offset) & !mask | value;
        let registers = &mut self.registers;
        let is_started = registers.command & START != 0;
        let set_half = |address: &mut u64, alignment: u64| {
            let shift = 8 * (offset & 4);
            let other = *address & !(u64::from(u32::MAX) << shift);
            *address = (other | u64::from(merged) << shift) & !(alignment - 1);
        };
        match offset {
            CLB | CLBU => set_half(&mut registers.command_list, LIST_ALIGNMENT),
            FB | FBU => set_half(&mut registers.received_fis, FIS_ALIGNMENT),
            IS => registers.interrupt_status &= !value,
            IE => registers.interrupt_enable = merged & IE_WRITABLE,
            CMD => return self.write_command(merged),
            SCTL => return self.write_link_control(merged),
            SACT if is_started => registers.active |= value,
            CI if is_started => registers.issued |= value,
            _ => {}
        }
        None
    }

    fn write_command(&mut self, value: u32) -> Option<Abandoned> {
        self.registers.command = value & CMD_WRITABLE;
        if value & OVERRIDE_BUSY != 0 {
            self.registers.status &= !BUSY;
        }
        if value & START == 0 { self.stop() } else { None }
    }

    /// The link comes up, and the device is reset, when the driver ends a COMRESET.
    fn write_link_control(&mut self, value: u32) -> Option<Abandoned> {
        let was_up = self.is_link_up();
        self.registers.link_control = value & 0xfff;
        if !self.is_link_up() {
            self.registers.status = BUSY;
            return self.stop();
        }
        if !was_up {
            self.reset_device();
        }
        None
    }

    /// Drops all commands.
    fn stop(&mut self) -> Option<Abandoned> {
        let registers = &mut self.registers;
        registers.issued = 0;
        registers.active = 0;
        registers.queued = 0;
        registers.current_slot = 0;
        registers.is_halted = false;
        self.abandon()
    }

    /// Abandons the requests that the worker is running. Commands that are still issued or queued will be restarted.
    pub fn abandon(&mut self) -> Option<Abandoned> {
        let is_needed = !self.running.is_empty() || self.draining > 0;
        self.running.clear();
        if !is_needed {
            return None;
        }
        let disk = self.disk.clone()?;
        self.draining += 1;
        Some(Abandoned { port: self.number, disk })
    }

    /// Drops all commands, because the guest has disabled bus mastering. The commands are never restarted: disabling
    /// bus mastering may be all that a guest kernel does to stop the controller before a kexec, and the next kernel
    /// reuses the commands' memory.
    pub fn cut_off(&mut self) -> Option<Abandoned> {
        self.registers.is_halted |= self.registers.issued | self.registers.queued != 0;
        self.abandon()
    }

    /// Resets the port as part of a controller reset. Only the addresses of the command list and the received FIS area
    /// are kept.
    pub fn reset(&mut self) -> Option<Abandoned> {
        let RegistersV1 { command_list, received_fis, .. } = self.registers;
        self.registers = RegistersV1 { command_list, received_fis, ..RegistersV1::default() };
        if let DeviceV1::Disk(settings) = &mut self.device {
            *settings = AtaV1::default();
        }
        self.reset_device();
        self.abandon()
    }

    /// Resets the device. A disk keeps its settings, as SATA's software settings preservation requires.
    pub fn reset_device(&mut self) {
        self.registers.status = match &mut self.device {
            DeviceV1::Disk(settings) => {
                settings.queue_error = None;
                READY
            }
            DeviceV1::Cd(drive) => {
                drive.reset();
                0
            }
        };
        self.registers.error = DIAGNOSTICS_PASSED;
        self.registers.owes_signature = true;
    }
}

impl RegistersV1 {
    /// Whether a driver could have produced this register state.
    pub(super) fn is_valid(&self) -> bool {
        self.command_list.is_multiple_of(LIST_ALIGNMENT)
            && self.received_fis.is_multiple_of(FIS_ALIGNMENT)
            && self.command & !CMD_WRITABLE == 0
            && self.current_slot < 32
    }
}
