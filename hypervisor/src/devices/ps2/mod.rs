//! The i8042 keyboard controller, with a PS/2 keyboard and a wheel mouse.
//!
//! Each command completes during the port access that issues it, so there is no thread and no timer.

mod controller;
mod keyboard;
mod mouse;
mod saved;
mod scan_codes;
#[cfg(test)]
pub(crate) mod tests;

pub use saved::Ps2V1;

use std::collections::BTreeSet;
use std::mem::take;
use std::ops::Range;

use parking_lot::Mutex;

use super::PortDevice;
use super::line::Line;
use super::saved::SavedDevice;
use crate::devices::StateError;
use crate::kvm::GuestEnd;
use saved::Channel;

const DATA: u16 = 0;
/// The offset of the port that returns the status when read, and takes a command when written.
const CONTROL: u16 = 4;

pub struct Ps2 {
    state: Mutex<State>,
    keyboard_line: Line,
    mouse_line: Line,
}

#[derive(Default)]
struct State {
    controller: Ps2V1,
    /// Keys that the guest still sees as pressed, although no viewer holds them.
    stuck_keys: BTreeSet<u32>,
}

impl State {
    fn release_stuck_keys(&mut self) {
        for code in take(&mut self.stuck_keys) {
            self.controller.keyboard.key(code, false);
        }
    }
}

impl Ps2 {
    pub const PORTS: Range<u16> = 0x60..0x65;
    pub const KEYBOARD_IRQ: u32 = 1;
    pub const MOUSE_IRQ: u32 = 12;

    pub fn new(keyboard_line: Line, mouse_line: Line) -> Self {
        Self { state: Mutex::default(), keyboard_line, mouse_line }
    }

    /// Presses or releases a key. `code` is a key code as defined in `screen.proto`. The caller must have entered the
    /// vCPU gate.
    pub fn key(&self, code: u32, is_down: bool) {
        let mut state = self.state.lock();
        state.release_stuck_keys();
        state.controller.keyboard.key(code, is_down);
        self.update(&mut state.controller);
    }

    /// Notes that a key was released while the guest was paused.
    pub fn release_later(&self, code: u32) {
        let mut state = self.state.lock();
        if state.controller.keyboard.pressed.contains(&code) {
            state.stuck_keys.insert(code);
        }
    }

    /// Releases the keys that would otherwise stay down after a pause or a restore. The caller must have entered the
    /// vCPU gate.
    pub fn release_stuck_keys(&self) {
        let mut state = self.state.lock();
        state.release_stuck_keys();
        self.update(&mut state.controller);
    }

    /// Whether the keyboard's queue has room for more keys. It has none while the guest has many scan codes left to
    /// read.
    pub fn has_room(&self) -> bool {
        self.state.lock().controller.keyboard.has_room()
    }

    /// Moves the mouse right and down, and turns its wheel up. Bits 0 to 2 of `buttons` are left, right and middle.
    /// The caller is inside the gate.
    pub fn move_mouse(&self, right: i32, down: i32, wheel: i8, buttons: u8) {
        let mut state = self.state.lock();
        state.controller.mouse.report(right, down, wheel, buttons);
        self.update(&mut state.controller);
    }

    fn update(&self, controller: &mut Ps2V1) {
        controller.fill_output();
        self.set_lines(controller.interrupt());
    }

    fn set_lines(&self, raised: Option<Channel>) {
        self.keyboard_line.set(raised == Some(Channel::Keyboard));
        self.mouse_line.set(raised == Some(Channel::Mouse));
    }
}

impl PortDevice for Ps2 {
    fn read(&self, offset: u16, data: &mut [u8]) {
        data.fill(0xff);
        let Some(byte) = data.first_mut() else { return };
        let controller = &mut self.state.lock().controller;
        match offset {
            DATA => {
                *byte = controller.read_data();
                // ISA interrupts are edge-triggered, so lower the line before it is raised again for the next byte.
                self.set_lines(None);
                self.update(controller);
            }
            CONTROL => *byte = controller.status(),
            _ => {}
        }
    }

    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd> {
        let controller = &mut self.state.lock().controller;
        let end = match offset {
            DATA => controller.write_data(*data.first()?),
            CONTROL => controller.write_command(*data.first()?),
            _ => None,
        };
        self.update(controller);
        end
    }
}

impl SavedDevice for Ps2 {
    type Form = Ps2V1;

    fn save(&self) -> Ps2V1 {
        self.state.lock().controller.clone()
    }

    fn restore(&self, saved: &Ps2V1) -> Result<(), StateError> {
        saved.keyboard.check()?;
        saved.mouse.check()?;
        let mut state = self.state.lock();
        // The viewer that held these keys down was connected to another VMM and cannot release them, so mark them as
        // stuck.
        *state = State { controller: saved.clone(), stuck_keys: saved.keyboard.pressed.clone() };
        self.update(&mut state.controller);
        Ok(())
    }
}
