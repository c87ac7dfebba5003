//! Fuzzes the i8042 (PS/2) controller. Repeated reads must always empty its output buffer, and its keyboard must work
//! after a reset.

use bellwether_vmm::devices::PortDevice;
use bellwether_vmm::devices::line::Line;
use bellwether_vmm::devices::ps2::Ps2;

use super::{STEPS_MAX, migrate};
use crate::Target;
use crate::input::{Input, Seed};

const COMMAND: u64 = 0;
const DATA: u64 = 1;
const READ: u64 = 2;
const KEY: u64 = 3;
const MOVE: u64 = 4;
const MIGRATE: u64 = 5;

/// An upper bound on the controller's output. It covers both full queues, and the most motion that the mouse can
/// accumulate.
const OUTPUT_BYTES_MAX: usize = 32 << 10;

pub struct Controllers;

fn drain(ps2: &Ps2) -> Vec<u8> {
    let read = |port| {
        let mut byte = [0];
        ps2.read(port, &mut byte);
        byte[0]
    };
    let bytes = std::iter::from_fn(|| (read(4) & 1 != 0).then(|| read(0)));
    let bytes: Vec<u8> = bytes.take(OUTPUT_BYTES_MAX).collect();
    assert!(bytes.len() < OUTPUT_BYTES_MAX, "the output does not end");
    bytes
}

impl Target for Controllers {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let to_mouse = |seed: Seed, byte| seed.numbers(&[COMMAND, 0xd4, DATA, byte]);
        let wheel =
            [0xf3, 200, 0xf3, 100, 0xf3, 80, 0xf4].into_iter().fold(Seed::default(), to_mouse);
        vec![
            Seed::of(&[DATA, 0xed, KEY, 0xe037, 1, DATA, 2, MIGRATE, 0, READ]).0,
            wheel.numbers(&[MOVE, 300, 2, 1, 1, MIGRATE, 0, READ]).0,
        ]
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let (input, ps2) = (&mut Input(input), Ps2::new(Line::unconnected(), Line::unconnected()));
        for _ in 0..STEPS_MAX {
            match input.step(MIGRATE + 1) {
                None => break,
                Some(COMMAND) => _ = ps2.write(4, &[input.number() as u8]),
                Some(DATA) => _ = ps2.write(0, &[input.number() as u8]),
                Some(READ) => ps2.read(0, &mut [0]),
                Some(KEY) => ps2.key(input.number() as u32, input.below(2) == 1),
                Some(MOVE) => {
                    let [right, down, wheel, buttons] = [(); 4].map(|()| input.number());
                    ps2.move_mouse(right as i32, down as i32, wheel as i8, buttons as u8);
                }
                Some(_) => migrate(&ps2, input),
            }
        }
        ps2.release_stuck_keys();
        let has_output = !drain(&ps2).is_empty();
        // Turn scan code translation on and the mouse off, and then reset the keyboard.
        for (port, byte) in [(4, 0x60), (0, 0x60), (0, 0xff)] {
            ps2.write(port, &[byte]);
        }
        ps2.key(0x1e, true);
        assert_eq!(drain(&ps2), [0xfa, 0xaa, 0x1e]);
        has_output
    }
}
