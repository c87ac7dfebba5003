//! Fuzzes the devices that need no file or socket on the host: entropy, the balloon and the console's ports.

use std::cell::RefCell;
use std::io;

use bellwether_memory::{DirtyLog, DirtyWords, dirty_words};
use bellwether_vmm::devices::balloon::{Balloon, Hinting};
use bellwether_vmm::devices::ports::{Ports, TerminalV1};
use bellwether_vmm::devices::rng::Rng;
use bellwether_vmm::machine::slots::{Host, Unit};

use super::Subject;
use crate::driver::{BUFFERS, Conduct, RINGS};
use crate::input::Seed;

pub struct Entropy([Unit<Rng>; 1]);

impl Entropy {
    pub fn new(host: &Host) -> Self {
        Self([host.rng().unwrap()])
    }
}

impl Subject for Entropy {
    type Device = Rng;
    const PROMPT: &[usize] = &[0];

    fn units(&self) -> &[Unit<Rng>] {
        &self.0
    }

    fn seeds(&self) -> Vec<Seed> {
        vec![Seed::default().offer(0, &[], 64).offer(0, &[], 5000)]
    }

    fn check_answer(&self, _: usize, answer: &[u8]) {
        assert!(answer.len() <= 4096, "one request takes {} bytes of entropy", answer.len());
        assert!(!answer.ends_with(&[0; 16]), "the answer is longer than what was written");
    }
}

pub struct Balloons {
    units: [Unit<Balloon>; 1],
    hinting: RefCell<Option<Hinting>>,
}

impl Balloons {
    pub fn new(host: &Host) -> Self {
        Self { units: [host.balloon().unwrap()], hinting: RefCell::default() }
    }
}

/// The dirty log of a VM without vCPUs.
struct NoWrites;

impl DirtyLog for NoWrites {
    fn collect(&self, _: usize) -> io::Result<DirtyWords> {
        Ok(dirty_words(&[]))
    }

    fn clear(&self, _: usize, _: usize, _: &[u64]) -> io::Result<()> {
        Ok(())
    }
}

impl Subject for Balloons {
    type Device = Balloon;
    const PROMPT: &[usize] = &[1, 0, 3, 4];
    const MAY_ZERO: bool = true;

    fn units(&self) -> &[Unit<Balloon>] {
        &self.units
    }

    fn seeds(&self) -> Vec<Seed> {
        let pages = [5u32, 6, 9, 500].map(u32::to_le_bytes).concat();
        let stat = |tag: u16| [&tag.to_le_bytes()[..], &(1u64 << 30).to_le_bytes()].concat();
        vec![
            Seed::default().host(2, &[9]).offer(0, &pages, 0).offer(1, &pages, 0).offer(
                4,
                &[],
                9000,
            ),
            Seed::default().offer(2, &[4, 5, 6].map(stat).concat(), 0).run().host(3, &[]),
            Seed::default().host(0, &[]).offer(3, &[2, 0, 0, 0], 9000).run().host(1, &[]),
        ]
    }

    fn act(&self, action: u64, bytes: &[u8]) {
        let balloon = &self.units[0].device;
        match action % 4 {
            0 => {
                self.hinting.take();
                self.hinting.replace(balloon.ask_for_hints(&NoWrites).unwrap());
            }
            1 => self.hinting.borrow().iter().for_each(Hinting::stop),
            2 => balloon.set_target((bytes.len() as u64) << 20),
            _ => drop((balloon.stats(), balloon.target_and_actual())),
        }
    }

    /// A request that puts the driver's own rings into the balloon counts as malformed, because the device then zeroes
    /// the rings.
    fn prepare(&self, queue: usize, payload: &mut [u8]) -> Conduct {
        let pages = payload.as_chunks().0.iter().take(1024);
        let mut addresses = pages.map(|page| u64::from(u32::from_le_bytes(*page)) << 12);
        if queue == 0 && addresses.any(|address| (RINGS..BUFFERS).contains(&address)) {
            Conduct::Malformed
        } else {
            Conduct::Honest
        }
    }

    fn finish(&self) {
        self.hinting.take();
    }
}

pub struct Console([Unit<Ports>; 1]);

impl Console {
    pub fn new(host: &Host) -> Self {
        Self([host.ports().unwrap()])
    }
}

/// The only bytes that the host sends: `TYPED` to the terminal's port, and `ASKED` to the guest agent's port.
const TYPED: u8 = b't';
const ASKED: u8 = b'a';

impl Subject for Console {
    type Device = Ports;
    const PROMPT: &[usize] = &[1, 3];

    fn units(&self) -> &[Unit<Ports>] {
        &self.0
    }

    fn seeds(&self) -> Vec<Seed> {
        let control = |seed: Seed, (port, event)| {
            seed.offer(3, &[port, 0, 0, 0, event, 0, 1, 0], 0).offer(2, &[], 64).offer(2, &[], 64)
        };
        vec![
            [(0, 0), (0, 3), (1, 3), (1, 6)].into_iter().fold(Seed::default(), control),
            Seed::default().offer(1, b"login: ", 0).host(0, b"root").offer(0, &[], 64),
            Seed::default()
                .offer(5, b"{}\n", 0)
                .host(1, b"ping")
                .offer(4, &[], 64)
                .run()
                .host(2, &[]),
        ]
    }

    fn act(&self, action: u64, bytes: &[u8]) {
        let (ports, count) = (&self.0[0].device, bytes.len() * 16);
        match action % 3 {
            0 => drop(ports.terminal().input(&vec![TYPED; count])),
            1 => drop(ports.agent().send(&vec![ASKED; count])),
            _ => ports.agent().discard(),
        }
    }

    fn check_answer(&self, queue: usize, answer: &[u8]) {
        match queue {
            0 => assert!(answer == vec![TYPED; answer.len()], "the terminal gets other data"),
            4 => assert!(answer == vec![ASKED; answer.len()], "the agent gets other data"),
            _ => {}
        }
    }

    fn finish(&self) {
        let ports = &self.0[0].device;
        ports.agent().discard();
        ports.agent().take(usize::MAX);
        ports.restore_terminal(&TerminalV1::default());
    }
}
