use std::cell::Cell;

use bellwether_memory::GuestRam;
use vm_memory::{Bytes, GuestAddress};

use super::*;
use crate::base::gate::Hold;
use crate::devices::line::Interrupts;
use crate::devices::line::tests::recorded;
use crate::devices::saved::tests::golden;

const FRAME_LIST: u32 = 0x1000;
const QUEUE: u32 = 0x2000;
const TDS: u32 = 0x3000;
const BUFFERS: u32 = 0x4000;

const IN: u32 = 0x69;
const OUT: u32 = 0xe1;
const SETUP: u32 = 0x2d;
const ACTIVE: u32 = 1 << 23;
const STALLED: u32 = 1 << 22;
const NAK: u32 = 1 << 19;
const TIMEOUT: u32 = 1 << 18;
/// The status of a new transfer descriptor: active, with an interrupt, three attempts and short packet detection.
const NEW: u32 = ACTIVE | 1 << 24 | 3 << 27 | 1 << 29;

/// A fake UHCI driver. Every frame of its schedule has one queue. The queue links to itself, like the loop that real
/// drivers build for bandwidth reclamation.
struct Driver {
    uhci: Arc<Uhci>,
    ram: GuestRam,
    now_ns: Cell<u64>,
    address: u32,
}

impl Driver {
    fn new(line: Line) -> Self {
        let ram = GuestRam::new(2 << 20).unwrap();
        let uhci = Arc::new(Uhci::new(line, ram.memory().clone(), Arc::new(Gate::new())));
        let driver = Self { uhci, ram, now_ns: Cell::new(0), address: 0 };
        driver.put(FRAME_LIST, &[QUEUE | 2; 1024]);
        driver.put(QUEUE, &[QUEUE | 2, 1]);
        driver.uhci.config_write(4, &[5]);
        driver.out(0, 2);
        driver.uhci.io_write(8, &FRAME_LIST.to_le_bytes());
        for (register, value) in [(4, 0xf), (0x10, 0x200), (0x10, 0), (0x10, 6), (0, 0xc1)] {
            driver.out(register, value);
        }
        driver.run(0);
        driver
    }

    fn configured(line: Line) -> Self {
        let mut driver = Self::new(line);
        driver.request([0, 5, 7, 0, 0, 0, 0, 0]).unwrap();
        driver.address = 7;
        driver.request([0, 9, 1, 0, 0, 0, 0, 0]).unwrap();
        driver
    }

    fn out(&self, register: u16, value: u16) {
        self.uhci.io_write(register, &value.to_le_bytes());
    }

    fn get(&self, register: u16) -> u16 {
        let mut bytes = [0; 2];
        self.uhci.io_read(register, &mut bytes);
        u16::from_le_bytes(bytes)
    }

    fn put(&self, address: u32, words: &[u32]) {
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        self.ram.memory().write_slice(&bytes, GuestAddress(address.into())).unwrap();
    }

    fn word(&self, address: u32) -> u32 {
        self.ram.memory().read_obj(GuestAddress(address.into())).unwrap()
    }

    fn run(&self, frames: u64) {
        self.now_ns.set(self.now_ns.get() + frames * FRAME_NS);
        self.uhci.advance(self.now_ns.get());
    }

    fn submit(&self, pid: u32, endpoint: u32, length: u32) {
        let token = pid | self.address << 8 | endpoint << 15 | length.wrapping_sub(1) << 21;
        self.put(TDS, &[1, NEW, token, BUFFERS]);
        self.put(QUEUE + 4, &[TDS]);
    }

    /// The buffer's contents, or the status bits of a transaction that has not succeeded.
    fn outcome(&self) -> Result<Vec<u8>, u32> {
        let status = self.word(TDS + 4);
        if status & 0xff_0000 != 0 {
            return Err(status & 0xff_0000);
        }
        let mut data = vec![0; (status as usize + 1) & 0x7ff];
        self.ram.memory().read_slice(&mut data, GuestAddress(BUFFERS.into())).unwrap();
        Ok(data)
    }

    fn transact(&self, pid: u32, endpoint: u32, length: u32) -> Result<Vec<u8>, u32> {
        self.submit(pid, endpoint, length);
        self.run(1);
        self.outcome()
    }

