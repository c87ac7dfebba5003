//! Fuzzes the e1000 without its tap. Frame sizes must be bounded, a refused frame must change nothing, and the NIC must
//! work after a reset.

use bellwether_memory::GuestRam;
use bellwether_types::Mac;
use bellwether_vmm::devices::e1000::{Chip, E1000V1, Reception};

use super::{STEPS_MAX, clear, edited, poke, small_ram};
use crate::Target;
use crate::input::{Input, Seed};

const WRITE: u64 = 0;
const ACCESS: u64 = 1;
const POKE: u64 = 2;
const TRANSMIT: u64 = 3;
const RECEIVE: u64 = 4;
const LINK: u64 = 5;
const MIGRATE: u64 = 6;

const MAC: Mac = Mac([2, 0, 0x5e, 0x10, 0, 1]);
const REGISTER_BYTES: u64 = 0x2_0000;
/// The maximum length of a frame, including its VLAN tag.
const FRAME_BYTES_MAX: usize = 16_384;
const BUFFER: u64 = 0x1000;

pub struct Rings(GuestRam);

/// Builds a seed input that resets the chip, and hands it these descriptors in a ring at address 0.
fn ring(base_register: u64, control: [u64; 2], descriptors: &[[u64; 2]]) -> Seed {
    let bytes: Vec<u8> = descriptors.concat().into_iter().flat_map(u64::to_le_bytes).collect();
    let tail = [base_register + 0x18, descriptors.len() as u64];
    // The first register write turns off loopback mode, in case it is on.
    let writes =
        [[0, 1 << 31], [0, 1 << 26], [0, 1 << 30], [base_register + 8, 128], tail, control];
    let write = |seed: Seed, [register, value]: [u64; 2]| seed.numbers(&[WRITE, register, value]);
    writes.into_iter().fold(Seed::of(&[POKE, 0]).bytes(&bytes), write)
}

fn sending(descriptors: &[[u64; 2]]) -> Seed {
    let transmit = |seed: Seed, _| seed.numbers(&[TRANSMIT, MIGRATE, 0]);
    descriptors.iter().fold(ring(0x3800, [0x400, 0xa], descriptors), transmit)
}

fn legacy_frame() -> Seed {
    sending(&[[BUFFER, 0x4d << 24 | 50 << 16 | 34 << 40 | 60]])
}

impl Rings {
    pub fn new() -> Self {
        Self(small_ram())
    }

    /// Performs the input's steps on the chip. Returns whether a frame was sent or received.
    fn follow(&self, chip: &mut Chip, input: &mut Input<'_>) -> bool {
        let (memory, mut has_moved) = (self.0.memory(), false);
        for _ in 0..STEPS_MAX {
            match input.step(MIGRATE + 1) {
                None => break,
                Some(WRITE) => {
                    let offset = input.number() % REGISTER_BYTES;
                    chip.write_memory(offset, &(input.number() as u32).to_le_bytes());
                }
                Some(ACCESS) => {
                    let (offset, width) = (input.number(), input.pick(&[1, 2, 4]));
                    chip.read_memory(offset % REGISTER_BYTES, &mut [0; 8][..2 * width]);
                    chip.write_io(offset as u16 % 8, &input.number().to_le_bytes()[..width]);
                    chip.read_io(offset as u16 % 8, &mut [0; 4][..width]);
                }
                Some(POKE) => poke(memory, input),
                Some(TRANSMIT) => {
                    let frames = chip.transmit(memory).unwrap_or_default();
                    assert!(frames.iter().all(|frame| frame.len() <= FRAME_BYTES_MAX));
                    has_moved |= !frames.is_empty();
                }
                Some(RECEIVE) => {
                    let (mut frame, before) = (input.bytes().to_vec(), chip.clone());
                    frame.resize(frame.len() + input.below(2 * FRAME_BYTES_MAX), 7);
                    let reception = chip.receive(memory, &frame);
                    assert!(reception != Ok(Reception::NoBuffers) || *chip == before);
                    has_moved |= reception == Ok(Reception::Delivered);
                }
                Some(LINK) => chip.set_link(input.below(2) == 1),
                Some(_) => {
                    let saved = edited(&E1000V1 { config: vec![], chip: chip.clone() }, input);
                    if let Some(saved) = saved.filter(|saved| saved.chip.check(MAC).is_ok()) {
                        *chip = saved.chip;
                    }
                }
            }
            chip.check(MAC).unwrap();
        }
        has_moved
    }
}

impl Target for Rings {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let checksums = 14 | 24 << 8 | 33 << 16 | 34 << 32 | 50 << 40;
        let context = [checksums, 0x27 << 24 | 54 << 40 | 500 << 48];
        let data = 0x64 << 24 | 1 << 20 | 3 << 40 | 1000;
        let receiving = ring(0x2800, [0x100, 0x8022], &[[BUFFER, 0]; 3]);
        vec![
            legacy_frame().0,
            sending(&[context, [BUFFER, data], [BUFFER, data | 9 << 24]]).0,
            receiving.numbers(&[RECEIVE]).bytes(&MAC.0).numbers(&[3000, ACCESS, 0xc0, 2, 0]).0,
        ]
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let mut chip = Chip::new(MAC, true);
        clear(self.0.memory());
        let is_accepted = self.follow(&mut chip, &mut Input(input));
        let works = self.follow(&mut chip, &mut Input(&legacy_frame().0));
        assert!(works, "the chip does not work after a reset");
        is_accepted
    }
}
