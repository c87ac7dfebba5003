//! The keyboard and the pointer: the i8042 always, and a USB tablet if there is a display.

use std::sync::Arc;

use bellwether_types::vm::Display;
use parking_lot::Mutex;

use super::Board;
use crate::base::gate::Gate;
use crate::base::layout::SLOT_PIIX;
use crate::devices::ps2::Ps2;
use crate::devices::ticker::Ticker;
use crate::devices::usb::{POSITION_MAX, Report, Uhci};
use crate::machine::{MachineError, host};

const FUNCTION_USB: u8 = 2;

/// The bits of a viewer's button mask.
const LEFT: u32 = 1 << 0;
const MIDDLE: u32 = 1 << 1;
const RIGHT: u32 = 1 << 2;
const WHEEL_UP: u32 = 1 << 3;
const WHEEL_DOWN: u32 = 1 << 4;

/// Passes a viewer's input to the guest. Input is dropped while the guest is paused.
pub struct Input {
    gate: Arc<Gate>,
    ps2: Arc<Ps2>,
    usb: Option<Arc<Uhci>>,
    last_pointer: Mutex<Option<Pointer>>,
}

#[derive(Clone, Copy)]
struct Pointer {
    x: u32,
    y: u32,
    buttons: u32,
}

pub(super) fn attach(board: &mut Board) -> Result<Arc<Input>, MachineError> {
    let ps2 = Ps2::new(board.isa_line(Ps2::KEYBOARD_IRQ), board.isa_line(Ps2::MOUSE_IRQ));
    let ps2 = Arc::new(ps2);
    board.bus.attach(Ps2::PORTS, Arc::clone(&ps2) as _);
    board.add(Arc::clone(&ps2));
    let woken = Arc::clone(&ps2);
    board.on_wake(move || woken.release_stuck_keys());
    let has_display = board.spec.options.hardware.display != Display::None;
    let usb = if has_display { Some(attach_usb(board)?) } else { None };
    let gate = Arc::clone(board.gate);
    Ok(Arc::new(Input { gate, ps2, usb, last_pointer: Mutex::default() }))
}

fn attach_usb(board: &mut Board) -> Result<Arc<Uhci>, MachineError> {
    let line = board.pci.intx(SLOT_PIIX, Uhci::PIN);
    let usb = Arc::new(Uhci::new(line, board.ram.memory().clone(), Arc::clone(board.gate)));
    Ticker::start("usb", &usb, Arc::clone(board.gate))
        .map_err(host("start the USB controller's thread"))?;
    board.pci.set_function(SLOT_PIIX, FUNCTION_USB, Some(Arc::clone(&usb) as _));
    board.add(Arc::clone(&usb));
    let woken = Arc::clone(&usb);
    board.on_wake(move || woken.resume());
    Ok(usb)
}

impl Input {
    /// Presses or releases a key; `screen.proto` defines the codes. Unknown codes are ignored.
    pub fn key(&self, code: u32, down: bool) {
        match self.gate.try_enter(None) {
            Some(_pass) => self.ps2.key(code, down),
            None if down => {}
            None => self.ps2.release_later(code),
        }
    }

    /// False while the keyboard's queue is nearly full.
    pub fn has_room(&self) -> bool {
        self.ps2.has_room()
    }

    /// Moves the pointer to pixel (`x`, `y`) of a `width` by `height` screen. `screen.proto` defines the bits of
    /// `buttons`.
    pub fn pointer(&self, x: u32, y: u32, width: u32, height: u32, buttons: u32) {
        let Some(_pass) = self.gate.try_enter(None) else { return };
        let (x, y) = (x.min(width.saturating_sub(1)), y.min(height.saturating_sub(1)));
        let mut last = self.last_pointer.lock();
        let before = last.replace(Pointer { x, y, buttons });
        let before = before.unwrap_or(Pointer { x, y, buttons: 0 });
        // A screen viewer sends each step of the mouse wheel as a button press and a release, so only new presses
        // count.
        let is_new = |bit: u32| i8::from(buttons & !before.buttons & bit != 0);
        let is_down = |bit: u32| u8::from(buttons & bit != 0);
        let report = Report {
            buttons: is_down(LEFT) | is_down(RIGHT) << 1 | is_down(MIDDLE) << 2,
            x: scale(x, width),
            y: scale(y, height),
            wheel: is_new(WHEEL_UP) - is_new(WHEEL_DOWN),
        };
        if self.usb.as_ref().is_some_and(|usb| usb.point(report)) {
            // Release any PS/2 mouse button that was pressed before the guest started to use the tablet.
            self.ps2.move_mouse(0, 0, 0, 0);
        } else {
            let (right, down) = (x.wrapping_sub(before.x) as i32, y.wrapping_sub(before.y) as i32);
            self.ps2.move_mouse(right, down, report.wheel, report.buttons);
        }
    }
}

/// The tablet's coordinate of a pixel's centre.
fn scale(pixel: u32, pixels: u32) -> u16 {
    let range = u64::from(POSITION_MAX) + 1;
    ((2 * u64::from(pixel) + 1) * range / (2 * u64::from(pixels.max(1)))) as u16
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::gate::Hold;
    use crate::devices::ps2::tests::{drain, send_to_mouse, unconnected};

    fn running() -> Input {
        let gate = Arc::new(Gate::new());
        gate.release(Hold::NotStarted);
        Input { gate, ps2: Arc::new(unconnected()), usb: None, last_pointer: Mutex::default() }
    }

    #[test]
    fn a_paused_guest_gets_no_input_and_stuck_keys_are_released_afterwards() {
        let input = running();
        input.key(0x2a, true);
        assert_eq!(drain(&input.ps2), [0x2a]);
        input.gate.hold(Hold::Administrator);
        for (code, down) in [(0x1e, true), (0x1e, false), (0x2a, false)] {
            input.key(code, down);
        }
        assert_eq!(drain(&input.ps2), [0u8; 0]);
        input.ps2.release_stuck_keys();
        assert_eq!(drain(&input.ps2), [0xaa]);
    }

    #[test]
    fn without_a_tablet_pointer_positions_become_relative_mouse_motion() {
        let input = running();
        send_to_mouse(&input.ps2, &[0xf3, 200, 0xf3, 100, 0xf3, 80, 0xf4]);
        input.pointer(100, 100, 640, 480, 0);
        input.pointer(90, 95, 640, 480, RIGHT);
        assert_eq!(drain(&input.ps2), [0x1a, 0xf6, 5, 0]);
        for buttons in [WHEEL_DOWN, WHEEL_DOWN, 0] {
            input.pointer(90, 95, 640, 480, buttons);
        }
        assert_eq!(drain(&input.ps2), [0x08, 0, 0, 1]);
    }

    #[test]
    fn scaled_tablet_positions_map_back_to_the_same_pixel() {
        for pixels in [1, 640, 2560] {
            for pixel in 0..pixels {
                assert_eq!(u32::from(scale(pixel, pixels)) * pixels / 0x8000, pixel);
            }
        }
        assert_eq!((scale(0, 0), scale(u32::MAX - 1, u32::MAX)), (0x4000, POSITION_MAX));
    }
}
