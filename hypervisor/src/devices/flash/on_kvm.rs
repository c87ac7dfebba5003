//! These tests act as OVMF's flash driver.

use std::os::unix::fs::FileExt;
use std::time::Duration;

use bellwether_memory::GuestRam;
use bellwether_statefile::Section;
use bellwether_types::vm::{DiskSpec, Hardware, MachineType, NVRAM_BYTES};
use ruzstd::decoding::StreamingDecoder;
use tempfile::NamedTempFile;

use super::*;
use crate::base::barrier::Barrier;
use crate::base::gate::{Gate, Hold};
use crate::base::layout;
use crate::devices::block::{Backend, Block, Caching, Disk, DiskFaults, Mirror, OldContent};
use crate::devices::nvram::Area;
use crate::devices::saved::{decode, encode};

/// A VM that is about to boot. Its flash holds a template of the UEFI variable store.
struct Rig {
    flash: Flash,
    nvram: Nvram,
    block: Arc<Block>,
    faults: Arc<DiskFaults>,
}

fn blank_disk() -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    file.as_file().set_len(NVRAM_BYTES).unwrap();
    file
}

fn template() -> Vec<u8> {
    let mut template = vec![0xff; VARIABLES_BYTES as usize];
    template[40..44].copy_from_slice(b"_FVH");
    template
}

impl Rig {
    fn new(file: &NamedTempFile) -> Self {
        let pc = Hardware { machine: MachineType::Pc1, ..Default::default() };
        let ram = GuestRam::with_regions(&layout::memory_regions(2 << 20, &pc).unwrap()).unwrap();
        let (memory, faults) = (ram.memory().clone(), DiskFaults::new(Arc::default()));
        memory.write_slice(&template(), GuestAddress(FLASH)).unwrap();
        let spec: DiskSpec = format!("path={},format=raw", file.path().display()).parse().unwrap();
        let disk = Disk::open(0, &spec, Caching::UntilFlush).unwrap();
        let backend = Backend::new(disk, spec.options.cache);
        let block = Block::with_inbox(backend, &spec.options, memory.clone(), Arc::clone(&faults));
        let block = Arc::new(block.unwrap());
        let found = Arc::clone(&block);
        let nvram = Nvram::new(move || Some(Arc::clone(&found)), Arc::clone(&faults));
        let vm = Arc::new(Vm::new(&Arc::new(ram)).unwrap());
        Self { flash: Flash::new(vm, memory, Some(nvram.clone())), nvram, block, faults }
    }

    fn running(file: &NamedTempFile) -> Self {
        let rig = Self::new(file);
        rig.flash.load().unwrap().unwrap();
        rig.open(Hold::NotStarted);
        rig
    }

    fn gate(&self) -> &Gate {
        self.faults.gate()
    }

    fn open(&self, hold: Hold) {
        self.gate().release(hold);
        self.flash.wake();
    }

    fn send(&self, offset: u64, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.flash.write(offset, &[*byte]));
    }

    fn program(&self, offset: u64, data: &[u8]) {
        (offset..).zip(data).for_each(|(offset, byte)| self.send(offset, &[PROGRAM, *byte]));
        self.send(offset, &[READ_ARRAY]);
    }

    fn byte(&self, offset: u64) -> u8 {
        let mut byte = [0];
        self.flash.read(offset, &mut byte);
        byte[0]
    }
}

/// The variable store that a VM would load if it booted after a power cut at this moment.
fn after_power_cut(file: &NamedTempFile) -> Vec<u8> {
    Rig::new(file).flash.load().unwrap().unwrap()
}

fn refusal(file: &NamedTempFile) -> String {
    Rig::new(file).flash.load().unwrap_err().to_string()
}

#[test]
fn ovmf_detects_flash() {
    let rig = Rig::running(&blank_disk());
    rig.program(16, &[0x8d]);
    rig.send(16, &[READ_STATUS]);
    assert_eq!(rig.byte(16), STATUS_READY);
    let replies = [CLEAR_STATUS, READ_STATUS, READ_ARRAY].map(|command| {
        rig.send(16, &[command]);
        rig.byte(16)
    });
    assert_eq!(replies, [0x8d, 0, 0x8d]);
}

#[test]
fn a_write_is_persisted_at_once_and_an_erase_with_the_next_write() {
    let file = blank_disk();
    let rig = Rig::running(&file);
    rig.program(BLOCK - 2, b"boot");
    assert_eq!(&after_power_cut(&file)[BLOCK_BYTES - 2..][..4], b"boot");
    rig.send(7, &[ERASE, CONFIRM]);
    assert_eq!([rig.byte(40), rig.byte(BLOCK - 1), rig.byte(BLOCK)], [0xff, 0xff, b'o']);
    assert_eq!(&after_power_cut(&file)[BLOCK_BYTES - 2..][..4], b"boot");
    rig.program(40, b"_FVH");
    assert_eq!(&after_power_cut(&file)[BLOCK_BYTES - 2..][..4], b"\xff\xffot");
}

