//! Register accesses, resets and interrupt causes.

use std::collections::BTreeMap;
use std::mem::take;

use bellwether_types::Mac;

use super::registers::*;
use super::saved::{Chip, PhyV1};
use super::transmit::PACKET_BYTES_MAX;
use super::{Fault, eeprom};
use crate::devices::StateError;
use crate::devices::to_number;
use crate::devices::virtio::read_image;

/// The ports of the I/O BAR.
const IO_ADDRESS: u16 = 0;
const IO_DATA: u16 = 4;

/// The reset value of CTRL: the link is forced up at 1000 Mbit/s, and two software-defined pins are high.
const CTRL_DEFAULT: u32 = 0x0014_0240;
/// The STATUS bits for full duplex at 1000 Mbit/s, as both the configured and the detected speed.
const STATUS_GIGABIT: u32 = 0x0281;
const STATUS_LINK_UP: u32 = 1 << 1;
const PACKET_BUFFER_KIB: u32 = 64;
const RECEIVE_BUFFER_KIB_DEFAULT: u32 = 48;
const ETHERTYPE_VLAN: u32 = 0x8100;
const LEDCTL_DEFAULT: u32 = 0x0706_8302;

impl Chip {
    pub fn new(mac: Mac, has_link: bool) -> Self {
        let registers = BTreeMap::from([
            (CTRL, CTRL_DEFAULT),
            (VET, ETHERTYPE_VLAN),
            (LEDCTL, LEDCTL_DEFAULT),
            (PBA, RECEIVE_BUFFER_KIB_DEFAULT),
            (RA.start, to_number(&mac.0[..4]) as u32),
            (RA.start + 4, to_number(&mac.0[4..]) as u32 | RAH_AV),
        ]);
        Self {
            mac,
            has_link,
            registers,
            io_address: 0,
            eeprom: Default::default(),
            phy: PhyV1::default(),
            contexts: Default::default(),
            packet: None,
            is_broken: false,
        }
    }

    /// Validates a saved state for a NIC with the address `mac`.
    pub fn check(&self, mac: Mac) -> Result<(), StateError> {
        if self.mac != mac {
            return Err(StateError::OtherMac { saved: self.mac, actual: mac });
        }
        if let Some(offset) = self.registers.keys().find(|at| **at >= BYTES || **at & 3 != 0) {
            return Err(StateError::NicRegister { offset: *offset });
        }
        match &self.packet {
            Some(packet) if packet.bytes.len() > PACKET_BYTES_MAX => {
                Err(StateError::Malformed("the NIC's unfinished packet is too long"))
            }
            _ => Ok(()),
        }
    }

    pub fn read_memory(&mut self, offset: u64, data: &mut [u8]) {
        for (at, part) in (offset..).step_by(4).zip(data.chunks_mut(4)) {
            read_image(&self.read(at as u32 & !3).to_le_bytes(), at & 3, part);
        }
    }

    /// Handles a write to the memory BAR. Only whole registers can be written.
    pub fn write_memory(&mut self, offset: u64, data: &[u8]) {
        for (at, part) in (offset..).step_by(4).zip(data.as_chunks::<4>().0) {
            if at & 3 == 0 {
                self.write(at as u32, to_number(part) as u32);
            }
        }
    }

    pub fn read_io(&mut self, offset: u16, data: &mut [u8]) {
        let value = match offset & !3 {
            IO_ADDRESS => self.io_address,
            IO_DATA => self.read(self.io_address & !3),
            _ => 0,
        };
        read_image(&value.to_le_bytes(), (offset & 3).into(), data);
    }

    pub fn write_io(&mut self, offset: u16, data: &[u8]) {
        match (offset, data.len()) {
            (IO_ADDRESS, 4) => self.io_address = to_number(data) as u32 & 0xf_ffff,
            (IO_DATA, 4) => self.write(self.io_address & !3, to_number(data) as u32),
            _ => {}
        }
    }

