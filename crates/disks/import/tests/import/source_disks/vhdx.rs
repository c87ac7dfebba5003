//! Hyper-V's disks and checkpoints.

use bellwether_test_support::vhdx::{
    BAT, HEADERS, METADATA, MIB, REGION_TABLES, UNMAPPED, VhdxFile, ZERO, seal,
};

use super::running::assert_runs;
use super::streamed;
use crate::{Bench, assert_refused};

const STALE: u8 = 0xee;

pub fn save(bench: &Bench, name: &str, file: &VhdxFile) {
    std::fs::write(bench.path(name), &file.bytes).unwrap();
}

#[test]
fn a_disk_with_two_checkpoints_reads_whole() {
    let bench = Bench::new();
    bench.sh("mkdir -p Disks Snapshots");
    for sector in [512, 4096] {
        let mut expected = vec![1; 5 * MIB];
        let mut base = VhdxFile::new(1, 5 << 20, sector);
        for block in 0..5 {
            base.write(block * MIB, &expected[..MIB]);
        }
        // The disk has grown since the first checkpoint, and ends within a block.
        expected.resize(6 * MIB + sector, 0);
        let child = |number| VhdxFile::new(number, (6 * MIB + sector) as u64, sector);
        let mut middle = child(2).with_parent(1, "absolute_win32_path", r"D:\VMs\disks\Web.vhdx");
        let mut top = child(3).with_parent(2, "relative_path", r"..\Snapshots\middle.avhdx");
        middle.set_state(1, ZERO);
        top.set_state(2, UNMAPPED);
        expected[MIB..3 * MIB].fill(0);
        middle.write(3 * MIB, &vec![2; MIB]);
        expected[3 * MIB..4 * MIB].fill(2);
        for (is_top, offset, sectors, value) in [
            (false, 3 * sector, 7, 3),
            (true, 9 * sector, 2, 4),
            (true, 20 * sector, 1, 0),
            (true, 2 * MIB - sector, 1, 5),
            (true, 6 * MIB, 1, 6),
        ] {
            let file = if is_top { &mut top } else { &mut middle };
            file.write_sectors(offset, &vec![value; sectors * sector], STALE);
            expected[offset..offset + sectors * sector].fill(value);
        }
        save(&bench, "Disks/web.vhdx", &base);
        save(&bench, "Snapshots/middle.avhdx", &middle);
        save(&bench, "Disks/top.avhdx", &top);

        let disks = bench.open("D:/VMs/Disks/top.avhdx").unwrap();
        assert!(streamed(&disks) == expected, "sectors of {sector} bytes");
        assert_eq!(disks.found()[0].sector_bytes as usize, sector);
        assert!(streamed(&bench.open("Disks/web.vhdx").unwrap()) == vec![1; 5 * MIB]);
    }
}

#[test]
fn a_disk_with_a_checkpoint_that_the_description_lacks_is_refused() {
    let bench = Bench::new();
    let checkpoint = "Web_6F1C2B9E-53A1-4C0D-9A57-0E6B7D3F8A21.avhdx";
    save(&bench, "web.vhdx", &VhdxFile::new(1, 1 << 20, 512));
    let child = VhdxFile::new(2, 1 << 20, 512).with_parent(1, "relative_path", r".\web.vhdx");
    save(&bench, checkpoint, &child);
    let refusal = bench.open("web.vhdx").err().unwrap().to_string();
    assert!(refusal.contains("export the description again"), "{refusal}");
    assert!(bench.open(checkpoint).is_ok());
    // An abandoned branch is older than the disk.
    bench.sh(&format!("touch -d 2020-01-01 {checkpoint}"));
    assert!(bench.open("web.vhdx").is_ok());
}

/// A chunk covers 4 GiB, and its bitmap's entry shifts the BAT entries of later blocks.
#[test]
fn blocks_after_the_first_chunk_are_found() {
    let bench = Bench::new();
    let far = (4 << 30) + MIB;
    bench.sh(&format!(
        "qemu-img create -f vhdx -o block_size=1M,block_state_zero=on x 5G
        qemu-io -c 'write -P 1 {far} 1k' x"
    ));
    assert_eq!(streamed(&bench.open("x").unwrap())[far + 1023..][..2], [1, 0]);

    let mut base = VhdxFile::new(1, 5 << 30, 512);
    base.write(far, &[1; 1024]);
    let mut top = VhdxFile::new(2, 5 << 30, 512).with_parent(1, "relative_path", r".\base");
    top.write_sectors(far + 512, &[2; 512], STALE);
    save(&bench, "base", &base);
    save(&bench, "top", &top);
    let read = streamed(&bench.open("top").unwrap());
    assert!(read[far..far + 1536] == [[1; 512], [2; 512], [0; 512]].concat());
}

#[test]
fn a_checkpoint_needs_its_own_parent() {
    let bench = Bench::new();
    let child = |number, parent, path| {
        VhdxFile::new(number, 1 << 20, 512).with_parent(parent, "relative_path", path)
    };
    save(&bench, "top", &child(2, 1, "base"));
    assert_refused(bench.open("top"), "needs the parent `base`");
    save(&bench, "base", &VhdxFile::new(9, 1 << 20, 512));
    assert_refused(bench.open("top"), "does not belong to the parent");
    save(&bench, "base", &child(1, 2, "top"));
    assert_refused(bench.open("top"), "loops");
}

#[test]
fn the_newest_valid_header_counts() {
    let bench = Bench::new();
    let mut file = VhdxFile::new(1, 1 << 20, 512);
    file.put(HEADERS[1] + 48, b"log");
    seal(&mut file.bytes);
    save(&bench, "x", &file);
    assert_runs(bench.open("x"), "has a log that is not empty");
    for (copies, refusal) in
        [([HEADERS[1], HEADERS[0]], "no header"), (REGION_TABLES, "no region table")]
    {
        file.put(copies[0] + 1000, b"torn");
        save(&bench, "x", &file);
        bench.open("x").unwrap();
        file.put(copies[1] + 1000, b"torn");
        save(&bench, "x", &file);
        assert_refused(bench.open("x"), refusal);
        file = VhdxFile::new(1, 1 << 20, 512);
    }
}

#[test]
fn damaged_tables_are_refused() {
    let bench = Bench::new();
    let item = |index: usize| METADATA + (64 << 10) + 4096 * index;
    for (at, bytes, refusal) in [
        (REGION_TABLES[0] + 8, &[0xff; 4][..], "too many entries"),
        (REGION_TABLES[0] + 40, &[8, 0, 0, 0], "table is too small"),
        (METADATA + 10, &[0xff; 2], "too many entries"),
        (METADATA + 32, b"unknown", "unknown metadata item"),
        (METADATA + 52, &[0xff; 4], "metadata item is invalid"),
        (item(0), &[0; 4], "block size"),
        (item(1), &[0xff; 8], "virtual size"),
        (item(2), &[0; 4], "sector size"),
        (item(3) + 20, &[0xff; 4], "parent locator"),
        (BAT, &[4], "invalid state"),
        (BAT, &[6], "overlaps the headers"),
        (BAT, &[0xfe; 8], "is incomplete"),
        (BAT, &[7, 0, 0x20], "bitmap is missing"),
    ] {
        let mut file = VhdxFile::new(2, 2 << 20, 512).with_parent(1, "relative_path", "base");
        file.put(at, bytes);
        seal(&mut file.bytes);
        save(&bench, "x", &file);
        assert_refused(bench.open("x"), refusal);
    }
}
