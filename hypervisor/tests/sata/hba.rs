//! An AHCI controller without a guest, and a driver for it. The fuzz target uses it too.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellwether_memory::GuestRam;
use bellwether_test_support::wait::eventually;
use bellwether_types::vm::DiskSpec;
use bellwether_vmm::base::gate::{Gate, Hold};
use bellwether_vmm::devices::ahci::Ahci;
use bellwether_vmm::devices::block::{Backend, Block, Caching, Disk, DiskController, DiskFaults};
use bellwether_vmm::devices::line::Line;
use bellwether_vmm::devices::pci::PciDevice;
use vm_memory::{Bytes, GuestAddress};

const LONG: Duration = Duration::from_secs(60);
pub const RAM: u64 = 8 << 20;
/// The guest address of the data buffers. Command lists and tables lie below it.
pub const DATA: u64 = 2 << 20;

pub const GHC: u64 = 0x04;
pub const PI: u64 = 0x0c;
pub const IS: u64 = 0x10;
pub const CMD: u64 = 0x18;
pub const TFD: u64 = 0x20;
pub const SACT: u64 = 0x34;
pub const CI: u64 = 0x38;
pub const HOST_BUS_ERROR: u32 = 1 << 29;
const TASK_FILE_ERROR: u32 = 1 << 30;

pub const IDENTIFY: u8 = 0xec;
pub const READ_DMA_EXT: u8 = 0x25;
pub const WRITE_DMA_EXT: u8 = 0x35;
pub const READ_QUEUED: u8 = 0x60;
pub const WRITE_QUEUED: u8 = 0x61;

/// The start of a command table: the FIS, and an ATAPI packet at 0x40.
pub type Table = [u8; 0x50];

pub fn ata(opcode: u8, features: u16, lba: u64, count: u16) -> Table {
    let [l0, l1, l2, l3, l4, l5, ..] = lba.to_le_bytes();
    let ([f0, f1], [c0, c1]) = (features.to_le_bytes(), count.to_le_bytes());
    let mut table = [0; 0x50];
    table[..14]
        .copy_from_slice(&[0x27, 0x80, opcode, f0, l0, l1, l2, 0x40, l3, l4, l5, f1, c0, c1]);
    table
}

pub fn packet(bytes: &[u8]) -> Table {
    let mut table = ata(0xa0, 1, 0, 0);
    table[0x40..][..bytes.len()].copy_from_slice(bytes);
    table
}

/// Builds a CD image in which each 2048-byte block is filled with its number plus `first`.
pub fn iso(blocks: u8, first: u8) -> Vec<u8> {
    let mut image = Vec::from_iter((0..blocks).flat_map(|block| [first + block; 2048]));
    image[16 * 2048..][..6].copy_from_slice(b"\x01CD001");
    image
}

pub struct Hba {
    pub ahci: Arc<Ahci>,
    pub ram: Arc<GuestRam>,
    pub gate: Arc<Gate>,
    pub faults: Arc<DiskFaults>,
}

impl Hba {
    /// Creates an AHCI controller that uses this guest memory. It has a vCPU gate of its own, which is open.
    pub fn on(ram: Arc<GuestRam>) -> Self {
        let gate = Arc::new(Gate::new());
        gate.release(Hold::NotStarted);
        let ahci = Ahci::new(ram.memory().clone(), Arc::clone(&gate), Line::unconnected());
        Self { ahci, ram, faults: DiskFaults::new(Arc::clone(&gate)), gate }
    }

    pub fn new() -> Self {
        Self::on(Arc::new(GuestRam::new(RAM).unwrap()))
    }

    /// Opens a disk. `words` are its options, including its bus.
    pub fn open(&self, path: &Path, words: &str) -> Arc<Block> {
        let spec: DiskSpec = format!("path={},format=raw,{words}", path.display()).parse().unwrap();
        let disk = Disk::open(spec.slot_at(0), &spec, Caching::UntilFlush).unwrap();
        let (backend, memory) = (Backend::new(disk, spec.options.cache), self.ram.memory().clone());
        Arc::new(
            Block::with_inbox(backend, &spec.options, memory, Arc::clone(&self.faults)).unwrap(),
        )
    }

    pub fn attach(&self, path: &Path, words: &str) -> Arc<Block> {
        let disk = self.open(path, words);
        self.ahci.attach(&disk);
        disk
    }