#[test]
fn a_write_that_the_gate_interrupts_is_completed_by_the_next_runner() {
    let file = blank_disk();
    let source = Rig::running(&file);
    source.gate().hold(Hold::Save);
    source.program(100, b"x");
    assert_eq!(after_power_cut(&file), template());
    let target = Rig::new(&file);
    let memory = source.flash.content(0, VARIABLES_BYTES).unwrap();
    target.flash.memory.write_slice(&memory, GuestAddress(FLASH)).unwrap();
    target.flash.restore(&source.flash.save()).unwrap();
    target.open(Hold::NotStarted);
    assert_eq!(after_power_cut(&file)[100], b'x');
}

#[test]
fn nothing_is_written_without_a_permit() {
    let file = blank_disk();
    let rig = Rig::running(&file);
    let faults = Arc::downgrade(&rig.faults);
    // Close the gate as the lease thread would, just after the deadline.
    rig.gate().set_permit(Box::new(move || {
        faults.upgrade().unwrap().gate().hold(Hold::Lease);
        false
    }));
    rig.program(100, b"x");
    assert_eq!((after_power_cut(&file), rig.flash.save().pending), (template(), vec![0]));
}

#[test]
fn flash_writes_are_tracked_by_checkpoints_and_disk_migrations() {
    let (file, copy) = (blank_disk(), NamedTempFile::new().unwrap());
    let rig = Rig::running(&file);
    let (disk, mirror) = (rig.block.disk(), Arc::new(Mirror::new(0)));
    let old = Arc::new(OldContent::new(copy.reopen().unwrap(), NVRAM_BYTES).unwrap());
    disk.keep_old(Some(Arc::clone(&old)));
    disk.set_mirror(Some(Arc::clone(&mirror)));
    rig.program(100, b"x");
    old.complete(disk.file(), |_| true).unwrap();
    assert_eq!((after_power_cut(&copy), after_power_cut(&file)[100]), (template(), b'x'));
    assert!(mirror.ask() > 0);
}

#[test]
fn a_storage_error_pauses_the_guest_until_the_storage_works() {
    let file = blank_disk();
    let rig = Rig::running(&file);
    file.as_file().set_len(0).unwrap();
    let outcome = rig.flash.nvram.as_ref().unwrap().read(Area::Tpm, 0, &mut [0; BLOCK_BYTES]);
    assert_eq!(outcome.unwrap_err().kind(), ErrorKind::WouldBlock);
    assert!(rig.gate().is_held(Hold::DiskError) && rig.faults.reason().starts_with("a read of"));
    file.as_file().set_len(NVRAM_BYTES).unwrap();
    assert!(rig.gate().wait_open_within(Duration::from_secs(60)));
}

#[test]
fn a_late_nvram_load_replaces_the_template_or_pauses_the_guest_if_damaged() {
    let file = blank_disk();
    Rig::running(&file).program(100, b"x");
    let start_late = || {
        let rig = Rig::new(&file);
        rig.gate().hold(Hold::Lease);
        assert_eq!(rig.flash.load().unwrap(), None);
        rig.gate().release(Hold::NotStarted);
        rig.open(Hold::Lease);
        rig
    };
    assert_eq!(start_late().byte(100), b'x');
    file.as_file().write_all_at(b"?", 0).unwrap();
    assert!(start_late().faults.reason().contains("damaged"));
}

#[test]
fn a_bad_disk_is_refused_and_an_unfinished_format_is_repeated() {
    let file = blank_disk();
    let put = |offset, bytes: &[u8]| file.as_file().write_all_at(bytes, offset).unwrap();
    put(BLOCK, &[7; 100]);
    drop(Rig::running(&file));
    assert_eq!(after_power_cut(&file), template());
    put(BLOCK + 40, b"?");
    assert!(refusal(&file).contains("zero its first 4096 bytes"));
    put(8, &[2]);
    assert!(refusal(&file).contains("format version 2"));
    file.as_file().set_len(NVRAM_BYTES / 2).unwrap();
    assert!(refusal(&file).contains("4 MiB of zeros"));
}