    fn request(&self, request: [u8; 8]) -> Result<Vec<u8>, u32> {
        self.ram.memory().write_slice(&request, GuestAddress(BUFFERS.into())).unwrap();
        self.transact(SETUP, 0, 8)?;
        if request[0] & 0x80 == 0 {
            return self.transact(IN, 0, 0);
        }
        let mut reply = self.transact(IN, 0, 64)?;
        if reply.len() == 64 {
            reply.extend(self.transact(IN, 0, 64)?);
        }
        self.transact(OUT, 0, 0).map(|_| reply)
    }

    fn poll(&self) -> Result<Vec<u8>, u32> {
        self.transact(IN, 1, 8)
    }
}

fn at(x: u16, buttons: u8) -> Report {
    Report { buttons, x, y: 0x1234, wheel: 0 }
}

#[test]
fn a_driver_finds_two_ports_and_one_device() {
    let driver = Driver::new(Line::unconnected());
    assert_eq!([0x10, 0x12, 0x14].map(|port| driver.get(port)), [0x85, 0x80, 0]);
    driver.out(0x12, 4);
    assert_eq!(driver.get(0x12), 0x80, "an empty port cannot be enabled");
    driver.run(100);
    assert_eq!((driver.get(6), driver.get(2)), (100, 0));
    driver.out(0, 2);
    driver.run(100);
    assert_eq!([0, 2, 6, 0x10].map(|register| driver.get(register)), [0, 0x20, 0, 0x83]);
}

#[test]
fn the_tablet_is_enumerated() {
    let mut driver = Driver::configured(Line::unconnected());
    let device = driver.request([0x80, 6, 0, 1, 0, 0, 64, 0]).unwrap();
    assert_eq!((device.len(), device[0], device[7]), (18, 18, 64));
    assert_eq!(driver.request([0x80, 6, 0, 2, 0, 0, 9, 0]).unwrap().len(), 9);
    let configuration = driver.request([0x80, 6, 0, 2, 0, 0, 255, 0]).unwrap();
    assert_eq!(configuration.len(), usize::from(configuration[2]));
    let report = driver.request([0x81, 6, 0, 0x22, 0, 0, 255, 0]).unwrap();
    assert_eq!(report.len(), usize::from(configuration[25]));
    assert_eq!(driver.request([0x80, 6, 2, 3, 9, 4, 255, 0]).unwrap()[..4], [22, 3, b'U', 0]);
    assert_eq!(driver.request([0x80, 6, 0, 6, 0, 0, 10, 0]), Err(STALLED), "no high speed");
    assert_eq!(driver.request([0x80, 8, 0, 0, 0, 0, 1, 0]), Ok(vec![1]));
    driver.address = 0;
    assert_eq!(driver.poll(), Err(STALLED | TIMEOUT));
    assert_eq!(driver.get(2), 3);
}

#[test]
fn a_queue_advances_depth_first_and_stops_at_a_short_packet() {
    let driver = Driver::new(Line::unconnected());
    driver.put(BUFFERS, &[0x0100_0680, 0x0040_0000]);
    driver.put(TDS, &[(TDS + 16) | 4, ACTIVE, SETUP | 7 << 21, BUFFERS]);
    driver.put(TDS + 16, &[(TDS + 32) | 4, ACTIVE | 1 << 29, IN | 63 << 21, BUFFERS]);
    driver.put(TDS + 32, &[1, ACTIVE, OUT | 0x7ff << 21, 0]);
    driver.put(QUEUE + 4, &[TDS]);
    driver.run(1);
    assert_eq!([4, 20, 36].map(|at| driver.word(TDS + at)), [7, 1 << 29 | 17, ACTIVE]);
    assert_eq!((driver.word(QUEUE + 4), driver.get(2)), ((TDS + 16) | 4, 1));
}

#[test]
fn the_tablet_takes_input_only_while_it_is_polled() {
    let driver = Driver::configured(Line::unconnected());
    assert!(!driver.uhci.point(at(1, 0)));
    assert_eq!(driver.poll(), Err(ACTIVE | NAK));
    driver.out(2, 0x1f);
    assert!(driver.uhci.point(Report { wheel: -1, ..at(0x7fff, 5) }));
    assert!(!driver.uhci.function.is_pending());
    driver.run(1);
    assert_eq!(driver.outcome(), Ok(vec![5, 0xff, 0x7f, 0x34, 0x12, 0xff]));
    assert!(driver.uhci.function.is_pending());
    driver.put(QUEUE + 4, &[1]);
    assert!(driver.uhci.point(at(2, 1)));
    (0..3).for_each(|_| driver.run(100));
    assert!(!driver.uhci.point(at(3, 0)));
    assert_eq!(driver.poll(), Err(ACTIVE | NAK), "the old click is gone");
}

