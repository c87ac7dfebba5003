//! Which file a name leads to.

use std::path::Path;

use bellwether_import::Error;

use super::streamed;
use crate::{Bench, assert_refused};

#[track_caller]
fn assert_found(bench: &Bench, file: &str, directories: &[&str], expected: &str) {
    let found = bench.open_below(&[file], directories).unwrap().found();
    assert_eq!(Path::new(&found[0].path), bench.path(expected), "{file}");
}

#[test]
fn the_longest_suffix_wins_and_then_the_same_letter_case() {
    let bench = Bench::new();
    bench.sh("mkdir -p a/ds1/web a/ds2/web b
        truncate -s 1k a/ds1/web/x a/ds2/web/x b/x b/y b/Y b/Übung");
    for (file, expected) in [
        ("/vmfs/volumes/ds2/web/x", "a/ds2/web/x"),
        ("[ds1] web/x", "a/ds1/web/x"),
        ("[other] web/x", "b/x"),
        ("D:/DS1/Web/X", "a/ds1/web/x"),
        ("D:x", "b/x"),
        ("../../ds1/other/../web/./x", "a/ds1/web/x"),
        ("y", "b/y"),
        ("Y", "b/Y"),
        ("übung", "b/Übung"),
    ] {
        assert_found(&bench, file, &["missing", "disk.raw", "b", "a"], expected);
    }
    assert_found(&bench, "/vmfs/volumes/ds2/web/x", &["a/ds1/web", "a/ds2/web"], "a/ds2/web/x");
}

#[test]
fn an_ambiguous_name_is_never_guessed() {
    let bench = Bench::new();
    bench.sh("mkdir a b; truncate -s 1k a/x b/x a/Case a/CASE; ln -s a again");
    assert_refused(bench.open_below(&["/srv/x"], &["a", "b"]), "could be");
    assert_refused(bench.open_below(&["case"], &["a"]), "could be");
    assert_found(&bench, "x", &["a", "again", "a"], "a/x");
    let twice = bench.open_below(&["[ds1] web/x", "[ds2] web/x"], &["a"]);
    assert_refused(twice, "for both the disks `scsi0` and `scsi1`");
}

#[test]
fn two_disks_may_share_a_base_but_nothing_that_one_writes() {
    let bench = Bench::new();
    bench.sh("for top in one two; do qemu-img create -f qcow2 -b disk.raw -F raw $top; done
        qemu-img create -f vmdk -o subformat=monolithicFlat a.vmdk 1M; cp a.vmdk b.vmdk");
    assert_eq!(bench.open_below(&["one", "two"], &[""]).unwrap().found().len(), 2);
    assert_refused(bench.open_below(&["one", "disk.raw"], &[""]), "for both");
    assert_refused(bench.open_below(&["a.vmdk", "b.vmdk"], &[""]), "`a-flat.vmdk` in");
}

#[test]
fn no_name_leads_outside_the_directories_or_to_a_special_file() {
    let bench = Bench::new();
    bench.sh("mkdir in in/directory; cd in; ln -s ../disk.raw link; ln -s .. up; mkfifo fifo");
    let outside = bench.path("disk.raw").display().to_string();
    for name in ["../disk.raw", &outside, "link", "up/disk.raw", "fifo", "directory", ".."] {
        let Err(error) = bench.open_below(&[name], &["in"]) else { panic!("{name} was opened") };
        assert!(matches!(error, Error::DiskNotFound { .. }), "{name}: {error}");
        for make in [
            format!("qemu-img create -u -f qcow2 -b {name} -F raw in/x 3M"),
            format!("printf '# Disk DescriptorFile\\nRW 8 FLAT \"{name}\" 0\\n' > in/x"),
        ] {
            bench.sh(&make);
            assert_refused(bench.open_below(&["x"], &["in"]), "`x` needs the");
        }
    }
}

#[test]
fn a_missing_disk_is_named_with_its_file_and_the_directories() {
    let bench = Bench::new();
    let directory = bench.path("a").display().to_string();
    let cause = format!("the file `/srv/x` of the disk `scsi0` is not below `{directory}`; give");
    assert_refused(bench.open_below(&["/srv/x"], &["a"]), &cause);
    assert_refused(bench.open_below(&[""], &[]), "--disk-dir");
}

#[test]
fn a_name_in_an_image_is_first_relative_to_that_image() {
    let bench = Bench::new();
    bench.sh("mkdir -p a/100 a/200 b/100; cp disk.raw a/100/x; truncate -s 3M b/100/x
        qemu-img create -f qcow2 -b ../100/x -F raw a/200/x
        qemu-img create -u -f qcow2 -b /gone/x -F raw a/200/moved 3M");
    for directories in [&["b", "a"][..], &["b/100", "a/100", "a/200"]] {
        assert!(streamed(&bench.open_below(&["200/x"], directories).unwrap()) == bench.disk);
    }
    assert!(streamed(&bench.open_below(&["200/moved"], &["a", "a/100"]).unwrap()) == bench.disk);
}

#[test]
fn a_missing_extent_is_not_replaced_by_that_of_another_vm() {
    let bench = Bench::new();
    bench.sh("mkdir a b; qemu-img create -f vmdk -o subformat=monolithicFlat a/x.vmdk 1M
        mv a/x-flat.vmdk b");
    assert_refused(bench.open_below(&["x.vmdk"], &["a", "b"]), "not a file in its directory");
}