fn golden_disk(name: &str) -> NamedTempFile {
    let path = format!("{}/{name}", env!("CARGO_MANIFEST_DIR"));
    let mut golden = StreamingDecoder::new(std::fs::File::open(path).unwrap()).unwrap();
    let mut file = NamedTempFile::new().unwrap();
    io::copy(&mut golden, &mut file).unwrap();
    file
}

#[test]
fn nvram_disk_of_release_0_2_is_read_completely() {
    let file = golden_disk("../tests/golden/8eba4d6d/nvram.zst");
    let (disk, store) = (std::fs::read(&file).unwrap(), after_power_cut(&file));
    assert!(store.len() == 0x84000 && disk[4096..].starts_with(&store));
}

/// The release was given a pattern in place of OVMF's code, so that the file is small.
#[test]
fn the_firmware_that_release_0_3_kept_is_read_completely() {
    let file = golden_disk("../tests/golden/6b261094/nvram.zst");
    let wanted = kept::Wanted { secure_boot: false, is_kept: true };
    let found = kept::choose(&Rig::running(&file).nvram, wanted, Some(&template())).unwrap();
    let mut code = Vec::from_iter((0..2400 << 10).map(|at: u32| (at % 251) as u8));
    code.resize(layout::CODE_BYTES as usize - 16, 0xff);
    code[40..44].copy_from_slice(b"_FVH");
    code.extend([0xf4; 16]);
    assert!(found.code == code);
}

/// The golden file is an NVRAM disk that OVMF 2022.11 wrote during a first boot.
#[test]
fn the_golden_disk_has_only_the_boot_entry_that_ovmf_made() {
    let file = golden_disk("tests/golden/devices/uefi-nvram.v1.zst");
    let (store, name) = (after_power_cut(&file), b"B\0o\0o\0t\x000\x000\x000\x000\0");
    assert!(store.windows(name.len()).any(|found| found == name));
    assert!(!crate::devices::flash::ovmf::variables::has_guest_entry(&store));
}

#[test]
fn the_golden_state_is_restored_and_one_with_an_impossible_block_is_refused() {
    let bytes = include_bytes!("../../../tests/golden/devices/flash.v1").to_vec();
    let golden = Section { kind: "flash".into(), version: 1, bytes };
    let (flash, state) = (Rig::new(&blank_disk()).flash, decode::<FlashV1>(&golden).unwrap());
    let (mode, stored, pending) = (Mode::Status, Stored::Formatted, vec![65, 0]);
    assert_eq!(state, FlashV1 { mode, status: STATUS_READY, stored, pending, is_due: true });
    flash.restore(&state).unwrap();
    assert_eq!(encode(None, &flash.save()).unwrap().bytes, golden.bytes);
    assert!(flash.restore(&FlashV1 { pending: vec![BLOCKS as u8], ..state }).is_err());
}

#[test]
fn a_kept_firmware_outlasts_the_tpm_and_lost_keys_until_it_is_updated() {
    let file = blank_disk();
    let rig = Rig::running(&file);
    let plain = crate::devices::flash::ovmf::Ovmf::installed(false).unwrap().variables;
    let choose = |is_kept| {
        kept::choose(&rig.nvram, kept::Wanted { secure_boot: true, is_kept }, Some(&plain))
    };
    // It is large enough to lie in all three ranges.
    let mut code = Vec::from_iter((0..2400 << 10).map(|at: u32| (at % 251) as u8));
    code.resize(layout::CODE_BYTES as usize, 0xff);
    kept::write(&rig.nvram, &code, true).unwrap();
    for copy in [0, 1 << 20] {
        rig.nvram.write(Area::Tpm, copy, &vec![1; 512 << 10]).unwrap();
    }
    let found = choose(true).unwrap();
    assert!(
        found.code == code && crate::devices::flash::ovmf::variables::has_keys(&found.variables)
    );

    rig.nvram.write(Area::Tpm, 512 << 10, &[0; 4096]).unwrap();
    assert!(choose(true).is_err_and(|it| it.to_string().contains("--update-firmware")));
    let updated = choose(false).unwrap().code;
    assert!(updated != code && choose(true).unwrap().code == updated);
}

#[test]
fn a_write_waits_until_the_standby_has_it() {
    let file = blank_disk();
    let rig = Rig::running(&file);
    let barrier = &rig.gate().barrier;
    barrier.cut();
    rig.program(100, b"x");
    for step in [Barrier::acknowledge, Barrier::cut] {
        step(barrier);
        assert!(!rig.gate().is_open());
        assert_eq!(after_power_cut(&file), template());
    }
    barrier.acknowledge();
    assert!(rig.gate().is_open());
    rig.flash.wake();
    assert_eq!(after_power_cut(&file)[100], b'x');
}
