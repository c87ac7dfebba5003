//! Fuzzes the graphics adapter: its ports, its register BAR, its memory window, edits of its saved state, and
//! rendering.
//!
//! Every state must render a picture and be restorable. The adapter may write nothing but video RAM.

use std::sync::Arc;

use bellwether_memory::GuestRam;
use bellwether_statefile::MemoryRegion;
use bellwether_vmm::base::layout::{VIDEO_RAM, VIDEO_RAM_BYTES};
use bellwether_vmm::devices::pci::PciDevice;
use bellwether_vmm::devices::saved::{SavedDevice, decode, encode};
use bellwether_vmm::devices::vga::{DispiPorts, Vga};
use bellwether_vmm::devices::{MemoryDevice, PortDevice};
use vm_memory::{Bytes, GuestAddress};

use crate::Target;
use crate::input::{Input, Seed};

const PORT: u64 = 0;
const DISPI: u64 = 1;
const BAR: u64 = 2;
const WINDOW: u64 = 3;
const CONFIG: u64 = 4;
const EDIT_STATE: u64 = 5;
const STEPS_MAX: usize = 128;
/// The size of the guard area after video RAM, which must never be written.
const GUARD_BYTES: usize = 4096;

pub struct Adapter(GuestRam);

impl Adapter {
    pub fn new() -> Self {
        let length = VIDEO_RAM_BYTES + GUARD_BYTES as u64;
        Self(GuestRam::with_regions(&[MemoryRegion { start: VIDEO_RAM, length }]).unwrap())
    }

    fn device(&self) -> Arc<Vga> {
        Arc::new(Vga::new(self.0.memory().clone(), Box::new(|_| Ok(()))))
    }
}

/// Performs one access. The input gives an address, a width, and either 0 for a read or 1 and a value for a write.
fn access(vga: &Arc<Vga>, kind: u64, input: &mut Input<'_>) {
    let (at, width) = (input.number(), input.pick(&[1, 2, 4, 8]));
    let value = (input.below(2) == 1).then(|| input.number().to_le_bytes());
    let (written, mut buffer) = (value.as_ref().map(|value| &value[..width]), [0; 8]);
    let read = &mut buffer[..width];
    let port = (at % Vga::PORTS.len() as u64) as u16;
    let window = at % (Vga::WINDOW.end - Vga::WINDOW.start);
    let dispi = DispiPorts(Arc::clone(vga));
    match (kind, written) {
        (PORT, Some(data)) => assert_eq!(PortDevice::write(&**vga, port, data), None),
        (PORT, None) => PortDevice::read(&**vga, port, read),
        (DISPI, Some(data)) => assert_eq!(dispi.write(port % 2, data), None),
        (DISPI, None) => dispi.read(port % 2, read),
        (BAR, Some(data)) => vga.bar_write(at % 0x1000, data),
        (BAR, None) => vga.bar_read(at % 0x1000, read),
        (WINDOW, Some(data)) => MemoryDevice::write(&**vga, window, data),
        (WINDOW, None) => MemoryDevice::read(&**vga, window, read),
        (_, Some(data)) => vga.config_write(at as u8, data),
        (_, None) => vga.config_read(at as u8, read),
    }
}

/// Restores a saved state with the input's edits. Returns whether it is accepted.
fn edit_state(vga: &Vga, input: &mut Input<'_>) -> bool {
    let mut section = encode(None, &vga.save()).unwrap();
    input.edit(&mut section.bytes);
    decode(&section).is_ok_and(|state| vga.restore(&state).is_ok())
}

impl Target for Adapter {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let out = |port: u64, value: u64| [PORT, port - 0x3b0, 1, 1, value];
        let dispi = |index: u64, value: u64| [BAR, 0x500 + 2 * index, 1, 1, value];
        let on = [PORT, 0x3c0 - 0x3b0, 0, 1, 0x20];
        let (poke, peek) = ([WINDOW, 0, 2, 1, 0x0741_1742], [WINDOW, 0, 0, 0]);
        let crtc =
            [0x4f01, 0x1f07, 0x4f09, 0x8f12, 0x2813, 0xa317].map(|it| out(0x3b4, it)).concat();
        let legacy = [(0x1005, 0x0206), (0x0005, 0x0506), (0x3005, 0x0306), (0x4005, 0x0506)].map(
            |(mode, map)| {
                let graphics =
                    [out(0x3c4, 0x0f02), out(0x3ce, 0xff08), out(0x3ce, mode), out(0x3ce, map)];
                Seed::of(&crtc).numbers(&graphics.concat())
            },
        );
        let linear = [4, 8, 15, 16, 24, 32].map(|depth| {
            Seed::of(
                &[dispi(1, 64), dispi(2, 48), dispi(3, depth), dispi(4, 1), dispi(9, 3)].concat(),
            )
        });
        let finish = |seed: Seed| {
            let seed = seed.numbers(&on).numbers(&poke).numbers(&peek);
            seed.numbers(&[DISPI, 0, 1, 1, 5, DISPI, 1, 1, 0, CONFIG, 4, 0, 1, 3, EDIT_STATE, 0]).0
        };
        legacy.into_iter().chain(linear).map(finish).collect()
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let (input, vga) = (&mut Input(input), self.device());
        self.0.free_pages(VIDEO_RAM, VIDEO_RAM_BYTES).unwrap();
        let mut is_accepted = true;
        for _ in 0..STEPS_MAX {
            match input.step(EDIT_STATE + 1) {
                None => break,
                Some(EDIT_STATE) => is_accepted &= edit_state(&vga, input),
                Some(kind) => access(&vga, kind, input),
            }
        }
        let restored = self.device();
        restored.restore(&vga.save()).unwrap();
        assert_eq!(restored.save(), vga.save());
        let screen = restored.render().unwrap();
        assert_eq!((screen.width(), screen.height()), vga.size());
        let (mut guard, at) = ([0; GUARD_BYTES], GuestAddress(VIDEO_RAM + VIDEO_RAM_BYTES));
        self.0.memory().read_slice(&mut guard, at).unwrap();
        assert!(guard == [0; GUARD_BYTES], "a write has left video RAM");
        is_accepted
    }
}
