//! Tests the registers of the AHCI controller, and the commands of a SATA disk.

use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bellwether_vmm::devices::block::Block;
use bellwether_vmm::devices::pci::PciDevice;
use tempfile::NamedTempFile;

use super::hba::*;

pub const MIB: u64 = 1 << 20;
/// The port of the disk in slot 0.
pub const PORT: u64 = 1;
pub const ABORTED: u8 = 0x04;
const NOT_FOUND: u8 = 0x10;
const SIG: u64 = 0x24;
const SSTS: u64 = 0x28;
const SCTL: u64 = 0x2c;

/// Creates an image in the build directory, because a temporary directory may lack direct I/O.
pub fn image(bytes: u64) -> NamedTempFile {
    let image = NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    image.as_file().set_len(bytes).unwrap();
    image
}

pub fn read(image: &NamedTempFile, sector: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    image.as_file().read_exact_at(&mut bytes, sector * 512).unwrap();
    bytes
}

/// Starts a controller with one SATA disk. `words` are additional options for the disk.
pub fn started(image: &NamedTempFile, words: &str) -> (Hba, Arc<Block>) {
    let hba = Hba::new();
    let disk = hba.attach(image.path(), &format!("bus=sata{words}"));
    hba.initialise();
    (hba, disk)
}

fn identify(hba: &Hba) -> Vec<u16> {
    let data = hba.ask(PORT, &ata(IDENTIFY, 0, 0, 0)).unwrap();
    assert_eq!(data.iter().fold(0u8, |sum, byte| sum.wrapping_add(*byte)), 0, "the checksum");
    data.chunks(2).map(|word| u16::from_le_bytes([word[0], word[1]])).collect()
}

fn sectors(words: &[u16]) -> u64 {
    words[100..104].iter().rev().fold(0, |number, word| number << 16 | u64::from(*word))
}

#[test]
fn only_ports_with_a_device_are_implemented() {
    let image = image(MIB);
    let (hba, _disk) = started(&image, ",slot=15");
    assert_eq!((hba.global(PI), hba.global(0) & 0x1f), (1 << 16 | 1, 16));
    assert_eq!([0, 1, 16].map(|port| hba.get(port, SIG)), [0xeb14_0101, 0, 0x101]);
    assert_eq!([0, 1, 16].map(|port| hba.get(port, SSTS) & 0xf), [3, 0, 3]);
    assert_eq!(hba.ask(16, &ata(READ_DMA_EXT, 0, 0, 1)), Ok(vec![0; 512]));
}

#[test]
fn identify_describes_the_disk_and_ends_like_a_pio_command() {
    let image = image(200 << 30);
    let (hba, _disk) = started(&image, ",serial=data");
    let words = identify(&hba);
    let serial = Vec::from_iter(words[10..20].iter().flat_map(|word| word.to_be_bytes()));
    assert_eq!(serial, format!("{:20}", "data").as_bytes());
    assert_eq!((sectors(&words), &words[60..62]), (400 << 20, &[0xffff, 0x0fff][..]));
    assert_eq!((words[75], words[85] & 0x20, words[169]), (31, 0x20, 1), "NCQ, cache and TRIM");
    let fis = hba.bytes(Hba::list(PORT) + 0x420, 16);
    assert_eq!((hba.get(PORT, IS) & 2, fis[0], fis[15]), (2, 0x5f, 0x50));
    assert_eq!(hba.execute(PORT, &ata(0xef, 0x82, 0, 0), &[]), Ok(()));
    assert_eq!(hba.execute(PORT, &ata(0xef, 0x03, 0, 0x45), &[]), Ok(()));
    let words = identify(&hba);
    assert_eq!((words[85] & 0x20, words[88]), (0, 0x207f), "no cache, and UDMA 5");
}

#[test]
fn the_interrupt_is_raised_until_it_is_acknowledged_and_can_be_masked() {
    let image = image(MIB);
    let (hba, _disk) = started(&image, "");
    assert!(!hba.ahci.is_interrupting());
    assert_eq!(hba.execute(PORT, &ata(0xea, 0, 0, 0), &[]), Ok(()));
    assert_eq!((hba.ahci.is_interrupting(), hba.global(8)), (true, 1 << PORT));
    for is_disabled in [true, false] {
        hba.ahci.config_write(5, &[u8::from(is_disabled) << 2]);
        assert_eq!(hba.ahci.is_interrupting(), !is_disabled);
    }
    hba.set(PORT, IS, !0);
    assert_eq!((hba.ahci.is_interrupting(), hba.global(8)), (false, 0));
}

