//! Truncated images.

use crate::{Bench, assert_refused};

/// Truncates the file `cut` to several lengths. The import must refuse each result, unless only padding was lost.
#[track_caller]
fn assert_no_cut_is_misread(bench: &Bench, image: &str, cut: &str, with: &[&str], what: &str) {
    let expected = bench.import(image, with).unwrap_or_else(|error| panic!("{what}: {error}"));
    let file = std::fs::File::options().write(true).open(bench.path(cut)).unwrap();
    let bytes = file.metadata().unwrap().len();
    let mut ends = vec![bytes - 1, bytes - 512, bytes * 3 / 4 / 512 * 512, bytes / 2, 1024];
    ends.sort_unstable_by_key(|end| std::cmp::Reverse(*end));
    for end in ends {
        file.set_len(end).unwrap();
        match bench.import(image, with) {
            Ok(disk) => assert!(disk == expected, "{what}: misread when cut to {end} of {bytes}"),
            Err(error) => {
                let message = error.to_string();
                let causes = ["incomplete", "truncated", "shorter than"];
                assert!(causes.iter().any(|it| message.contains(it)), "{what} at {end}: {message}");
            }
        }
    }
}

#[test]
fn a_truncated_image_of_any_format_is_refused() {
    let bench = Bench::new();
    for (driver, options, with) in [
        ("qcow2", "", None),
        ("qcow2", "-o compat=0.10,cluster_size=4k", None),
        ("qcow2", "-c", None),
        ("qcow2", "-c -o compression_type=zstd", None),
        ("qcow2", "-o extended_l2=on", None),
        ("qcow2", "-o data_file=x.data", Some("x.data")),
        ("vpc", "-o subformat=dynamic", None),
        ("vhdx", "-o block_size=1M", None),
        ("vdi", "", None),
        ("vmdk", "-o subformat=monolithicSparse", None),
        ("vmdk", "-o subformat=streamOptimized", None),
        ("vmdk", "-o subformat=monolithicFlat", Some("x-flat")),
        ("vmdk", "-o subformat=twoGbMaxExtentSparse", Some("x-s001")),
    ] {
        bench.sh(&format!("rm -f x*; qemu-img convert -f raw -O {driver} {options} disk.raw x"));
        let what = format!("{driver} {options}");
        assert_no_cut_is_misread(&bench, "x", with.unwrap_or("x"), with.as_slice(), &what);
    }
    bench.sh("qemu-img convert -f raw -O vpc -o subformat=fixed disk.raw x.vhd
        qemu-img convert -f raw -O qcow2 disk.raw base; qemu-img create -f qcow2 -b base -F qcow2 top");
    assert_no_cut_is_misread(&bench, "x.vhd", "x.vhd", &[], "fixed VHD");
    assert_refused(bench.import("x.vhd", &[]), "if it is a raw disk, give --format raw");
    assert_no_cut_is_misread(&bench, "top", "base", &["base"], "backing file");
}

#[test]
fn a_raw_disk_that_ends_inside_a_partition_is_refused() {
    let bench = Bench::new();
    std::fs::write(bench.path("x"), bench.partitioned()).unwrap();
    assert_no_cut_is_misread(&bench, "x", "x", &[], "raw");
}

fn put(file: &mut [u8], at: usize, numbers: &[u64], width: usize) {
    let bytes = numbers.iter().flat_map(|number| number.to_le_bytes().into_iter().take(width));
    file[at..].iter_mut().zip(bytes).for_each(|(to, from)| *to = from);
}

/// The test builds the extent files by hand, because `qemu-img` can read this format but not write it. Each file has
/// one grain (data block), at its end.
#[test]
fn an_esxi_snapshot_is_refused_without_its_descriptor_or_if_truncated() {
    let bench = Bench::new();
    let mut sesparse = vec![0; 67 * 512];
    put(&mut sesparse, 0, &[0xcafe_babe, 0x2_0000_0001, 8, 8, 64], 8);
    put(&mut sesparse, 80, &[1, 1, 0, 0, 0, 0, 2, 1, 3, 64, 0, 0, 0, 0, 67, 8], 8);
    for (sector, entry) in [(1, 0xcafe_cafe), (2, 1 << 60), (3, 3 << 60)] {
        put(&mut sesparse, sector * 512, &[entry], 8);
    }
    let mut vmfs = vec![0; 37 * 512];
    put(&mut vmfs, 0, &[u32::from_le_bytes(*b"COWD").into(), 1, 3, 8, 8, 4, 1], 4);
    put(&mut vmfs, 4 * 512, &[5], 4);
    put(&mut vmfs, 5 * 512, &[37], 4);
    for (kind, tables) in [("SESPARSE", sesparse), ("VMFSSPARSE", vmfs)] {
        std::fs::write(bench.path("delta"), [tables, vec![7; 4096]].concat()).unwrap();
        let descriptor = format!("# Disk DescriptorFile\nCID=1\nRW 8 {kind} \"delta\"\n");
        std::fs::write(bench.path("x"), descriptor).unwrap();
        assert_refused(bench.import("delta", &[]), "since an ESXi snapshot");
        assert!(bench.import("x", &["delta"]).unwrap() == [7; 4096]);
        assert_no_cut_is_misread(&bench, "x", "delta", &["delta"], kind);
    }
}

/// VMware's streamOptimized images have their grain directory in a footer.
#[test]
fn a_stream_optimized_vmdk_needs_its_footer() {
    let bench = Bench::new();
    bench.sh("qemu-img convert -f raw -O vmdk -o subformat=streamOptimized disk.raw x");
    let mut stream = std::fs::read(bench.path("x")).unwrap();
    let mut marker = vec![0; 512];
    put(&mut marker, 0, &[1, 0, 0, 3], 4);
    stream.extend([marker, stream[..512].to_vec(), vec![0; 512]].concat());
    put(&mut stream, 56, &[u64::MAX], 8);
    std::fs::write(bench.path("x"), stream).unwrap();
    assert_no_cut_is_misread(&bench, "x", "x", &[], "stream");
}