    pub(super) fn read(&mut self, offset: u32) -> u32 {
        match offset {
            STATUS => STATUS_GIGABIT | if self.has_link { STATUS_LINK_UP } else { 0 },
            EECD => self.eeprom.read_pins(self.mac),
            ICR => self.registers.remove(&ICR).unwrap_or(0),
            ICS => self.get(ICR),
            PBA => self.get(PBA) | PACKET_BUFFER_KIB.saturating_sub(self.get(PBA)) << 16,
            _ if STATISTICS.contains(&offset) => self.take_counter(offset),
            _ => self.get(offset),
        }
    }

    pub(super) fn write(&mut self, offset: u32, value: u32) {
        match offset {
            CTRL => self.write_control(value),
            EECD => self.eeprom.write_pins(value as u8),
            EERD => self.set(EERD, eeprom::read_word(self.mac, value)),
            MDIC => self.access_phy(value),
            ICR => self.set(ICR, self.get(ICR) & !value),
            ICS => self.raise(value & ICR_ALL),
            IMS => self.set(IMS, self.get(IMS) | value & ICR_ALL),
            IMC => self.set(IMS, self.get(IMS) & !value),
            PBA => self.set(PBA, value & 0xffff),
            _ if writable(offset) != 0 => self.set(offset, value & writable(offset)),
            _ => {}
        }
        // Report the end of auto-negotiation only once the driver has unmasked that interrupt. On real hardware,
        // negotiation takes seconds. Drivers therefore expect the interrupt after their setup, and the setup clears all
        // interrupt causes.
        if self.has(IMS, ICR_LSC) && take(&mut self.phy.has_negotiated) && self.has_link {
            self.raise(ICR_LSC);
        }
    }

    fn write_control(&mut self, value: u32) {
        if value & CTRL_PHY_RST != 0 {
            self.phy = PhyV1 { has_negotiated: true, ..PhyV1::default() };
        }
        if value & CTRL_RST == 0 {
            return self.set(CTRL, value);
        }
        // A reset keeps the PHY's state, because the PHY is a separate chip. It also keeps the PBA register, because a
        // new PBA value takes effect only through a reset.
        let (phy, allocation) = (take(&mut self.phy), self.get(PBA));
        *self = Self { phy, io_address: self.io_address, ..Self::new(self.mac, self.has_link) };
        self.set(PBA, allocation);
    }

    pub fn set_link(&mut self, has_link: bool) {
        if self.has_link != has_link {
            self.has_link = has_link;
            self.raise(ICR_LSC);
        }
    }

    pub fn is_interrupting(&self) -> bool {
        self.has(ICR, self.get(IMS))
    }

    /// The minimum interval between interrupts, as the driver has set it in the throttling register ITR.
    pub fn interrupt_interval_ns(&self) -> u64 {
        u64::from(self.get(ITR) & 0xffff) * 256
    }

    pub fn is_enabled(&self) -> bool {
        self.has(RCTL, RCTL_EN) || self.has(TCTL, TCTL_EN)
    }

    /// Returns `outcome` unchanged. If it is a fault, also stops all DMA.
    pub(super) fn note<T>(&mut self, outcome: Result<T, Fault>) -> Result<T, Fault> {
        self.is_broken |= outcome.is_err();
        outcome
    }

    pub(super) fn raise(&mut self, causes: u32) {
        self.set(ICR, self.get(ICR) | causes);
    }

    pub(super) fn has(&self, offset: u32, bits: u32) -> bool {
        self.get(offset) & bits != 0
    }

    pub(super) fn get(&self, offset: u32) -> u32 {
        self.registers.get(&offset).copied().unwrap_or(0)
    }

    /// Reads a 64-bit value from a register and the next one, which holds the high half.
    pub(super) fn get_pair(&self, offset: u32) -> u64 {
        u64::from(self.get(offset + 4)) << 32 | u64::from(self.get(offset))
    }

    pub(super) fn set(&mut self, offset: u32, value: u32) {
        match value {
            0 => self.registers.remove(&offset),
            _ => self.registers.insert(offset, value),
        };
    }
}
