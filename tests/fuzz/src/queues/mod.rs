//! Fuzzes the virtqueues of a device. An input is a series of steps, each an action of the driver, an action of the
//! host, or a migration.
//!
//! The device must give the guarantees that [`Conduct`] describes, must survive a save and restore at any time, and
//! must work after a reset.

pub mod block;
pub mod net;
pub mod simple;
pub mod vsock;

use bellwether_statefile::Section;
use bellwether_vmm::devices::saved::{SavedDevice, decode};
use bellwether_vmm::devices::virtio::{VirtioDevice, VirtioPciV1};
use bellwether_vmm::machine::slots::{Host, Unit};
use bellwether_vmm::migration::snapshot::UnitState;

use crate::Target;
use crate::attack::at;
use crate::driver::{self, Conduct, Driver, RINGS, Request};
use crate::input::{Input, Seed};

const OFFER: u64 = 0;
const RUN: u64 = 1;
const HOST: u64 = 2;
const FORGE_DESCRIPTOR: u64 = 3;
const FORGE_HEAD: u64 = 4;
const MIGRATE: u64 = 5;
const FORGE_STATE: u64 = 6;
const CONFIGURE: u64 = 7;
const STEP_KINDS: u64 = 8;

const STEPS_MAX: usize = 48;
/// The largest buffer. It is larger than the largest packet.
const BUFFER_BYTES_MAX: usize = 70_000;
/// The most copies of one request that a step submits. It is more than a device handles in one pass over its queue.
const COPIES_MAX: usize = 80;

/// A device under test, and its backend on the host.
pub trait Subject {
    type Device: VirtioDevice + SavedDevice;
    /// The queues whose requests never wait for the host. The first of these queues must answer a request of 16 zero
    /// bytes.
    const PROMPT: &[usize];
    /// The queues to notify in order to wake the device: one queue for each of the device's threads.
    const DOORBELLS: &[usize] = &[0];
    const MAY_ZERO: bool = false;

    /// Variants of the device.
    fn units(&self) -> &[Unit<Self::Device>];
    /// Seed inputs for the fuzzer: sequences of steps that use the device as intended.
    fn seeds(&self) -> Vec<Seed>;
    /// Performs an action on the host's side.
    fn act(&self, _action: u64, _bytes: &[u8]) {}
    /// Lets the fuzz target fill in parts of a payload before it is sent. Returns how closely a driver that sends this
    /// payload follows the virtio specification ([`Conduct`]).
    fn prepare(&self, _queue: usize, _payload: &mut [u8]) -> Conduct {
        Conduct::Honest
    }
    /// Checks a reply to a driver that has followed the specification.
    fn check_answer(&self, _queue: usize, _answer: &[u8]) {}
    /// Called at the end of an input. Checks the device's backend on the host, and resets that backend.
    fn finish(&self) {}
}

impl Seed {
    pub fn offer(self, queue: u64, payload: &[u8], room: u64) -> Self {
        self.numbers(&[OFFER, queue]).bytes(payload).numbers(&[0, room, 0, 0, 0])
    }

    pub fn host(self, action: u64, bytes: &[u8]) -> Self {
        self.numbers(&[HOST, action]).bytes(bytes)
    }

    pub fn run(self) -> Self {
        self.numbers(&[RUN])
    }
}

pub struct Queues<S> {
    subject: S,
    /// The saved state of each device variant after power-on, as two state file sections.
    pristine: Vec<[Section; 2]>,
    host: Host,
}

impl<S: Subject> Queues<S> {
    pub fn new(subject: fn(&Host) -> S) -> Self {
        let host = driver::host();
        let subject = subject(&host);
        let pristine = subject.units().iter().map(|unit| unit.save(None).unwrap()).collect();
        Self { subject, pristine, host }
    }

    /// Performs one step of the input. Returns false if the device has refused a saved state, which would end a real
    /// VM.
    fn step(
        &self,
        unit: &Unit<S::Device>,
        driver: &mut Driver<'_>,
        kind: u64,
        input: &mut Input<'_>,
    ) -> bool {
        let queues = unit.device.queue_sizes().len();
        match kind {
            OFFER => self.offer(driver, input.below(queues), input),
            RUN => drop(self.work(unit, driver)),
            HOST => self.subject.act(input.number(), input.bytes()),
            FORGE_DESCRIPTOR => {
                let queue = Some(input.below(queues + 1)).filter(|queue| *queue < queues);
                let index = input.number() as u8;
                let address = input.pick(&[RINGS, 0]).wrapping_add(input.number());
                let [len, flags, next] = [(); 3].map(|()| input.number());
                driver.forge_descriptor(
                    queue,
                    index,
                    at(address, len as u32, flags as u16, next as u16),
                );
            }
            FORGE_HEAD => {
                driver.lapse(Conduct::Malformed);
                driver.publish(input.below(queues), input.number() as u16, input.number() as u16);
            }
            MIGRATE => {
                let saved = unit.save(None).unwrap();
                assert!(restore(unit, &saved), "the device refuses its own state");
                assert!(unit.save(None).unwrap() == saved, "a migration changes the device");
            }
            FORGE_STATE => {
                driver.lapse(Conduct::Wild);
                let mut saved = unit.save(None).unwrap();
                let section = &mut saved[input.below(2)];
                section.version -= input.below(section.version as usize) as u32;
                input.edit(&mut section.bytes);
                return restore(unit, &saved);
            }
            _ => {
                let (offset, bytes) = (input.below(0x1000) as u64, input.pick(&[4, 1, 2, 8]));
                unit.device.write_config(offset, &input.number().to_le_bytes()[..bytes]);
                unit.device.read_config(offset, &mut [0; 8][..bytes]);
            }
        }
        true
    }