    /// Resets the controller, and starts all its ports with their interrupts.
    pub fn initialise(&self) {
        self.ahci.config_write(4, &[0x06, 0]);
        for control in [1u32, 2] {
            self.ahci.bar_write(GHC, &control.to_le_bytes());
        }
        for port in (0..32).filter(|port| self.global(PI) & 1 << port != 0) {
            let list = Self::list(port) as u32;
            for (register, value) in [(0, list), (4, 0), (8, list + 0x400), (12, 0), (0x14, !0)] {
                self.set(port, register, value);
            }
            self.restart(port);
        }
    }

    /// Restarts a port, as a driver does after an error.
    pub fn restart(&self, port: u64) {
        for (register, value) in [(CMD, 0x10), (IS, !0), (CMD, 0x11)] {
            self.set(port, register, value);
        }
    }

    pub fn global(&self, register: u64) -> u32 {
        let mut value = [0; 4];
        self.ahci.bar_read(register, &mut value);
        u32::from_le_bytes(value)
    }

    pub fn get(&self, port: u64, register: u64) -> u32 {
        self.global(0x100 + 0x80 * port + register)
    }

    pub fn set(&self, port: u64, register: u64, value: u32) {
        self.ahci.bar_write(0x100 + 0x80 * port + register, &value.to_le_bytes());
    }

    /// The guest address of a port's command list. The area for received FISes is 0x400 bytes after it.
    pub fn list(port: u64) -> u64 {
        0x1000 * (port + 1)
    }

    pub fn put(&self, address: u64, bytes: &[u8]) {
        self.ram.memory().write_slice(bytes, GuestAddress(address)).unwrap();
    }

    pub fn bytes(&self, address: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.ram.memory().read_slice(&mut bytes, GuestAddress(address)).unwrap();
        bytes
    }

    /// Writes a command into a slot. More than eight PRDs overwrite the tables of later slots.
    pub fn prepare(&self, port: u64, slot: u64, table: &Table, prds: &[(u64, u32)]) {
        let at = 0x4_0000 + 0x2000 * port + 0x100 * slot;
        let header = [5 | (prds.len() as u64) << 16, at].map(u64::to_le_bytes);
        self.put(Self::list(port) + 32 * slot, &header.concat());
        self.put(at, table);
        let prd = |(address, len): &(u64, u32)| [*address, u64::from(len.wrapping_sub(1)) << 32];
        self.put(at + 0x80, &Vec::from_iter(prds.iter().flat_map(prd).flat_map(u64::to_le_bytes)));
    }

    /// Prepares an NCQ command for eight sectors, with its data at `DATA` + 4096 × slot.
    pub fn prepare_queued(&self, port: u64, slot: u64, opcode: u8, lba: u64) {
        self.prepare(
            port,
            slot,
            &ata(opcode, 8, lba, (slot as u16) << 3),
            &[(DATA + 4096 * slot, 4096)],
        );
    }

    pub fn issue_queued(&self, port: u64, slots: u32) {
        self.set(port, SACT, slots);
        self.set(port, CI, slots);
    }

    /// Waits until all commands are complete, or one fails. After a failure it restarts the port, and returns the error
    /// register as `Err`.
    pub fn wait(&self, port: u64) -> Result<(), u8> {
        let has_failed = || self.get(port, IS) & (TASK_FILE_ERROR | HOST_BUS_ERROR) != 0;
        let is_idle = || self.get(port, CI) | self.get(port, SACT) == 0;
        eventually("a command never ends", || is_idle() || has_failed());
        if !has_failed() {
            return Ok(());
        }
        let error = (self.get(port, TFD) >> 8) as u8;
        self.restart(port);
        Err(error)
    }

    pub fn execute(&self, port: u64, table: &Table, prds: &[(u64, u32)]) -> Result<(), u8> {
        self.prepare(port, 0, table, prds);
        self.set(port, CI, 1);
        self.wait(port)
    }

    /// Executes a command with a buffer of 4 KiB, and returns what it has transferred.
    pub fn ask(&self, port: u64, table: &Table) -> Result<Vec<u8>, u8> {
        self.execute(port, table, &[(DATA, 4096)])?;
        let count: u32 = self.ram.memory().read_obj(GuestAddress(Self::list(port) + 4)).unwrap();
        Ok(self.bytes(DATA, count as usize))
    }

    /// Closes the vCPU gate, and waits until no command is in flight.
    pub fn pause(&self) {
        self.gate.hold(Hold::Save);
        assert!(self.gate.wait_disks_idle(LONG), "requests are still in flight");
    }

    pub fn resume(&self) {
        self.gate.release(Hold::Save);
        self.ahci.wake();
    }
}
