//! Fuzzes the AHCI controller with a CD, a disk and a read-only disk. Each command must complete, or its port must be
//! stopped.

use std::fs;
use std::sync::Arc;

use bellwether_test_support::wait::eventually;
use bellwether_vmm::devices::ahci::PortV1;
use bellwether_vmm::devices::block::{Block, DiskController};
use bellwether_vmm::devices::pci::PciDevice;
use bellwether_vmm::devices::saved::{SavedDevice, decode, encode};
use tempfile::TempDir;

use crate::Target;
use crate::hba::{CI, DATA, Hba, IDENTIFY, SACT, Table, ata, iso, packet};
use crate::input::{Input, Seed, put};

const COMMAND: u64 = 0;
const SETTLE: u64 = 1;
const RESTART: u64 = 2;
const REGISTER: u64 = 3;
const CONFIGURE: u64 = 4;
const MEMORY: u64 = 5;
const MEDIUM: u64 = 6;
const MIGRATE: u64 = 7;
const FORGE_STATE: u64 = 8;
const STEPS_MAX: usize = 32;
const PORTS: usize = 3;

pub struct Controller {
    hba: Hba,
    /// The disks by port, with their initial contents.
    disks: Vec<(Arc<Block>, Vec<u8>)>,
    has_cd: bool,
    _directory: TempDir,
}

impl Controller {
    pub fn new() -> Self {
        let (hba, directory) = (Hba::new(), crate::scratch());
        let variants =
            ["bus=cdrom,slot=2", "bus=sata,slot=0", "bus=sata,slot=1,readonly,cache=host"];
        let attach = |(port, words): (usize, &str)| {
            let (path, contents) = (directory.path().join(format!("disk-{port}")), iso(32, 1));
            fs::write(&path, &contents).unwrap();
            (hba.attach(&path, words), contents)
        };
        let disks = variants.into_iter().enumerate().map(attach).collect();
        Self { hba, disks, has_cd: true, _directory: directory }
    }

    /// Performs one step of the input. Returns false if the controller has refused a saved state.
    fn step(&mut self, kind: u64, input: &mut Input<'_>) -> bool {
        let hba = &self.hba;
        match kind {
            COMMAND => self.command(input),
            SETTLE => self.settle(),
            RESTART => hba.restart(input.below(PORTS) as u64),
            REGISTER => {
                let (offset, width) = (input.below(0x1000) as u64, input.pick(&[4, 1, 2, 8]));
                hba.ahci.bar_write(offset, &input.number().to_le_bytes()[..width]);
                hba.ahci.bar_read(offset, &mut [0; 8][..width]);
            }
            CONFIGURE => hba.ahci.config_write(input.number() as u8, &[input.number() as u8]),
            MEMORY => {
                let base = input.pick(&[DATA, Hba::list(0), Hba::list(1)]);
                hba.put(base + input.below(512) as u64, input.bytes());
            }
            MEDIUM => self.change_medium(),
            _ => return self.migrate((kind == FORGE_STATE).then_some(input)),
        }
        true
    }

    fn command(&self, input: &mut Input<'_>) {
        let (port, slot, is_queued) = (input.below(PORTS) as u64, input.below(32), input.below(2));
        let mut table = [0; 0x50];
        put(&mut table, 0, input.bytes());
        put(&mut table, 0x40, input.bytes());
        let count = input.below(9);
        let prd = |_| (DATA.wrapping_add(input.number()), input.number() as u32);
        self.hba.prepare(port, slot as u64, &table, &Vec::from_iter((0..count).map(prd)));
        self.hba.set(port, SACT, (is_queued as u32) << slot);
        self.hba.set(port, CI, 1 << slot);
    }

    fn settle(&self) {
        eventually("a command never ends", || {
            let state = self.hba.ahci.save();
            let is_bus_master = state.config[4] & 4 != 0;
            let is_working = |port: &PortV1| {
                let registers = port.registers;
                let is_link_up = !matches!(registers.link_control & 0xf, 1 | 4);
                let may_run = registers.command & 1 != 0 && is_link_up && !registers.is_halted;
                may_run && registers.issued | registers.queued != 0
            };
            !is_bus_master || !state.ports.iter().any(is_working)
        });
    }

    fn change_medium(&mut self) {
        self.has_cd = !self.has_cd;
        if self.has_cd {
            self.hba.ahci.attach(&self.disks[0].0)
        } else {
            self.hba.ahci.detach(&self.disks[0].0)
        }
    }

    fn migrate(&self, edits: Option<&mut Input<'_>>) -> bool {
        self.hba.pause();
        let state = self.hba.ahci.save();
        assert_eq!(
            self.hba.ahci.restore(&state).map_err(|error| error.to_string()),
            Ok(()),
            "the controller refuses its own state"
        );
        assert_eq!(self.hba.ahci.save(), state, "a migration changes the controller");
        let mut section = encode(None, &state).unwrap();
        edits.into_iter().for_each(|input| input.edit(&mut section.bytes));
        let is_accepted = decode(&section).is_ok_and(|state| self.hba.ahci.restore(&state).is_ok());
        self.hba.resume();
        is_accepted
    }

    /// Checks that the controller works again after a reset. Then writes the initial contents back to the disks.
    fn finish(&mut self) {
        self.settle();
        if !self.has_cd {
            self.change_medium();
        }
        self.hba.initialise();
        assert_eq!(self.hba.ask(1, &ata(IDENTIFY, 0, 0, 0)).map(|data| data.len()), Ok(512));
        for (block, contents) in &self.disks {
            let found = fs::read(block.disk().path()).unwrap();
            assert_eq!(found.len(), contents.len(), "the guest has resized a disk");
            if found != *contents {
                assert!(!block.disk().is_read_only(), "the guest has changed a read-only disk");
                fs::write(block.disk().path(), contents).unwrap();
            }
        }
    }
}

impl Target for Controller {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let seed = |port: u64, table: Table, then: &[u64]| {
            let start = Seed::of(&[COMMAND, port, 0, u64::from(table[2] & 0xfe == 0x60)]);
            let command = start.bytes(&table[..16]).bytes(&table[0x40..0x4c]);
            command.numbers(&[2, 0, 100, 0x1000, 4096]).numbers(then).0
        };
        let opcodes = [0x06, 0x20, 0x25, 0x2f, 0x35, 0x60, 0x61, 0xea, 0xec, 0xef];
        let disk =
            opcodes.map(|opcode| seed(1, ata(opcode, 1, 0, 1), &[MIGRATE, SETTLE, RESTART, 1]));
        let opcodes = [0x03, 0x12, 0x1b, 0x25, 0x28, 0x43, 0x46, 0x4a, 0x51, 0x52, 0x5a, 0xad];
        let cd = opcodes.map(|opcode| {
            seed(0, packet(&[opcode, 1, 0, 0, 0, 1, 0, 0, 2]), &[MEDIUM, SETTLE, MEDIUM])
        });
        let others = Seed::of(&[REGISTER, 0x1ac, 0, 1, CONFIGURE, 4, 2, FORGE_STATE, 0]).0;
        disk.into_iter().chain(cd).chain([others]).collect()
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let input = &mut Input(input);
        self.hba.initialise();
        let pristine = self.hba.ahci.save();
        let mut is_accepted = true;
        for _ in 0..STEPS_MAX {
            let Some(kind) = input.step(FORGE_STATE + 1).filter(|_| is_accepted) else { break };
            is_accepted = self.step(kind, input);
        }
        self.finish();
        self.hba.ahci.restore(&pristine).unwrap();
        is_accepted
    }
}
