//! ACPI's fixed hardware (ACPI 6.5, 4.8.3 and 4.8.4): the PM1 event block with the power button, the PM1 control
//! register with the sleep type, and the general-purpose events (GPE).
//!
//! ```text
//! +0  status   write 1 to clear
//! +2  enable
//! +4  control  SCI_EN is always 1; SLP_EN with sleep type 0 powers off
//! +8  GPE status, write 1 to clear
//! +10 enable
//! ```

use parking_lot::Mutex;

use super::{AcpiPmV1, GeneralEventsV1};
use crate::base::layout::{GENERAL_EVENT_PORT, PM1_EVENT_PORT};
use crate::devices::PortDevice;
use crate::devices::line::Line;
use crate::kvm::GuestEnd;

const TIMER: u16 = 1;
const POWER_BUTTON: u16 = 1 << 8;
const SCI_ENABLED: u16 = 1;
const SLEEP_ENABLE: u16 = 1 << 13;
const SLEEP_TYPE_SHIFT: u32 = 10;
const SLEEP_TYPE_MASK: u16 = 7;
const SLEEP_TYPE_OFF: u16 = 0;

#[derive(Default)]
struct Registers {
    fixed: AcpiPmV1,
    general: GeneralEventsV1,
}

pub struct AcpiPm {
    registers: Mutex<Registers>,
    sci: Line,
}

impl AcpiPm {
    pub const PORTS: std::ops::Range<u16> = PM1_EVENT_PORT..GENERAL_EVENT_PORT + 4;

    pub fn new(sci: Line) -> Self {
        Self { registers: Mutex::default(), sci }
    }

    /// Presses the power button. A guest that handles the event shuts down.
    pub fn press_power_button(&self) {
        self.change(|registers| registers.fixed.status |= POWER_BUTTON);
    }

    /// Raises the event that says that the top bit of the PM timer has changed. Only `pc-1` has that timer.
    pub fn raise_timer_event(&self) {
        self.change(|registers| registers.fixed.status |= TIMER);
    }

    pub fn is_timer_event_enabled(&self) -> bool {
        self.registers.lock().fixed.enable & TIMER != 0
    }

    /// Raises a general-purpose event. It stays pending if the guest has not enabled it yet.
    pub fn raise(&self, event: u8) {
        self.change(|registers| registers.general.status |= 1 << event);
    }

    /// Whether the guest has ever enabled this general-purpose event.
    pub fn has_listener(&self, event: u8) -> bool {
        self.registers.lock().general.known & 1 << event != 0
    }

    pub fn save(&self) -> AcpiPmV1 {
        self.registers.lock().fixed
    }

    pub fn save_events(&self) -> GeneralEventsV1 {
        self.registers.lock().general
    }

    pub fn restore(&self, state: AcpiPmV1) {
        self.change(|registers| registers.fixed = state);
    }

    pub fn restore_events(&self, state: GeneralEventsV1) {
        self.change(|registers| registers.general = state);
    }

    fn change(&self, change: impl FnOnce(&mut Registers)) {
        let mut registers = self.registers.lock();
        change(&mut registers);
        self.update_line(&registers);
    }

    /// The interrupt is level-triggered: active while an enabled event is pending.
    fn update_line(&self, registers: &Registers) {
        let Registers { fixed, general } = registers;
        self.sci.set(fixed.status & fixed.enable | general.status & general.enable != 0);
    }
}

impl Registers {
    fn image(&self) -> [u8; 12] {
        let Self { fixed, general } = self;
        let control = fixed.control & !SLEEP_ENABLE | SCI_ENABLED;
        let words = [fixed.status, fixed.enable, control, 0xffff, general.status, general.enable];
        let mut image = [0; 12];
        image
            .chunks_mut(2)
            .zip(words)
            .for_each(|(at, word)| at.copy_from_slice(&word.to_le_bytes()));
        image
    }

    fn write_byte(&mut self, offset: u16, byte: u8) {
        let shift = (offset % 2) * 8;
        let value = u16::from(byte) << shift;
        let set = |word: &mut u16| *word = *word & !(0xff << shift) | value;
        match offset {
            0 | 1 => self.fixed.status &= !value,
            2 | 3 => set(&mut self.fixed.enable),
            4 | 5 => set(&mut self.fixed.control),
            8 | 9 => self.general.status &= !value,
            10 | 11 => {
                set(&mut self.general.enable);
                self.general.known |= value;
            }
            _ => {}
        }
    }
}

impl PortDevice for AcpiPm {
    fn read(&self, offset: u16, data: &mut [u8]) {
        let image = self.registers.lock().image();
        for (at, byte) in (usize::from(offset)..).zip(data) {
            *byte = image.get(at).copied().unwrap_or(0xff);
        }
    }

    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd> {
        let mut registers = self.registers.lock();
        for (at, byte) in (offset..).zip(data) {
            registers.write_byte(at, *byte);
        }
        self.update_line(&registers);
        let control = registers.fixed.control;
        let off = control >> SLEEP_TYPE_SHIFT & SLEEP_TYPE_MASK == SLEEP_TYPE_OFF;
        (control & SLEEP_ENABLE != 0 && off).then_some(GuestEnd::Shutdown)
    }
}
