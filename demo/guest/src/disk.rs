//! Connects the journal and the random write load to the virtio disk, and prints their progress.

use crate::println;
use crate::virtio::blk::Blk;
use bellwether_guest_logic::cmdline::Params;
use bellwether_guest_logic::journal::{Config, Event, Journal, Operation, Request};
use bellwether_guest_logic::load::{self, Load};

const NS_PER_MS: u64 = 1_000_000;
/// The polling interval for a device without interrupts.
const POLL_NS: u64 = NS_PER_MS;

pub struct Disk {
    blk: Blk,
    journal: Journal,
    journal_ms: u64,
    load: Load,
    /// The request in flight, if it belongs to the write load rather than the journal.
    load_request: Option<load::Request>,
    is_frozen: bool,
    submitted_ns: u64,
    pub load_writes: u64,
    pub latency_ns_max: u64,
    pub io_errors: u64,
}

impl Disk {
    /// Finds the disk. Prints a line if there is none, or if it does not work.
    pub fn start(params: &Params) -> Option<Self> {
        match Blk::find(params.device as usize) {
            Some(Ok(blk)) => Some(Self::new(blk, params)),
            Some(Err(reason)) => {
                println!("warn disk {reason}");
                println!("disk none");
                None
            }
            None => {
                println!("disk none");
                None
            }
        }
    }

    fn new(blk: Blk, params: &Params) -> Self {
        if !blk.interrupts {
            println!("warn disk without MSI-X is polled");
        }
        let journal = Journal::new(Config {
            usable: params.journal_sectors.min(blk.sectors),
            seed: params.seed,
            read_only: blk.read_only,
            flush: blk.flush,
            interval_ns: params.journal_ms * NS_PER_MS,
        });
        let writable = if blk.read_only { 0 } else { blk.sectors };
        let mut load = Load::new(params.journal_sectors, writable, params.seed);
        load.set_iops(params.load_iops, 0);
        Self {
            blk,
            journal,
            journal_ms: params.journal_ms,
            load,
            load_request: None,
            is_frozen: false,
            submitted_ns: 0,
            load_writes: 0,
            latency_ns_max: 0,
            io_errors: 0,
        }
    }

    pub fn journal_last(&self) -> u64 {
        self.journal.last()
    }

    pub fn set_rates(&mut self, params: &Params, now_ns: u64) {
        self.journal_ms = params.journal_ms;
        self.load.set_iops(params.load_iops, now_ns);
        self.schedule_journal(now_ns);
    }

    fn schedule_journal(&mut self, now_ns: u64) {
        let interval_ms = if self.is_frozen { 0 } else { self.journal_ms };
        self.journal.set_interval_ns(interval_ms * NS_PER_MS, now_ns);
    }

    pub fn change(&mut self, percent: u64, now_ns: u64) {
        self.load.change(percent, now_ns);
    }

    /// Freezes or thaws the disk. A frozen disk finishes the record in flight, and then writes nothing.
    pub fn set_frozen(&mut self, is_frozen: bool, now_ns: u64) {
        if core::mem::replace(&mut self.is_frozen, is_frozen) != is_frozen {
            self.schedule_journal(now_ns);
        }
    }

    /// Whether a frozen disk has finished its last write.
    pub fn is_quiet(&self) -> bool {
        !self.blk.is_in_flight() && self.journal.due_ns().is_none()
    }

    pub fn slot(&self) -> u8 {
        self.blk.slot
    }

    /// Stops writing records. Returns true once the last one is acknowledged and the device is reset.
    pub fn close(&mut self, now_ns: u64) -> bool {
        self.set_frozen(true, now_ns);
        let is_done = self.is_quiet();
        if is_done {
            self.blk.stop();
        }
        is_done
    }

    /// How long the current request has been in flight.
    pub fn in_flight_ns(&self, now_ns: u64) -> u64 {
        if self.blk.is_in_flight() { now_ns - self.submitted_ns } else { 0 }
    }

    /// The time at which `drive` must be called next, even if no interrupt arrives.
    pub fn due_ns(&self, now_ns: u64) -> Option<u64> {
        if self.blk.is_in_flight() {
            return (!self.blk.interrupts).then_some(now_ns + POLL_NS);
        }
        let load = self.load.due_ns().filter(|_| !self.is_frozen);
        self.journal.due_ns().into_iter().chain(load).min()
    }

    /// Handles the completed request, if there is one, and submits the next request that is due. Never waits.
    pub fn drive(&mut self, now_ns: u64) {
        let was_journal = self.blk.is_in_flight() && self.load_request.is_none();
        if let Some((status, data)) = self.blk.take_completion() {
            let event = match self.load_request.take() {
                Some(request) => self.load_completed(request, status),
                None => self.journal.complete(status, data),
            };
            self.latency_ns_max = self.latency_ns_max.max(now_ns - self.submitted_ns);
            self.report(event);
        }
        // The journal's requests and those of the random write load alternate, so that neither starves the other on a
        // slow disk.
        if was_journal {
            self.submit_load(now_ns);
        }
        self.submit_journal(now_ns);
        self.submit_load(now_ns);
    }

    fn submit_journal(&mut self, now_ns: u64) {
        if !self.blk.is_in_flight()
            && let Some(request) = self.journal.next_request(now_ns)
        {
            self.submitted_ns = now_ns;
            self.blk.submit(&request);
        }
    }

    fn submit_load(&mut self, now_ns: u64) {
        if self.is_frozen || self.blk.is_in_flight() {
            return;
        }
        let Some(request) = self.load.next_request(now_ns) else { return };
        (self.load_request, self.submitted_ns) = (Some(request), now_ns);
        match request {
            load::Request::Write { sector, bytes } => {
                self.blk.submit_words(sector, bytes as usize, || self.load.next_word());
            }
            load::Request::Flush { .. } => self.blk.submit(&Request::Flush),
        }
    }

    fn load_completed(&mut self, request: load::Request, status: u8) -> Event {
        let (operation, sector) = match request {
            load::Request::Write { sector, .. } => (Operation::Write, sector),
            load::Request::Flush { .. } => (Operation::Flush, 0),
        };
        match request {
            _ if status != 0 => return Event::Failed { operation, sector, status },
            load::Request::Write { .. } => self.load_writes += 1,
            load::Request::Flush { changed_bytes } => println!("changed bytes={changed_bytes}"),
        }
        Event::Nothing
    }

    fn report(&mut self, event: Event) {
        match event {
            Event::Nothing => {}
            Event::Acknowledged { seq } => println!("journal {seq}"),
            Event::Failed { operation, sector, status } => {
                self.io_errors += 1;
                println!("ioerror {} sector={sector} status={status}", name(operation));
            }
            Event::Scanned(scan) => {
                let (sectors, ro) = (self.blk.sectors, u8::from(self.blk.read_only));
                let (records, bad) = (scan.records, scan.bad);
                match scan.last {
                    Some(last) => println!(
                        "disk sectors={sectors} ro={ro} records={records} last={last} bad={bad}"
                    ),
                    None => println!(
                        "disk sectors={sectors} ro={ro} records={records} last=none bad={bad}"
                    ),
                }
            }
        }
    }
}

fn name(operation: Operation) -> &'static str {
    match operation {
        Operation::Read => "read",
        Operation::Write => "write",
        Operation::Flush => "flush",
    }
}