    fn offer(&self, driver: &mut Driver<'_>, queue: usize, input: &mut Input<'_>) {
        let mut payload = input.bytes().to_vec();
        payload.extend(vec![0; input.below(BUFFER_BYTES_MAX)]);
        driver.lapse(self.subject.prepare(queue, &mut payload));
        let (room, cuts, is_indirect) =
            (input.below(BUFFER_BYTES_MAX), input.below(160), input.below(2) == 1);
        // Either split the request into many descriptors, or submit many copies of it. Doing both would only be slow.
        for _ in 0..=input.below(COPIES_MAX / (cuts + 1) + 1) {
            driver.offer(&Request { queue, payload: &payload, room, cuts, is_indirect });
        }
    }

    /// Lets the device process its queues, and checks what it wrote for each completed request. Returns the number of
    /// completed requests.
    fn work(&self, unit: &Unit<S::Device>, driver: &mut Driver<'_>) -> usize {
        driver.run(S::DOORBELLS, || drop(unit.device.save()));
        let mut count = 0;
        for queue in 0..unit.device.queue_sizes().len() {
            for answer in driver.answers(queue) {
                self.subject.check_answer(queue, &answer);
                count += 1;
            }
        }
        if driver.conduct == Conduct::Honest && !driver.is_broken() {
            for queue in S::PROMPT {
                assert_eq!(driver.unanswered(*queue), 0, "queue {queue} is stuck");
            }
        }
        count
    }

    fn check_works(&self, unit: &Unit<S::Device>) {
        let mut driver = Driver::start(&self.host, unit, u64::MAX, 16);
        let queue = S::PROMPT.first().copied().unwrap_or(1);
        driver.offer(&Request { queue, payload: &[0; 16], room: 513, ..Request::default() });
        assert_eq!(self.work(unit, &mut driver), 1, "the device does not work after a reset");
    }
}

impl<S: Subject> Target for Queues<S> {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let hostile = Seed::default()
            .numbers(&[MIGRATE, CONFIGURE, 4, 0, 1, FORGE_STATE, 1, 0, 1, 0, 0, 0])
            .numbers(&[FORGE_DESCRIPTOR, 0, 0, 0, 0xc000, 32, 4, 0, FORGE_HEAD, 0, 0, 1]);
        let mut seeds = Vec::new();
        for variant in 0..self.subject.units().len() as u64 {
            for steps in self.subject.seeds() {
                let honest = [Seed::of(&[variant, 0, 0]).0, steps.0].concat();
                seeds.extend([[&honest[..], &hostile.0].concat(), honest]);
            }
        }
        seeds
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let input = &mut Input(input);
        let variant = input.below(self.pristine.len());
        let unit = &self.subject.units()[variant];
        let mut driver = Driver::start(&self.host, unit, !input.number(), 256 >> input.below(9));
        let mut is_alive = true;
        for _ in 0..STEPS_MAX {
            let Some(kind) = input.step(STEP_KINDS).filter(|_| is_alive) else { break };
            is_alive = self.step(unit, &mut driver, kind, input);
        }
        if is_alive {
            self.work(unit, &mut driver);
        }
        let is_accepted = is_alive && (driver.conduct != Conduct::Honest || !driver.is_broken());
        driver.check_memory(S::MAY_ZERO);
        self.subject.finish();
        self.check_works(unit);
        assert!(restore(unit, &self.pristine[variant]));
        is_accepted
    }
}

/// Restores a virtio device and its transport from their two sections of a state file. Returns false if the sections
/// are refused.
fn restore<D: VirtioDevice + SavedDevice>(
    unit: &Unit<D>,
    [transport, device]: &[Section; 2],
) -> bool {
    let (Ok(transport), Ok(device)) = (decode::<VirtioPciV1>(transport), decode(device)) else {
        return false;
    };
    // If the saved state has fewer queues than the device, `make_way` removes the device's extra queues. Skip the call
    // in that case, or the device would lack those queues for all later fuzz inputs.
    if transport.queues.len() >= unit.device.queue_sizes().len() {
        unit.transport.make_way(&transport).unwrap();
    }
    unit.restore(&UnitState { transport, device }, None).is_ok()
}