#[test]
fn each_kind_of_write_is_read_back() {
    let image = image(200 << 30);
    let (hba, _disk) = started(&image, "");
    let short = [(0x30, 0x20), (0xc5, 0xc4), (0xca, 0xc8)].map(|pair| (pair, 0xab_cdef));
    let long = [(0x34, 0x24), (0x39, 0x29), (0x35, 0x25), (0x3d, 0x25)].map(|it| (it, 0x1234_5678));
    for ((write, read_back), lba) in short.into_iter().chain(long) {
        hba.put(DATA, &[write; 1024]);
        assert_eq!(hba.execute(PORT, &ata(write, 0, lba, 2), &[(DATA, 1024)]), Ok(()));
        assert_eq!(read(&image, lba, 1024), [write; 1024]);
        hba.put(DATA, &[0; 1024]);
        assert_eq!(hba.ask(PORT, &ata(read_back, 0, lba, 2)), Ok(vec![write; 1024]));
    }
    // Repeat the last write command with a 28-bit LBA, and with a CHS address (cylinder 1, head 2, sector 3).
    for (address, device, lba) in [(5, 0x43, 0x300_0005), (0x103, 2, (16 + 2) * 63 + 2)] {
        let mut table = ata(0xca, 0, address, 1);
        table[7] = device;
        assert_eq!(hba.execute(PORT, &table, &[(DATA, 512)]), Ok(()));
        assert_eq!(read(&image, lba, 512), [0x3d; 512]);
    }
}

#[test]
fn a_buffer_can_be_65535_unaligned_pieces() {
    let image = image(MIB);
    let (hba, _disk) = started(&image, "");
    let mut prds = Vec::from_iter((0..0xffff).map(|index| (DATA + 2 + 6 * index, 2)));
    prds[0xfffe].1 = 4;
    let memory = Vec::from_iter((0..6 << 16).map(|at: u32| (at % 251) as u8));
    hba.put(DATA, &memory);
    let gathered =
        || Vec::from_iter(prds.iter().flat_map(|(at, len)| hba.bytes(*at, *len as usize)));
    let expected = gathered();
    // A count of 0 means 256 sectors.
    assert_eq!(hba.execute(PORT, &ata(0xca, 0, 3, 0), &prds), Ok(()));
    assert!(read(&image, 3, 128 << 10) == expected);
    hba.put(DATA, &vec![0; memory.len()]);
    assert_eq!(hba.execute(PORT, &ata(0xc8, 0, 3, 0), &prds), Ok(()));
    assert!(gathered() == expected);
}

#[test]
fn all_32_tags_are_queued_together() {
    for words in ["", ",cache=host"] {
        let image = image(MIB);
        let (hba, _disk) = started(&image, words);
        for slot in 0..32 {
            hba.put(DATA + 4096 * slot, &[slot as u8 + 1; 4096]);
            hba.prepare_queued(PORT, slot, WRITE_QUEUED, 8 * slot);
        }
        hba.issue_queued(PORT, !0);
        assert_eq!((hba.get(PORT, CI), hba.wait(PORT), hba.get(PORT, IS)), (0, Ok(()), 8));
        (0..32).for_each(|slot| hba.prepare_queued(PORT, slot, READ_QUEUED, 8 * (31 - slot)));
        hba.issue_queued(PORT, !0);
        assert_eq!(hba.wait(PORT), Ok(()));
        for slot in 0..32 {
            assert_eq!(hba.bytes(DATA + 4096 * slot, 4096), [32 - slot as u8; 4096]);
        }
    }
}

#[test]
fn a_failed_queued_command_is_named_in_the_error_log() {
    let image = image(MIB);
    let (hba, _disk) = started(&image, "");
    hba.prepare_queued(PORT, 2, READ_QUEUED, 0);
    hba.prepare_queued(PORT, 5, READ_QUEUED, 2041);
    hba.issue_queued(PORT, 1 << 2 | 1 << 5);
    assert_eq!(hba.wait(PORT), Err(NOT_FOUND));
    let log = hba.ask(PORT, &ata(0x2f, 0, 0x10, 1)).unwrap();
    assert_eq!(log[..6], [5, 0, 0x41, NOT_FOUND, 0xf9, 0x07]);
}

