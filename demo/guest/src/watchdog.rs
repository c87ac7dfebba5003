//! The watchdog (Intel 6300ESB): enabled once, and reloaded at each tick. It ends a guest that hangs.

use crate::{pci, println};
use core::ptr::with_exposed_provenance_mut;

const VENDOR_DEVICE: u32 = 0x25ab_8086;
const CONFIG: u8 = 0x60;
const NO_INTERRUPT: u32 = 3;
const LOCK: u8 = 0x68;
const ON: u32 = 1 << 1;

const FIRST_STAGE: u64 = 0x0;
const SECOND_STAGE: u64 = 0x4;
const RELOAD: u64 = 0xc;
const UNLOCK: [u32; 2] = [0x80, 0x86];
const RELOAD_NOW: u32 = 1 << 8;

pub struct Watchdog {
    registers: u64,
}

impl Watchdog {
    /// Enables the watchdog with a timeout of about `ms` milliseconds.
    pub fn start(ms: u64) -> Option<Self> {
        let function = pci::functions().find(|f| f.vendor_device() == VENDOR_DEVICE);
        let Some(registers) = function.and_then(|f| f.memory_bar(0)) else {
            println!("watchdog none");
            return None;
        };
        let (function, this) = (function?, Self { registers });
        function.enable();
        function.write(CONFIG, NO_INTERRUPT);
        for stage in [FIRST_STAGE, SECOND_STAGE] {
            this.write(stage, (ms / 2) as u32);
        }
        function.write(LOCK, ON);
        println!("watchdog on");
        Some(this)
    }

    pub fn reload(&self) {
        self.write(RELOAD, RELOAD_NOW);
    }

    /// Writes a register, after the unlock sequence that the device requires before each write.
    fn write(&self, offset: u64, value: u32) {
        for (offset, value) in
            UNLOCK.map(|word| (RELOAD, word)).into_iter().chain([(offset, value)])
        {
            let at = with_exposed_provenance_mut::<u32>((self.registers + offset) as usize);
            // SAFETY: the BAR has 16 bytes and is mapped, and nobody else drives the device.
            unsafe { at.write_volatile(value) };
        }
    }
}
