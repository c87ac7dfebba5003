//! Change sets and overlays. The mover's tests apply change sets to disks.

use std::fs::File;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, MetadataExt};

use bellwether_import::changes::{ChangeSet, Overlay, Ranges, StoredChanges};

use crate::{Bench, assert_refused};

#[test]
fn an_overlay_gives_the_ranges_that_were_written_or_zeroed() {
    let bench = Bench::new();
    bench.sh("truncate -s +512 disk.raw; qemu-img create -f qcow2 -b disk.raw -F raw top
        qemu-io -c 'write -P 1 1k 512' -c 'write -z 2M 128k' -c 'write -P 2 3M 512' top
        qemu-img convert -O raw top expected");
    let overlay = Overlay::open(&bench.job, File::open(bench.path("top")).unwrap()).unwrap();
    let end = (3 << 20) + 512;
    assert_eq!(overlay.ranges().all(), [0..64 << 10, 2 << 20..2176 << 10, 3 << 20..end]);
    let mut disk = std::fs::read(bench.path("disk.raw")).unwrap();
    for range in overlay.ranges().all() {
        disk[range.start as usize..range.end as usize].fill(0);
    }
    let base = File::open(bench.path("disk.raw")).unwrap();
    let read = overlay.read(
        &bench.job,
        |offset, into| base.read_exact_at(into, offset),
        |offset, data| {
            disk[offset as usize..][..data.len()].copy_from_slice(data);
            ControlFlow::Continue(())
        },
    );
    assert!(read.unwrap().is_continue());
    assert!(disk == std::fs::read(bench.path("expected")).unwrap());
}

/// Stores a change set for a disk of 1 TiB that becomes zeros, but for one sector.
fn store(bench: &Bench) -> File {
    let set = ChangeSet::new(vec![Ranges::whole(1 << 40)]);
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(true);
    let file = options.open(bench.path("changes")).unwrap();
    file.set_len(set.bytes()).unwrap();
    let produced = set.produce(
        |_, _, visit| Ok(visit(1 << 30, &[1; 512])),
        |offset, data| {
            file.write_all_at(data, offset).unwrap();
            ControlFlow::Continue(())
        },
    );
    assert!(produced.unwrap().is_continue());
    file
}

#[test]
fn zeros_take_no_space_in_a_change_set() {
    let bench = Bench::new();
    let file = store(&bench);
    assert!(file.metadata().unwrap().blocks() < 1024);
    let mut extents = Vec::new();
    let read = StoredChanges::open(&bench.job, file).unwrap().read(&bench.job, 0, |at, data| {
        extents.push((at, data[511], data.iter().filter(|byte| **byte != 0).count()));
        ControlFlow::Continue(())
    });
    assert!(read.unwrap().is_continue());
    assert_eq!(extents, [(1 << 30, 1, 512)]);
}

#[test]
fn a_damaged_change_set_is_refused() {
    let bench = Bench::new();
    for (offset, byte, refusal) in [
        (0, 0, "does not begin as one"),
        (8, 2, "has version 2"),
        (12, 17, "too many disks"),
        (16, 1, "invalid size"),
        (27, 1, "too many ranges"),
        (32, 1, "not aligned"),
        (45, 2, "beyond its disk"),
        (33, 16, "size does not fit"),
        (4096 + (1 << 30), 0, "checksum is wrong"),
        (1 << 35, 1, "checksum is wrong"),
    ] {
        let file = store(&bench);
        file.write_all_at(&[byte], offset).unwrap();
        assert_refused(StoredChanges::open(&bench.job, file), refusal);
    }
    let file = store(&bench);
    file.set_len(40).unwrap();
    assert_refused(StoredChanges::open(&bench.job, file), "ends within its table");
}
