//! The load generator, which replaces the main loop under `bench=1`. It runs one job for each line of input.
//!
//! Its drivers use virtio in the same way as Linux's drivers, because a device's speed depends on how it is driven. See
//! `ring.rs`.

mod disk;
mod dma;
mod nic;
mod ring;
mod waiter;

use crate::clock::Clock;
use crate::interrupts::{VECTOR_CONFIG, VECTOR_DISK};
use crate::lapic::Lapic;
use crate::ram::Ram;
use crate::virtio::transport::{FEATURE_VERSION_1, Reason, Transport};
use crate::{console, pci, println};
use bellwether_guest_logic::bench::Job;
use bellwether_guest_logic::command::LineReader;
use disk::Disk;
use nic::Nic;
use waiter::Waiter;

const NS_PER_MS: u64 = 1_000_000;

/// The totals of a job.
#[derive(Default)]
struct Totals {
    requests: u64,
    bytes: u64,
    ns: u64,
    notifications: u64,
}

pub fn run(mut clock: Clock, ram: &mut Ram, tick_ms: u64) -> ! {
    console::flush();
    let mut waiter = Waiter::new(Lapic::start(&mut clock), clock);
    let (mut disk, mut nic) = (Disk::start(ram), Nic::start(ram));
    println!("bench ready");
    let mut input = LineReader::default();
    loop {
        for byte in core::iter::from_fn(console::receive) {
            let Some(job) = input.push(byte, Job::parse) else { continue };
            let interrupts = waiter.interrupts();
            match perform(job, &mut disk, &mut nic, &mut waiter) {
                Ok(Totals { requests, bytes, ns, notifications }) => println!(
                    "bench requests={requests} bytes={bytes} ns={ns} notifications={notifications} \
                     interrupts={}",
                    waiter.interrupts().wrapping_sub(interrupts)
                ),
                Err(reason) => println!("warn bench {reason}"),
            }
        }
        console::flush();
        waiter.sleep(tick_ms * NS_PER_MS);
    }
}

fn perform(
    job: Option<Job>,
    disk: &mut Result<Disk, Reason>,
    nic: &mut Result<Nic, Reason>,
    waiter: &mut Waiter,
) -> Result<Totals, Reason> {
    let (disk, nic) = (disk.as_mut().map_err(|it| *it), nic.as_mut().map_err(|it| *it));
    waiter.watch();
    match job.ok_or("unknown command, or a number out of range")? {
        Job::Disk(job) => disk?.transfer(job, waiter),
        Job::Flush { ms } => disk?.flush(ms, waiter),
        Job::Send { frame_bytes, ms } => Ok(nic?.send(frame_bytes, ms, waiter)),
        Job::Receive { frames } => Ok(nic?.receive(frames, waiter)),
    }
}

/// Negotiates with the first device of this kind, and returns the negotiated features. The `optional` features and the
/// virtqueue features are included only if the device offers them.
fn negotiate(vendor_device: u32, required: u64, optional: u64) -> Result<(Transport, u64), Reason> {
    let mut functions = pci::functions();
    let function =
        functions.find(|it| it.vendor_device() == vendor_device).ok_or("no such device")?;
    let offered = Transport::find(function)?.device_features();
    let features = FEATURE_VERSION_1 | required | offered & (optional | ring::FEATURES);
    let transport = Transport::begin(function, features)?;
    if transport.route_interrupts(VECTOR_CONFIG, VECTOR_DISK)? {
        Ok((transport, features))
    } else {
        Err("the device has no MSI-X")
    }
}
