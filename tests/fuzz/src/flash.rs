//! Fuzzes the flash that holds the UEFI variables and is backed by an NVRAM disk. Once a write has ended, the disk must
//! match the flash, and the rest of the disk must be unchanged. That holds whatever the guest sends, and whenever the
//! vCPU gate closes.

use std::fs;
use std::sync::Arc;

use bellwether_memory::GuestRam;
use bellwether_types::vm::{DiskSpec, Hardware, MachineType, NVRAM_BYTES};
use bellwether_vmm::base::gate::Hold;
use bellwether_vmm::base::layout;
use bellwether_vmm::base::layout::{FLASH, VARIABLES_BYTES};
use bellwether_vmm::devices::MemoryDevice;
use bellwether_vmm::devices::block::{Backend, Block, Caching, Disk, DiskFaults};
use bellwether_vmm::devices::flash::ovmf::variables::has_guest_entry;
use bellwether_vmm::devices::flash::{Flash, FlashV1, Stored};
use bellwether_vmm::devices::nvram::Nvram;
use bellwether_vmm::devices::saved::{SavedDevice, decode, encode};
use bellwether_vmm::kvm::Vm;
use tempfile::TempDir;
use vm_memory::{Bytes, GuestAddress};

use crate::Target;
use crate::input::{Input, Seed};

const WRITE: u64 = 0;
const READ: u64 = 1;
const CLOSE: u64 = 2;
const OPEN: u64 = 3;
const RESTORE: u64 = 4;
const STEPS_MAX: usize = 64;
const HEADER_BYTES: usize = 4096;

pub struct Variables {
    flash: Flash,
    ram: Arc<GuestRam>,
    faults: Arc<DiskFaults>,
    directory: TempDir,
}

impl Variables {
    pub fn new() -> Self {
        let (directory, faults) = (crate::scratch(), DiskFaults::new(Arc::default()));
        let pc = Hardware { machine: MachineType::Pc1, ..Default::default() };
        let regions = layout::memory_regions(2 << 20, &pc).unwrap();
        let ram = Arc::new(GuestRam::with_regions(&regions).unwrap());
        let path = directory.path().join("nvram");
        fs::File::create(&path).unwrap().set_len(NVRAM_BYTES).unwrap();
        let spec: DiskSpec = format!("path={},format=raw", path.display()).parse().unwrap();
        let disk = Disk::open(0, &spec, Caching::UntilFlush).unwrap();
        let (backend, memory) = (Backend::new(disk, spec.options.cache), ram.memory().clone());
        let block = Block::with_inbox(backend, &spec.options, memory.clone(), Arc::clone(&faults));
        let block = Arc::new(block.unwrap());
        let nvram = Nvram::new(move || Some(Arc::clone(&block)), Arc::clone(&faults));
        let flash = Flash::new(Arc::new(Vm::new(&ram).unwrap()), memory, Some(nvram));
        faults.gate().release(Hold::NotStarted);
        Self { flash, ram, faults, directory }
    }

    fn open_gate(&self) {
        self.faults.gate().release(Hold::Save);
        self.faults.retry();
        self.flash.wake();
    }

    /// Saves the device's state, edits the bytes as the fuzz input directs, and restores the result. Returns whether
    /// the device accepted a changed state.
    fn restore(&self, input: &mut Input<'_>) -> bool {
        let before = self.flash.save();
        let mut section = encode(None, &before).unwrap();
        input.edit(&mut section.bytes);
        let state = decode::<FlashV1>(&section).ok();
        state.is_some_and(|state| self.flash.restore(&state).is_ok() && state != before)
    }
}

impl Target for Variables {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let send = |seed: Seed, (at, byte): &(u64, u64)| seed.numbers(&[WRITE, *at, 0, *byte]);
        let program = [(4095, 0x10), (4095, 1), (4096, 0x10), (4096, 2), (4096, 0xff)];
        let erase = [(9000, 0x20), (9000, 0xd0), (0, 0x50), (0, 0x70)];
        vec![
            program.iter().fold(Seed::of(&[CLOSE]), send).numbers(&[RESTORE, 0, OPEN]).0,
            erase.iter().fold(Seed::default(), send).numbers(&[READ, 0, 1]).0,
        ]
    }

    fn run(&mut self, input: &[u8]) -> bool {
        has_guest_entry(input);
        let (input, mut content) = (&mut Input(input), vec![0; VARIABLES_BYTES as usize]);
        self.ram.memory().write_slice(&content, GuestAddress(FLASH)).unwrap();
        self.flash.restore(&FlashV1 { stored: Stored::Blank, ..Default::default() }).unwrap();
        self.open_gate();
        let mut is_edited = false;
        for _ in 0..STEPS_MAX {
            match input.step(RESTORE + 1) {
                None => break,
                Some(WRITE) => {
                    let (offset, width) = (input.number(), input.pick(&[1, 2, 4, 8]));
                    self.flash.write(offset, &input.number().to_le_bytes()[..width]);
                }
                Some(READ) => {
                    self.flash.read(input.number(), &mut [0; 8][..input.pick(&[1, 2, 4, 8])]);
                }
                Some(CLOSE) => _ = self.faults.gate().hold(Hold::Save),
                Some(OPEN) => self.open_gate(),
                Some(_) => is_edited |= self.restore(input),
            }
        }
        // Send the command 0xff twice, because an unfinished command may take the first byte as its data.
        self.flash.write(0, &[0xff]);
        self.flash.write(0, &[0xff]);
        self.open_gate();
        self.ram.memory().read_slice(&mut content, GuestAddress(FLASH)).unwrap();
        let disk = fs::read(self.directory.path().join("nvram")).unwrap();
        let (stored, rest) = disk[HEADER_BYTES..].split_at(content.len());
        assert!(is_edited || stored == content, "a write that has ended is not on the disk");
        assert!(rest == vec![0; rest.len()], "the flash has written outside its store");
        true
    }
}
