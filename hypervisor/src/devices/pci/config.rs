//! The configuration space of a PCI function: 256 bytes, and a mask of the bits that the guest can write.

use crate::devices::StateError;

pub const COMMAND: u8 = 0x04;
pub const COMMAND_IO: u16 = 1;
pub const COMMAND_MEMORY: u16 = 1 << 1;
const COMMAND_MASTER: u16 = 1 << 2;
const COMMAND_INTX_DISABLE: u16 = 1 << 10;
const COMMAND_WRITABLE: u16 = 0b0000_0101_0000_0110;
const STATUS: u8 = 0x06;
const STATUS_INTERRUPT: u8 = 1 << 3;
const STATUS_CAPABILITIES: u16 = 1 << 4;
const REVISION: u8 = 0x08;
pub const BAR0: u8 = 0x10;
pub const BAR_IO: u32 = 1;
const BAR_PREFETCHABLE: u32 = 1 << 3;
const SUBSYSTEM: u8 = 0x2c;
const CAPABILITIES: u8 = 0x34;
pub const INTERRUPT_LINE: u8 = 0x3c;
pub const INTERRUPT_PIN: u8 = 0x3d;
const FIRST_CAPABILITY: u8 = 0x40;
const SIZE: usize = 256;

/// Registers and write masks of one function.
pub struct ConfigSpace {
    bytes: [u8; SIZE],
    writable: [u8; SIZE],
    last_capability: Option<u8>,
    next_capability: u8,
}

impl ConfigSpace {
    /// A function without BARs; `class` is class, subclass and interface.
    pub fn new(vendor: u16, device: u16, class: u32) -> Self {
        let mut config = Self {
            bytes: [0; SIZE],
            writable: [0; SIZE],
            last_capability: None,
            next_capability: FIRST_CAPABILITY,
        };
        config.set(0, &vendor.to_le_bytes());
        config.set(2, &device.to_le_bytes());
        config.set(8, &(class << 8 | 1).to_le_bytes());
        config.allow(COMMAND, &COMMAND_WRITABLE.to_le_bytes());
        // The interrupt line register is only scratch space for software.
        config.allow(INTERRUPT_LINE, &[0xff]);
        config
    }

    /// Sets the subsystem's vendor and device.
    pub fn set_subsystem(&mut self, vendor: u16, device: u16) {
        self.set(SUBSYSTEM, &vendor.to_le_bytes());
        self.set(SUBSYSTEM + 2, &device.to_le_bytes());
    }

    pub fn set_revision(&mut self, revision: u8) {
        self.set(REVISION, &[revision]);
    }

    /// Gives the function an interrupt pin; INTA is 1.
    pub fn set_interrupt_pin(&mut self, pin: u8) {
        self.set(INTERRUPT_PIN, &[pin]);
    }

    /// Whether the guest forbids the function to assert its interrupt pin.
    pub fn is_intx_disabled(&self) -> bool {
        self.commands(COMMAND_INTX_DISABLE)
    }

    /// Shows in the status register whether the function has an interrupt pending, even while its pin is disabled.
    pub fn set_interrupt_status(&mut self, pending: bool) {
        let status = &mut self.bytes[usize::from(STATUS)];
        *status = *status & !STATUS_INTERRUPT | if pending { STATUS_INTERRUPT } else { 0 };
    }

    pub fn has_interrupt_status(&self) -> bool {
        self.bytes[usize::from(STATUS)] & STATUS_INTERRUPT != 0
    }

    /// Adds an unassigned 32-bit memory BAR of `bytes`, a power of two of at least 16.
    pub fn add_memory_bar(&mut self, index: u8, bytes: u32, prefetchable: bool) {
        self.add_bar(index, bytes, if prefetchable { BAR_PREFETCHABLE } else { 0 });
    }

    /// Adds an unassigned I/O BAR of `bytes`, a power of two of at least 4.
    pub fn add_io_bar(&mut self, index: u8, bytes: u32) {
        self.add_bar(index, bytes, BAR_IO);
        self.writable[usize::from(COMMAND)] |= COMMAND_IO as u8;
    }

    fn add_bar(&mut self, index: u8, bytes: u32, kind: u32) {
        self.set(BAR0 + 4 * index, &kind.to_le_bytes());
        self.allow(BAR0 + 4 * index, &(!(bytes - 1)).to_le_bytes());
    }

    /// The address of a memory BAR, if it is assigned and memory decoding is on.
    pub fn memory_bar(&self, index: u8) -> Option<u64> {
        let address = u64::from(self.dword(BAR0 + 4 * index) & !0xf);
        (self.commands(COMMAND_MEMORY) && address != 0).then_some(address)
    }

    /// The first port of an I/O BAR, if it is assigned and I/O decoding is on.
    pub fn io_bar(&self, index: u8) -> Option<u16> {
        let port = u16::try_from(self.dword(BAR0 + 4 * index) & !3).ok()?;
        (self.commands(COMMAND_IO) && port != 0).then_some(port)
    }

    /// Makes BAR 0 a 32-bit memory BAR of `bytes`, which must be a power of two. The BAR is placed at `address` and
    /// enabled, as firmware would leave it.
    pub fn set_bar0(&mut self, address: u32, bytes: u32) {
        self.set(BAR0, &address.to_le_bytes());
        self.allow(BAR0, &(!(bytes - 1)).to_le_bytes());
        self.set(COMMAND, &COMMAND_MEMORY.to_le_bytes());
    }