#[test]
fn motion_is_merged_and_clicks_keep_their_positions() {
    let driver = Driver::configured(Line::unconnected());
    driver.poll().unwrap_err();
    for (x, buttons) in [(1, 0), (2, 0), (3, 1), (4, 1), (5, 1), (6, 0)] {
        driver.uhci.point(at(x, buttons));
    }
    let reports: Vec<_> =
        std::iter::from_fn(|| driver.poll().ok()).map(|it| (it[1], it[0])).collect();
    assert_eq!(reports, [(2, 0), (3, 1), (5, 1), (6, 0)]);
    (0..1000).for_each(|x| assert!(driver.uhci.point(at(x, x as u8 & 1))));
    assert_eq!(std::iter::from_fn(|| driver.poll().ok()).count(), 64);
}

#[test]
fn a_malformed_schedule_halts_the_controller() {
    let driver = Driver::new(Line::unconnected());
    driver.put(TDS, &[TDS, 0, 0, 0]);
    driver.put(QUEUE, &[TDS, 1]);
    driver.run(10);
    assert_eq!(driver.get(2), 0, "a loop only ends the frame");
    for (element, token, status) in [(0xffff_fff0, 0, 0x28), (TDS, 0x42, 0x30)] {
        driver.put(TDS, &[1, ACTIVE, token, 0]);
        driver.put(QUEUE, &[1, element]);
        driver.run(1);
        assert_eq!((driver.get(2), driver.uhci.function.is_pending()), (status, true));
        driver.out(2, 0x1f);
        driver.out(0, 1);
        driver.run(0);
    }
}

#[test]
fn the_timer_slows_down_when_idle_and_stops_with_the_schedule() {
    let driver = Driver::configured(Line::unconnected());
    driver.poll().unwrap_err();
    driver.run(BUSY_FRAMES.into());
    assert_eq!(driver.uhci.tick(), Some(IDLE_PERIOD));
    driver.uhci.point(at(1, 0));
    driver.uhci.resume();
    assert_eq!(driver.uhci.tick(), Some(Duration::from_millis(1)));
    driver.out(0, 0);
    assert_eq!(driver.uhci.tick(), None);
}

#[test]
fn the_ticker_thread_delivers_a_tablet_report_and_raises_an_interrupt() {
    let (sender, levels) = std::sync::mpsc::channel();
    let interrupts = Interrupts::new(move |_, level| _ = sender.send(level));
    let driver = Driver::configured(interrupts.isa(11));
    driver.poll().unwrap_err();
    driver.out(2, 0x1f);
    assert_eq!(levels.try_iter().last(), Some(false));
    driver.uhci.point(at(9, 0));
    Ticker::start("usb", &driver.uhci, Arc::clone(&driver.uhci.gate)).unwrap();
    driver.uhci.gate.release(Hold::NotStarted);
    driver.uhci.resume();
    assert_eq!(levels.recv_timeout(Duration::from_secs(60)), Ok(true));
    assert_eq!(driver.outcome().unwrap()[1], 9);
}

#[test]
fn the_golden_state_is_restored_and_keeps_working() {
    let source = Driver::configured(Line::unconnected());
    source.poll().unwrap_err();
    source.uhci.point(at(9, 1));
    let (interrupts, changes) = recorded();
    let driver = Driver { address: 7, ..Driver::new(interrupts.isa(11)) };
    driver.uhci.restore(&golden("uhci.v1", &source.uhci.save())).unwrap();
    assert_eq!(changes(), [(11, true)]);
    driver.run(0);
    assert_eq!(driver.poll(), Ok(vec![1, 9, 0, 0x34, 0x12, 0]));
    let mut overlong = driver.uhci.save();
    overlong.controller.tablet.reports.resize(1000, Report::default());
    assert!(driver.uhci.restore(&overlong).unwrap_err().to_string().contains("too long"));
}
