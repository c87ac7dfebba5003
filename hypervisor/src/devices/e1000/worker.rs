//! The thread that moves frames between the chip and the tap. It works only inside the gate.
//!
//! While the driver provides no buffers or the rate limit is reached, frames queue up in the tap.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use bellwether_tap::HEADER_BYTES;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::{Fault, Reception, Shared};
use crate::GuestMemory;
use crate::base::barrier::Barrier;
use crate::base::clock;
use crate::base::gate::Gate;
use crate::devices::counters::NETWORK_RECEIVED;
use crate::devices::net::{BURST, Limits, PACKET_BYTES_MAX, RECEIVE, TRANSMIT};
use crate::devices::warnings::Warnings;
use crate::kvm::kick::borrow_event;

pub struct Worker {
    shared: Arc<Shared>,
    memory: GuestMemory,
    limits: Limits,
    packet: Box<[u8]>,
    /// The length of the received frame in `packet`, while that frame waits for the driver's buffers.
    held_bytes: Option<usize>,
    is_tap_gone: bool,
    warnings: Warnings,
}

impl Worker {
    pub fn start(
        shared: Arc<Shared>,
        mbit_s: u32,
        memory: GuestMemory,
        gate: Arc<Gate>,
    ) -> io::Result<()> {
        let worker = Self {
            shared,
            memory,
            limits: Limits::new(mbit_s),
            packet: vec![0; PACKET_BYTES_MAX].into_boxed_slice(),
            held_bytes: None,
            is_tap_gone: false,
            warnings: Warnings::default(),
        };
        thread::Builder::new().name("e1000".into()).spawn(move || worker.run(&gate)).map(drop)
    }

    fn run(mut self, gate: &Gate) {
        let mut has_more = false;
        loop {
            if !has_more && let Err(error) = self.wait() {
                tracing::error!(%error, device = "e1000", "poll failed; stopping the device");
                return;
            }
            if self.shared.state.lock().is_retired {
                return;
            }
            has_more = match gate.try_enter(None) {
                Some(_pass) => self.serve(&gate.barrier),
                None => {
                    gate.wait_open();
                    true
                }
            };
        }
    }

    fn wait(&self) -> Result<(), Errno> {
        let Shared { uplink, doorbell, .. } = &*self.shared;
        let now_ns = clock::boottime_ns();
        let reads = self.held_bytes.is_none() && self.may_read(now_ns);
        let fds = [borrow_event(doorbell), uplink.taps[0].as_fd()];
        let mut fds = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
        let throttle = {
            let state = self.shared.state.lock();
            let rest = Duration::from_nanos(state.quiet_until_ns.saturating_sub(now_ns));
            state.is_throttled.then_some(rest)
        };
        let rests = [throttle, self.limits.rest(now_ns), uplink.port_poll_interval()];
        let rest = rests.into_iter().flatten().min().and_then(|it| Timespec::try_from(it).ok());
        let polled = poll(&mut fds[..1 + usize::from(reads)], rest.as_ref());
        let _rung = doorbell.read();
        polled.map(drop).or_else(|error| if error == Errno::INTR { Ok(()) } else { Err(error) })
    }

    /// Forwards a batch of frames in each direction, and returns whether there may be more.
    fn serve(&mut self, barrier: &Barrier) -> bool {
        self.limits.begin();
        self.shared.uplink.announce_if_forwarding();
        self.shared.state.lock().chip.set_link(self.shared.uplink.has_link());
        let outcomes = [self.transmit(barrier), self.receive()];
        self.shared.update_interrupt(&mut self.shared.state.lock());
        for why in outcomes.iter().filter_map(|outcome| outcome.err()) {
            if self.warnings.may_warn() {
                tracing::warn!(device = "e1000", %why, "device stopped until its driver resets it");
            }
        }
        outcomes.contains(&Ok(true))
    }

    fn transmit(&self, barrier: &Barrier) -> Result<bool, Fault> {
        let (mut work, mut packet) = (0, vec![0; HEADER_BYTES]);
        while work < BURST {
            let mut state = self.shared.state.lock();
            if !state.chip.can_transmit()
                || !self.shared.is_bus_master(&state)
                || !state.window.admits(barrier)
                || self.limits.put_off(TRANSMIT, clock::boottime_ns())
            {
                return Ok(false);
            }
            state.window.advance();
            let frames = state.chip.transmit(&self.memory)?;
            drop(state);
            work += frames.len().max(1);
            for frame in frames {
                packet.truncate(HEADER_BYTES);
                packet.extend(frame);
                self.limits.pay(TRANSMIT, clock::boottime_ns(), packet.len());
                self.shared.uplink.send(0, &packet);
            }
        }
        Ok(true)
    }

    fn receive(&mut self) -> Result<bool, Fault> {
        for _ in 0..BURST {
            let Some(bytes) = self.held_bytes.take().or_else(|| self.read()) else {
                return Ok(false);
            };
            let frame = self.packet.get(HEADER_BYTES..bytes).unwrap_or_default();
            let mut state = self.shared.state.lock();
            state.is_starved = false;
            if !self.shared.is_bus_master(&state) {
                continue;
            }
            match state.chip.receive(&self.memory, frame)? {
                Reception::Delivered => NETWORK_RECEIVED.add(frame.len() as u64),
                Reception::Dropped => {}
                Reception::NoBuffers => {
                    state.is_starved = true;
                    self.held_bytes = Some(bytes);
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn may_read(&self, now_ns: u64) -> bool {
        !self.is_tap_gone && !self.limits.put_off(RECEIVE, now_ns)
    }

    /// Reads the tap's next packet, and returns its length.
    fn read(&mut self) -> Option<usize> {
        let now_ns = clock::boottime_ns();
        if !self.may_read(now_ns) {
            return None;
        }
        let received = self.shared.uplink.taps[0].receive(&mut self.packet);
        let bytes = received.unwrap_or_else(|error| {
            tracing::warn!(device = "e1000", %error, "the NIC's tap device was removed");
            self.is_tap_gone = true;
            None
        })?;
        self.limits.pay(RECEIVE, now_ns, bytes);
        Some(bytes)
    }
}
