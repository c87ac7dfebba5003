//! The real-time clock of `pc-1`, which a guest can set, and which has periodic, alarm and update interrupts.
//!
//! It keeps a fixed offset from the host's wall clock, so it also runs while the VM is paused or saved. The registers
//! that are plain memory are those of the [`Cmos`].

mod chip;
mod saved;

pub use saved::{DateV1, RtcV1};

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::PortDevice;
use super::cmos::Cmos;
use super::line::Line;
use super::saved::SavedDevice;
use super::ticker::{Ticker, Timed};
use crate::base::clock;
use crate::devices::StateError;
use crate::kvm::GuestEnd;

const INDEX: u16 = 0;
const DATA: u16 = 1;
/// The top bit of the index port masks the NMI on a real PC.
const INDEX_MASK: u8 = 0x7f;

pub struct Rtc {
    state: Mutex<RtcV1>,
    cmos: Arc<Cmos>,
    line: Line,
    ticker: Ticker,
}

impl Rtc {
    pub fn new(cmos: Arc<Cmos>, line: Line) -> Self {
        let state = Mutex::new(RtcV1::new(clock::wall_ns()));
        Self { state, cmos, line, ticker: Ticker::default() }
    }

    pub fn set_ahead(&self, minutes: i32) {
        self.state.lock().set_ahead(minutes);
    }

    /// The offset of the guest's time zone, which the cluster stores for the next boot.
    pub fn zone_minutes(&self) -> Option<i32> {
        self.state.lock().zone_minutes()
    }

    /// Runs `access` on the clock's registers. Then updates the interrupt line, and reschedules the timer thread if the
    /// time of the next interrupt has changed.
    fn access<T>(&self, state: &mut RtcV1, access: impl FnOnce(&mut RtcV1) -> T) -> T {
        self.advance(state);
        let deadline = state.next_interrupt_ns();
        let result = access(state);
        self.line.set(state.is_interrupting());
        if state.next_interrupt_ns() != deadline {
            self.ticker.reschedule();
        }
        result
    }

    fn advance(&self, state: &mut RtcV1) {
        state.advance(clock::wall_ns());
        self.line.set(state.is_interrupting());
    }
}

impl PortDevice for Rtc {
    fn read(&self, offset: u16, data: &mut [u8]) {
        let mut state = self.state.lock();
        for (at, byte) in (offset..).zip(data) {
            *byte = match at {
                DATA if state.is_clock_selected() => self.access(&mut state, RtcV1::read),
                DATA => self.cmos.byte(state.index),
                _ => 0xff,
            };
        }
    }

    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd> {
        let mut state = self.state.lock();
        for (at, byte) in (offset..).zip(data) {
            match at {
                INDEX => state.index = byte & INDEX_MASK,
                DATA if state.is_clock_selected() => self.access(&mut state, |it| it.write(*byte)),
                DATA => self.cmos.set_byte(state.index, *byte),
                _ => {}
            }
        }
        None
    }
}

impl Timed for Rtc {
    fn tick(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        self.advance(&mut state);
        state.next_interrupt_ns().map(Duration::from_nanos)
    }

    fn ticker(&self) -> &Ticker {
        &self.ticker
    }
}

impl SavedDevice for Rtc {
    type Form = RtcV1;

    fn save(&self) -> RtcV1 {
        self.state.lock().clone()
    }

    fn restore(&self, state: &RtcV1) -> Result<(), StateError> {
        *self.state.lock() = state.clone();
        self.line.set(state.is_interrupting());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(rtc: &Rtc, index: u8) -> u8 {
        let mut data = [0];
        rtc.write(INDEX, &[index]);
        rtc.read(DATA, &mut data);
        data[0]
    }

    #[test]
    fn a_pending_interrupt_and_the_time_survive_a_restore() {
        let cmos = Arc::new(Cmos::default());
        cmos.describe(1 << 30, 0, 4);
        let [source, target] = [(); 2].map(|()| Rtc::new(Arc::clone(&cmos), Line::unconnected()));
        assert_eq!(read(&source, 0x80 | 0x5f), 3, "the number of CPUs, from the CMOS memory");
        source.write(INDEX, &[0x32, 0x21]);
        source.write(INDEX, &[0x0b, 0x12]);
        let mut saved = source.save();
        saved.date_ns -= 1_000_000_000;
        source.restore(&saved).unwrap();
        assert_eq!(source.tick(), None);
        target.restore(&source.save()).unwrap();
        assert!(target.line.is_set());
        assert_eq!(read(&target, 0x0c) & 0x90, 0x90);
        assert!(!target.line.is_set());
        assert_eq!(read(&target, 0x32), 0x21);
    }
}
