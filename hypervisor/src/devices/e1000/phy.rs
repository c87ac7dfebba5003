//! The copper PHY, a Marvell 88E1011, behind the MDIC register (section 13.4.7). It negotiates 1000 Mbit/s at full
//! duplex immediately, whatever the driver advertises.

use super::registers::{ICR_MDAC, MDIC};
use super::saved::{Chip, PhyV1};

const ADDRESS: u32 = 1;
const MDIC_WRITE: u32 = 1;
const MDIC_READ: u32 = 2;
const MDIC_READY: u32 = 1 << 28;
const MDIC_INTERRUPT: u32 = 1 << 29;
const MDIC_ERROR: u32 = 1 << 30;

const CONTROL: usize = 0;
const STATUS: usize = 1;
const ID_HIGH: usize = 2;
const ID_LOW: usize = 3;
const ADVERTISEMENT: usize = 4;
const PARTNER_ABILITY: usize = 5;
const EXPANSION: usize = 6;
const GIGABIT_CONTROL: usize = 9;
const GIGABIT_STATUS: usize = 10;
const EXTENDED_STATUS: usize = 15;
const SPECIFIC_CONTROL: usize = 16;
const SPECIFIC_STATUS: usize = 17;
const EXTENDED_CONTROL: usize = 20;
const RECEIVE_ERRORS: usize = 21;

const CONTROL_RESTART_NEGOTIATION: u16 = 1 << 9;
const CONTROL_LOOPBACK: u16 = 1 << 14;
const CONTROL_RESET: u16 = 1 << 15;

impl Default for PhyV1 {
    fn default() -> Self {
        let mut registers = [0; 32];
        registers[CONTROL] = 0x1140;
        registers[ADVERTISEMENT] = 0x0de1;
        registers[GIGABIT_CONTROL] = 0x0e00;
        registers[SPECIFIC_CONTROL] = 0x0360;
        registers[EXTENDED_CONTROL] = 0x0d60;
        Self { registers, has_negotiated: false }
    }
}

impl PhyV1 {
    pub fn is_looped_back(&self) -> bool {
        self.registers[CONTROL] & CONTROL_LOOPBACK != 0
    }

    fn read(&self, register: usize, has_link: bool) -> u16 {
        let if_linked = |bits: u16| if has_link { bits } else { 0 };
        match register {
            // The PHY supports all speeds and auto-negotiation. With a link, negotiation is complete.
            STATUS => 0x7949 | if_linked(0x0024),
            ID_HIGH => 0x0141,
            ID_LOW => 0x0c20,
            // The link partner supports all speeds, but no flow control.
            PARTNER_ABILITY => if_linked(0x41e1),
            EXPANSION => if_linked(0x0001),
            GIGABIT_STATUS => if_linked(0x3c00),
            EXTENDED_STATUS => 0x3000,
            // 1000 Mbit/s, full duplex, resolved, link up.
            SPECIFIC_STATUS => if_linked(0xac00),
            RECEIVE_ERRORS => 0,
            _ => self.registers[register],
        }
    }

    fn write(&mut self, register: usize, value: u16) {
        let self_clearing =
            if register == CONTROL { CONTROL_RESET | CONTROL_RESTART_NEGOTIATION } else { 0 };
        self.has_negotiated |= value & self_clearing != 0;
        self.registers[register] = value & !self_clearing;
    }
}

impl Chip {
    pub(super) fn access_phy(&mut self, request: u32) {
        let request = request & !(MDIC_READY | MDIC_ERROR);
        let register = (request >> 16 & 0x1f) as usize;
        let reply = match (request >> 21 & 0x1f, request >> 26 & 3) {
            (ADDRESS, MDIC_READ) => {
                request & !0xffff | u32::from(self.phy.read(register, self.has_link))
            }
            (ADDRESS, MDIC_WRITE) => {
                self.phy.write(register, request as u16);
                request
            }
            _ => request | MDIC_ERROR,
        };
        self.set(MDIC, reply | MDIC_READY);
        if request & MDIC_INTERRUPT != 0 {
            self.raise(ICR_MDAC);
        }
    }
}