    /// Returns BAR 0 to its power-on state: unassigned and disabled.
    pub fn clear_bar0(&mut self) {
        self.set(BAR0, &[0; 4]);
        self.set(COMMAND, &[0; 2]);
    }

    /// Appends a capability, whose `body` excludes the ID and next pointer. Returns its offset.
    pub fn add_capability(&mut self, id: u8, body: &[u8]) -> u8 {
        let at = self.next_capability;
        let link = self.last_capability.map_or(CAPABILITIES, |last| last + 1);
        self.set(link, &[at]);
        self.set(STATUS, &STATUS_CAPABILITIES.to_le_bytes());
        self.set(at, &[id, 0]);
        self.set(at + 2, body);
        self.last_capability = Some(at);
        self.next_capability = (at + 2 + body.len() as u8).next_multiple_of(4);
        at
    }

    /// Lets a guest write the bits that are set in `mask`.
    pub fn allow(&mut self, at: u8, mask: &[u8]) {
        self.writable[usize::from(at)..][..mask.len()].copy_from_slice(mask);
    }

    /// Sets registers, ignoring the guest's write mask.
    pub fn set(&mut self, at: u8, bytes: &[u8]) {
        self.bytes[usize::from(at)..][..bytes.len()].copy_from_slice(bytes);
    }

    pub fn read(&self, at: u8, data: &mut [u8]) {
        for (index, byte) in (usize::from(at)..).zip(data) {
            *byte = self.bytes.get(index).copied().unwrap_or(0xff);
        }
    }

    /// Handles a write by the guest, which changes only the writable bits.
    pub fn write(&mut self, at: u8, data: &[u8]) {
        for (index, byte) in (usize::from(at)..SIZE).zip(data) {
            let mask = self.writable[index];
            self.bytes[index] = self.bytes[index] & !mask | byte & mask;
        }
    }

    /// The 32 bits at `at`.
    pub fn dword(&self, at: u8) -> u32 {
        let mut raw = [0; 4];
        self.read(at, &mut raw);
        u32::from_le_bytes(raw)
    }

    fn commands(&self, bit: u16) -> bool {
        self.dword(COMMAND) as u16 & bit != 0
    }

    /// Where BAR 0 is, if memory decoding is on.
    pub fn bar0(&self) -> Option<u64> {
        if !self.commands(COMMAND_MEMORY) {
            return None;
        }
        Some(u64::from(self.dword(BAR0) & !0xf))
    }

    /// Whether the guest lets the function read and write its memory.
    pub fn is_bus_master(&self) -> bool {
        self.commands(COMMAND_MASTER)
    }

    /// Whether BAR 0 and the command register match those in `saved`.
    pub fn has_bar0_of(&self, saved: &[u8]) -> bool {
        let registers = [COMMAND, BAR0].map(usize::from);
        registers.into_iter().all(|at| saved.get(at..at + 4) == Some(&self.bytes[at..at + 4]))
    }

    /// The contents of all registers.
    pub fn save(&self) -> Vec<u8> {
        self.bytes.to_vec()
    }

    /// Restores the guest-writable bits. All other bits must match what this VMM offers.
    pub fn restore(&mut self, saved: &[u8]) -> Result<(), StateError> {
        if saved.len() != SIZE {
            return Err(StateError::ConfigSize { saved: saved.len(), expected: SIZE });
        }
        let mut variable = self.writable;
        if self.bytes[usize::from(INTERRUPT_PIN)] != 0 {
            variable[usize::from(STATUS)] |= STATUS_INTERRUPT;
        }
        let differs = |&index: &usize| (saved[index] ^ self.bytes[index]) & !variable[index] != 0;
        if let Some(index) = (0..SIZE).find(differs) {
            return Err(StateError::ConfigByte { index });
        }
        self.bytes.copy_from_slice(saved);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_is_sized_and_moved() {
        let mut config = ConfigSpace::new(0x1af4, 0x1042, 0x01_0000);
        config.set_bar0(0xc000_0000, 0x8000);
        config.write(BAR0, &[0xff; 4]);
        assert_eq!(config.dword(BAR0), 0xffff_8000);
        config.write(BAR0, &0xe800_0000u32.to_le_bytes());
        assert_eq!(config.bar0(), Some(0xe800_0000));
        config.write(COMMAND, &[0, 0]);
        assert_eq!(config.bar0(), None);
    }

    #[test]
    fn identity_cannot_be_written_and_capabilities_are_linked() {
        let mut config = ConfigSpace::new(0x1af4, 0x1042, 0x01_0000);
        config.write(0, &[0; 4]);
        assert_eq!(config.dword(0), 0x1042_1af4);
        let first = config.add_capability(0x09, &[16; 14]);
        let second = config.add_capability(0x11, &[0; 10]);
        assert_eq!((first, second), (0x40, 0x50));
        assert_eq!(config.dword(CAPABILITIES) as u8, 0x40);
        assert_eq!(config.dword(0x40) >> 8 & 0xff, 0x50);
    }

    #[test]
    fn saved_config_space_of_another_device_is_refused() {
        let config = ConfigSpace::new(0x1af4, 0x1042, 0x01_0000);
        let mut other = ConfigSpace::new(0x1af4, 0x1041, 0x02_0000);
        assert!(other.restore(&config.save()).unwrap_err().to_string().contains("0x2"));
        assert!(other.restore(&[0; 3]).is_err());
    }
}
