//! Formats and chains.

use std::ops::ControlFlow;

use bellwether_import::Job;

use super::{contents, streamed};
use crate::{Bench, assert_refused};

#[test]
fn every_format_reads_as_qemu_reads_it() {
    let bench = Bench::new();
    for (options, is_streamed, why_not_raw) in [
        ("raw", true, ""),
        ("qcow2", true, "is in the format qcow2"),
        ("qcow2 -c -o compression_type=zstd", true, "is in the format qcow2"),
        ("qcow2 -o extended_l2=on", false, "is in the format qcow2"),
        ("qcow2 -o data_file=x.data", false, "is in the format qcow2"),
        ("vhdx -o block_size=1M", true, "is in the format vhdx"),
        ("vhdx -o subformat=fixed", true, "is in the format vhdx"),
        ("vpc", false, "is in the format vhd"),
        ("vpc -o subformat=fixed", true, "is in the format vhd"),
        ("vdi", false, "is in the format vdi"),
        ("vmdk -o subformat=monolithicFlat", true, ""),
        ("vmdk -o subformat=monolithicSparse", true, "is a sparse VMDK"),
        ("vmdk -o subformat=twoGbMaxExtentSparse", true, "is a sparse VMDK"),
        ("vmdk -o subformat=streamOptimized", false, "is a sparse VMDK"),
    ] {
        bench.sh(&format!("rm -f x*; qemu-img convert -f raw -O {options} disk.raw x"));
        let disks = bench.open("x").unwrap_or_else(|error| panic!("{options}: {error}"));
        let read = if is_streamed { streamed(&disks) } else { contents(&bench.job, &disks) };
        // qemu-img rounds the size of a VHD up.
        assert!(read.starts_with(&bench.disk), "{options}");
        assert!(read.len() == bench.disk.len() || options.starts_with("vpc"), "{options}");
        let found = disks.found().remove(0);
        assert_eq!(found.why_not_raw, why_not_raw);
        assert!(found.stored_bytes > 0);
        if why_not_raw.is_empty() {
            assert!(std::fs::read(found.raw_path).unwrap() == bench.disk, "{options}");
        } else {
            assert_eq!(found.raw_path, "");
        }
    }
}

