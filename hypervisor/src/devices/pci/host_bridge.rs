//! The host bridge, which identifies itself as an Intel 440FX. From its IDs, SeaBIOS detects that it runs in a
//! virtual machine and locates the shadow RAM registers (ADR 0015).
//!
//! These registers only store what is written. The memory behind them is always readable and writable, so nothing
//! needs to be enabled. Regions that firmware locks stay writable, which affects only the guest itself.

use parking_lot::Mutex;

use super::config::ConfigSpace;
use super::{HostBridgeV1, PciDevice};
use crate::devices::StateError;

const VENDOR_INTEL: u16 = 0x8086;
const DEVICE_440FX: u16 = 0x1237;
const VENDOR_RED_HAT: u16 = 0x1af4;
const SUBSYSTEM_VIRTUAL: u16 = 0x1100;
const CLASS_HOST_BRIDGE: u32 = 0x06_0000;
/// The registers PAM0 to PAM6, which control the shadow RAM from 0xc0000 to 0xfffff.
const SHADOW_CONTROL: u8 = 0x59;
const SHADOW_REGISTERS: usize = 7;

pub struct HostBridge(Mutex<ConfigSpace>);

impl HostBridge {
    pub(super) fn new() -> Self {
        let mut config = ConfigSpace::new(VENDOR_INTEL, DEVICE_440FX, CLASS_HOST_BRIDGE);
        config.set_subsystem(VENDOR_RED_HAT, SUBSYSTEM_VIRTUAL);
        config.allow(SHADOW_CONTROL, &[0x33; SHADOW_REGISTERS]);
        Self(Mutex::new(config))
    }

    pub fn save(&self) -> HostBridgeV1 {
        HostBridgeV1 { config: self.0.lock().save() }
    }

    pub fn restore(&self, state: &HostBridgeV1) -> Result<(), StateError> {
        self.0.lock().restore(&state.config)
    }
}

impl PciDevice for HostBridge {
    fn config_read(&self, register: u8, data: &mut [u8]) {
        self.0.lock().read(register, data);
    }

    fn config_write(&self, register: u8, data: &[u8]) {
        self.0.lock().write(register, data);
    }
}