#[test]
fn trim_discards_its_ranges_if_the_disk_offers_it() {
    for (words, outcome, left) in [("", Ok(()), 0), (",discard=ignore", Err(ABORTED), 7)] {
        let image = image(0);
        image.as_file().write_all_at(&[7; 3 * 4096], 0).unwrap();
        let (hba, _disk) = started(&image, words);
        hba.put(DATA, &[8u64 << 48, 999, 8 << 48 | 16].map(u64::to_le_bytes).concat());
        assert_eq!(hba.execute(PORT, &ata(0x06, 1, 0, 1), &[(DATA, 512)]), outcome);
        assert_eq!([0, 8, 16].map(|sector| read(&image, sector, 1)[0]), [left, 7, left]);
        assert_eq!(identify(&hba)[169], u16::from(outcome.is_ok()));
    }
}

#[test]
fn bad_commands_fail_and_change_nothing() {
    let image = image(MIB);
    let (hba, _disk) = started(&image, "");
    hba.put(DATA, &[7; 1024]);
    let mut no_command = ata(WRITE_DMA_EXT, 0, 0, 1);
    no_command[0] = 0x46;
    for (what, table, buffer, error) in [
        ("unknown", ata(0xb0, 0, 0, 0), DATA, ABORTED),
        ("for a CD drive", ata(0xa1, 0, 0, 0), DATA, ABORTED),
        ("another kind of FIS", no_command, DATA, ABORTED),
        ("beyond the end", ata(WRITE_DMA_EXT, 0, 2047, 2), DATA, NOT_FOUND),
        ("longer than its buffer", ata(WRITE_DMA_EXT, 0, 0, 3), DATA, ABORTED),
        ("queued without PxSACT", ata(WRITE_QUEUED, 1, 0, 0), DATA, ABORTED),
        ("outside memory", ata(WRITE_DMA_EXT, 0, 0, 2), u64::MAX - 1, ABORTED),
    ] {
        assert_eq!(hba.execute(PORT, &table, &[(buffer, 1024)]), Err(error), "{what}");
    }
    // A command table outside guest memory halts the port, and later commands stay pending.
    hba.put(Hba::list(PORT) + 8, &RAM.to_le_bytes());
    hba.prepare(PORT, 1, &ata(WRITE_DMA_EXT, 0, 0, 1), &[(DATA, 512)]);
    hba.set(PORT, CI, 3);
    assert_eq!((hba.get(PORT, IS), hba.get(PORT, CI)), (HOST_BUS_ERROR, 3));
    hba.restart(PORT);
    assert_eq!(hba.ask(PORT, &ata(READ_DMA_EXT, 0, 0, 8)), Ok(vec![0; 4096]));

    let (hba, _disk) = started(&image, ",readonly");
    assert_eq!(hba.ask(PORT, &ata(WRITE_DMA_EXT, 0, 0, 1)), Err(ABORTED));
    assert_eq!(hba.ask(PORT, &ata(0xea, 0, 0, 0)), Ok(vec![]));
}

#[test]
fn a_comreset_and_a_soft_reset_send_the_signature() {
    let image = image(MIB);
    let (hba, _disk) = started(&image, "");
    let fis = Hba::list(0) + 0x440;
    let assert_signature = || {
        assert_eq!(hba.bytes(fis, 7), [0x34, 0, 0, 1, 1, 0x14, 0xeb]);
        assert_eq!((hba.get(0, SSTS), hba.get(0, TFD)), (0x133, 0x100));
        hba.put(fis, &[0; 20]);
    };
    assert_signature();
    hba.set(0, SCTL, 0x301);
    assert_eq!((hba.get(0, SSTS), hba.get(0, TFD) & 0x80), (0, 0x80));
    hba.set(0, SCTL, 0x300);
    assert_signature();
    for (control, status) in [(4, 0x80), (0, 0)] {
        let mut table = [0; 0x50];
        (table[0], table[15]) = (0x27, control);
        assert_eq!((hba.execute(0, &table, &[]), hba.get(0, TFD) & 0xff), (Ok(()), status));
    }
    assert_signature();
}

#[test]
fn a_new_size_is_reported_once_the_driver_has_stopped_the_disk() {
    let image = image(MIB);
    let (hba, disk) = started(&image, "");
    assert_eq!(sectors(&identify(&hba)), 2048);
    disk.resize(2 * MIB).unwrap();
    [1, 0].into_iter().for_each(|control| hba.set(PORT, SCTL, control));
    assert_eq!(sectors(&identify(&hba)), 2048, "error recovery must see the old size");
    assert_eq!(hba.execute(PORT, &ata(0xe0, 0, 0, 0), &[]), Ok(()));
    assert_eq!(sectors(&identify(&hba)), 4096);
    assert_eq!(hba.ask(PORT, &ata(READ_DMA_EXT, 0, 4095, 1)), Ok(vec![0; 512]));
}
