//! Fuzzes the USB controller and the tablet with arbitrary transfer schedules. After a reset, the tablet must still
//! send its descriptor.

use std::sync::Arc;

use bellwether_memory::GuestRam;
use bellwether_vmm::base::gate::Gate;
use bellwether_vmm::devices::line::Line;
use bellwether_vmm::devices::pci::PciDevice;
use bellwether_vmm::devices::usb::{Report, Uhci};
use vm_memory::{Bytes, GuestAddress};

use super::{STEPS_MAX, clear, migrate, poke, small_ram};
use crate::Target;
use crate::input::{Input, Seed};

const WRITE: u64 = 0;
const CONFIGURE: u64 = 1;
const POKE: u64 = 2;
const RUN: u64 = 3;
const POINT: u64 = 4;
const MIGRATE: u64 = 5;

/// The guest address of the transfer queue. The controller's frame list comes before it, at address 0. So a link
/// pointer that is zero leads back to the frame list and forms a loop.
const QUEUE: u32 = 0x1000;
const REQUEST: u32 = QUEUE + 0x40;
const REPLY: u32 = QUEUE + 0x50;
const GET_DEVICE_DESCRIPTOR: [u32; 2] = [0x0100_0680, 0x12_0000];
const SET_CONFIGURATION: [u32; 2] = [0x01_0900, 0];

pub struct Schedules(GuestRam);

/// Builds a fuzz input that resets the USB controller, and runs one frame with a control transfer and then a poll of
/// the tablet.
fn transfer(request: [u32; 2]) -> Seed {
    const ACTIVE: u32 = 1 << 23 | 1 << 24 | 3 << 27;
    let schedule = [
        &[1, QUEUE + 0x10, 0, 0][..],
        &[QUEUE + 0x24, ACTIVE, 0x2d | 7 << 21, REQUEST],
        &[QUEUE + 0x34, ACTIVE, 0x69 | 17 << 21, REPLY],
        &[1, ACTIVE, 0x69 | 1 << 15 | 7 << 21, REPLY + 0x20],
        &request,
    ];
    let schedule: Vec<u8> = schedule.concat().into_iter().flat_map(u32::to_le_bytes).collect();
    let mut seed = Seed::of(&[CONFIGURE, 4]).bytes(&[5]);
    seed = seed.numbers(&[POKE, 0]).bytes(&(QUEUE | 2).to_le_bytes().repeat(2));
    seed = seed.numbers(&[POKE, QUEUE.into()]).bytes(&schedule);
    for (register, value) in [(0, 4), (4, 0xf), (0x10, 4), (0, 1)] {
        seed = seed.numbers(&[WRITE, register]).bytes(&[value, 0]);
    }
    seed.numbers(&[RUN, 0, RUN, 1])
}

impl Schedules {
    pub fn new() -> Self {
        Self(small_ram())
    }

    /// Performs the steps of the fuzz input. Returns true if the tablet has accepted a pointer event, or if it has
    /// written its device descriptor to guest memory.
    fn follow(&self, uhci: &Uhci, input: &mut Input<'_>) -> bool {
        let (mut now_ns, mut has_pointed) = (0, false);
        for _ in 0..STEPS_MAX {
            match input.step(MIGRATE + 1) {
                None => break,
                Some(WRITE) => {
                    let offset = input.below(0x20) as u16;
                    uhci.io_write(offset, input.bytes());
                    uhci.io_read(offset, &mut [0; 4]);
                }
                Some(CONFIGURE) => uhci.config_write(input.number() as u8, input.bytes()),
                Some(POKE) => poke(self.0.memory(), input),
                Some(RUN) => {
                    now_ns += input.below(16) as u64 * 1_000_000;
                    uhci.advance(now_ns);
                }
                Some(POINT) => {
                    let [buttons, x, y, wheel] = input.number().to_le_bytes()[..4] else { break };
                    let report = Report { buttons, x: x.into(), y: y.into(), wheel: wheel as i8 };
                    has_pointed |= uhci.point(report);
                }
                Some(_) => migrate(uhci, input),
            }
        }
        has_pointed || self.0.memory().read_obj::<u16>(GuestAddress(REPLY.into())).unwrap() == 0x112
    }
}

impl Target for Schedules {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let pointing = [POINT, 0x0102_0301, MIGRATE, 0, RUN, 0, RUN, 1];
        vec![transfer(GET_DEVICE_DESCRIPTOR).0, transfer(SET_CONFIGURATION).numbers(&pointing).0]
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let memory = self.0.memory();
        let uhci = Uhci::new(Line::unconnected(), memory.clone(), Arc::new(Gate::new()));
        clear(memory);
        let is_accepted = self.follow(&uhci, &mut Input(input));
        migrate(&uhci, &mut Input(&[]));
        clear(memory);
        let works = self.follow(&uhci, &mut Input(&transfer(GET_DEVICE_DESCRIPTOR).0));
        assert!(works, "the controller does not work after a reset");
        is_accepted
    }
}