#[test]
fn a_disk_that_is_given_as_raw_is_not_probed() {
    let bench = Bench::new();
    bench.sh("qemu-img create -f qcow2 -b disk.raw -F raw x; truncate -s 1M x
        qemu-img create -f qcow2 -b x -F raw top");
    for file in ["x=raw", "top=qcow2"] {
        assert!(streamed(&bench.open(file).unwrap()) == std::fs::read(bench.path("x")).unwrap());
    }
    assert_refused(bench.open("x=vmdk"), "specified as vmdk");
    assert_refused(bench.open("x=qed"), "unknown format `qed`");
}

#[test]
fn a_chain_of_qcow2_images_of_different_sizes_is_streamed() {
    let bench = Bench::new();
    bench.sh("qemu-img create -f qcow2 -o cluster_size=4k -b disk.raw -F raw middle 2560k
        qemu-io -c 'write -P 1 4k 8k' -c 'write -z 64k 4k' -c 'write -P 2 1500k 512' middle
        qemu-img create -f qcow2 -b middle -F qcow2 top 5M
        qemu-io -c 'write -z 128k 64k' -c 'write -P 3 4M 1k' top
        qemu-img convert -O raw top expected");
    let expected = std::fs::read(bench.path("expected")).unwrap();
    assert!(streamed(&bench.open("top").unwrap()) == expected);
}

#[test]
fn flat_extents_are_joined_and_only_a_whole_file_can_be_adopted() {
    let bench = Bench::new();
    let disk = &bench.disk;
    for (extents, expected, why_not_raw) in [
        ("RW 6144 VMFS \"disk.raw\"", disk.clone(), ""),
        (
            "RW 8 FLAT \"disk.raw\" 1",
            disk[512..4608].to_vec(),
            "is only a part of its extent's file",
        ),
        (
            "RW 2049 FLAT \"disk.raw\" 4095\nRW 3 FLAT \"disk.raw\" 0",
            [&disk[4095 * 512..], &disk[..1536]].concat(),
            "is split into several extents",
        ),
    ] {
        std::fs::write(bench.path("x"), format!("# Disk DescriptorFile\n{extents}\n")).unwrap();
        let disks = bench.open("x").unwrap();
        assert!(streamed(&disks) == expected, "{extents}");
        assert_eq!(disks.found()[0].why_not_raw, why_not_raw);
    }
}

#[test]
fn a_vmdk_snapshot_needs_the_parent_that_it_was_made_from() {
    let bench = Bench::new();
    bench.sh(r#"mkdir base vm; qemu-img convert -O vmdk -o subformat=monolithicFlat disk.raw base/web.vmdk
        qemu-img create -f vmdk -o subformat=twoGbMaxExtentSparse -b ../base/web.vmdk -F vmdk vm/web.vmdk
        qemu-io -c 'write -P 7 0 512' vm/web.vmdk
        sed -i 's|\.\./base/web|C:\\VMs\\Old\\WEB|' vm/web.vmdk"#);
    let open = || bench.open_below(&["vm/web.vmdk"], &["vm", "base"]);
    let disks = open().unwrap();
    assert!(streamed(&disks) == [&[7; 512], &bench.disk[512..]].concat());
    assert_eq!(disks.found()[0].why_not_raw, "has snapshot deltas");
    assert!(streamed(&bench.open("base/web.vmdk").unwrap()) == bench.disk);
    bench.sh("sed -i 's/^CID=.*/CID=1/' base/web.vmdk");
    assert_refused(open(), "does not belong to the parent");
    bench.sh("sed -i /parentFileNameHint/d vm/web.vmdk");
    assert_refused(open(), "does not name its parent");
}

#[test]
fn a_split_sparse_vmdk_is_read_across_its_extents_and_over_its_parent() {
    let bench = Bench::new();
    bench.sh("qemu-img create -f vmdk base 2100M
        qemu-io -c 'write -P 1 2047M 2M' -c 'write -P 2 2099M 1M' base
        qemu-img create -f vmdk -o subformat=twoGbMaxExtentSparse,zeroed_grain=on -b base -F vmdk top
        qemu-io -c 'write -P 3 2097151k 2k' -c 'write -z 2099M 64k' -c 'write -P 4 40M 512' top
        qemu-img convert -O raw top expected");
    let extents = |name: &str| {
        let mut blocks = Vec::new();
        let job = Job::new("/nonexistent".as_ref(), |_, _, _| ControlFlow::Continue(()));
        let read = bench.open(name).unwrap().read(&job, 0, |offset, data| {
            let sectors = (offset..).step_by(512).zip(data.chunks(512));
            blocks.extend(sectors.filter(|it| it.1[0] != 0).map(|it| (it.0, it.1.to_vec())));
            ControlFlow::Continue(())
        });
        assert!(read.unwrap().is_continue());
        blocks
    };
    assert!(extents("top") == extents("expected"));
}

#[test]
fn a_backing_file_that_is_found_elsewhere_is_named_in_a_warning() {
    let bench = Bench::new();
    bench.sh("mkdir vm; qemu-img create -f qcow2 -b ../disk.raw -F raw vm/beside
        qemu-img create -u -f qcow2 -b /old/disk.raw -F raw moved 3M
        qemu-img create -u -f qcow2 -b /old/disk.raw -F raw larger 4M
        qemu-img create -u -f qcow2 -b /old/moved -F raw wrong 3M");
    let warnings = |name| bench.open(name).unwrap().warnings().join("\n");
    assert_eq!(warnings("vm/beside"), "");
    let used = format!("`{}` is used in its place;", bench.path("disk.raw").display());
    assert!(warnings("moved").contains(&used), "{}", warnings("moved"));
    assert!(warnings("larger").contains("has another size"));
    assert_refused(bench.open("wrong"), "does not belong to the parent");
}

#[test]
fn a_broken_chain_is_refused_before_anything_is_read() {
    let bench = Bench::new();
    let convert = |options: &str| format!("qemu-img convert -O {options} disk.raw x");
    let flat = convert("vmdk -o subformat=monolithicFlat");
    let overlay = |name: &str, base: &str| {
        format!("qemu-img create -u -f qcow2 -b {base} -F qcow2 {name} 3M")
    };
    for (make, refusal) in [
        (format!("{}; truncate -s 1M x", convert("qcow2")), "incomplete"),
        (
            format!("{}; mv x x2; truncate -s 1M x2; {}", convert("qcow2"), overlay("x", "x2")),
            "`x2` is incomplete",
        ),
        (format!("{}; truncate -s 1M x", convert("vmdk")), "incomplete"),
        (format!("{}; truncate -s -1M x", convert("vhdx -o block_size=1M")), "incomplete"),
        (format!("{flat}; truncate -s 1M x-flat"), "shorter than its descriptor"),
        (format!("{flat}; rm x-flat"), "needs the extent `x-flat`"),
        (format!("{flat}; sed -i '2i encryption.keySafe = \"a\"' x"), "is encrypted"),
        (
            format!("{}; printf '\\1' | dd of=x bs=1 seek=35 conv=notrunc", convert("qcow2")),
            "is encrypted",
        ),
        (format!("{}; {}", overlay("x", "x2"), overlay("x2", "x")), "loops"),
        (overlay("x", "gone"), "needs the backing file `gone`"),
        (": > x".to_owned(), "has 0 bytes"),
    ] {
        bench.sh(&format!("rm -f x*; {make}"));
        assert_refused(bench.open("x"), refusal);
    }
}

#[test]
fn the_version_is_that_of_all_files_wherever_they_are() {
    let bench = Bench::new();
    bench.sh("mkdir a; cp disk.raw a; qemu-img create -f qcow2 -b disk.raw -F raw a/x; cp -a a b");
    let version = |file| bench.open(file).unwrap().found().remove(0).version;
    assert_eq!(version("a/x"), version("b/x"));
    bench.sh("touch -d 2020-01-01 b/disk.raw");
    assert_ne!(version("a/x"), version("b/x"));
}
