//! Tests the import of each image format, and of images that refer to other files, such as backing files and extents.

use std::ops::ControlFlow;

use bellwether_import::{Companions, Error, Format, Image};

use crate::{Bench, assert_refused};

/// Imports `name`, and has `qemu-img` confirm the result.
fn assert_same(bench: &Bench, name: &str, driver: &str, with: &[&str]) -> Vec<u8> {
    let bytes = bench.import(name, with).unwrap_or_else(|error| panic!("{name}: {error}"));
    std::fs::write(bench.path("result"), &bytes).unwrap();
    bench.sh(&format!(
        "qemu-img compare -f {driver} -F raw {name} result
         qemu-img convert -f {driver} -O raw {name} expected; cmp expected result"
    ));
    bytes
}

#[test]
fn every_format_gives_the_bytes_of_qemu_img() {
    let bench = Bench::new();
    for (driver, options, with) in [
        ("raw", "", None),
        ("qcow2", "-o compat=0.10", None),
        ("qcow2", "-c", None),
        ("qcow2", "-c -o compression_type=zstd", None),
        ("qcow2", "-o extended_l2=on", None),
        ("qcow2", "-o data_file=x.data", Some("x.data")),
        ("vpc", "-o subformat=dynamic", None),
        ("vpc", "-o subformat=fixed", None),
        ("vpc", "-o subformat=fixed,force_size=on", None),
        ("vhdx", "-o subformat=dynamic", None),
        ("vhdx", "-o subformat=fixed", None),
        ("vdi", "", None),
        ("vdi", "-o static=on", None),
        ("vmdk", "-o subformat=monolithicSparse", None),
        ("vmdk", "-o subformat=streamOptimized", None),
        ("vmdk", "-o subformat=monolithicFlat", Some("x-flat")),
        ("vmdk", "-o subformat=twoGbMaxExtentSparse", Some("x-s001")),
        ("vmdk", "-o subformat=twoGbMaxExtentFlat", Some("x-f001")),
    ] {
        bench.sh(&format!("rm -f x*; qemu-img convert -f raw -O {driver} {options} disk.raw x"));
        if let Some(name) = with {
            assert_refused(
                bench.import("x", &[]),
                &format!("--with {}", bench.path(name).display()),
            );
        }
        assert!(
            assert_same(&bench, "x", driver, with.as_slice()).starts_with(&bench.disk),
            "{options}"
        );
    }
}

#[test]
fn every_backing_file_of_a_chain_must_be_listed() {
    let bench = Bench::new();
    bench.sh("mkdir sub other; cp disk.raw other; ln -s disk.raw link; chmod 600 disk.raw
        qemu-img create -f qcow2 -b ../disk.raw -F raw -o extended_l2=on sub/middle
        qemu-io -c 'write -P 1 4k 4k' sub/middle
        qemu-img create -f qcow2 -b sub/middle -F qcow2 top 4M
        qemu-io -c 'write -P 2 1M 4k' -c 'write -z 2M 64k' top");
    assert_refused(bench.import("top", &[]), "`top` needs the backing file");
    assert_refused(bench.import("top", &["sub/middle"]), "disk.raw`, which was not listed");
    assert_refused(bench.import("top", &["sub/middle", "other/disk.raw"]), "was not listed");
    let bytes = assert_same(&bench, "top", "qcow2", &["link", "sub/middle"]);
    assert_eq!((bytes[4096], bytes[1 << 20], bytes[2 << 20], bytes.len()), (1, 2, 0, 4 << 20));
    bench.sh("mv sub/middle middle");
    assert!(bench.import("top", &["middle", "disk.raw"]).unwrap() == bytes);
}

#[test]
fn a_vmdk_snapshot_needs_its_parent_and_all_extents() {
    let bench = Bench::new();
    bench.sh("qemu-img convert -f raw -O vmdk -o subformat=monolithicFlat disk.raw base");
    for (subformat, extents) in
        [("monolithicSparse", None), ("twoGbMaxExtentSparse", Some("top-s001"))]
    {
        bench.sh(&format!(
            "qemu-img create -f vmdk -o subformat={subformat} -b base -F vmdk top
             qemu-io -c 'write -P 1 0 4k' top"
        ));
        let mut with = Vec::from_iter(extents);
        for needed in ["base", "base-flat"] {
            assert_refused(bench.import("top", &with), &format!("{needed}`, which was not listed"));
            with.push(needed);
        }
        assert!(assert_same(&bench, "top", "vmdk", &with)[4096..] == bench.disk[4096..]);
    }
}

#[test]
fn a_raw_backing_file_is_not_probed() {
    let bench = Bench::new();
    bench.sh("qemu-img create -f qcow2 -b disk.raw -F raw guest; truncate -s 1M guest
        qemu-img create -f qcow2 -b guest -F raw top");
    assert!(
        bench.import("top", &["guest"]).unwrap() == std::fs::read(bench.path("guest")).unwrap()
    );
}

#[test]
fn protocols_loops_and_unsupported_images_are_refused() {
    let bench = Bench::new();
    let based_on =
        |name: &str, format| format!("qemu-img create -f qcow2 -u -b '{name}' -F {format} x 1M");
    let convert = |format: &str| format!("qemu-img convert -f raw -O {format} disk.raw x");
    let patch = |at, bytes| format!("printf '{bytes}' | dd of=x bs=1 seek={at} conv=notrunc");
    for (make, refusal) in [
        (based_on("file:disk.raw", "raw"), "protocols are never followed"),
        (based_on(r#"json:{"driver":"file","filename":"disk.raw"}"#, "raw"), "never followed"),
        (based_on("./x", "qcow2"), "loops"),
        (based_on("disk.raw", "qed"), "unsupported format `qed`"),
        (format!("{}; {}", convert("qcow2"), patch(35, r"\001")), "is encrypted"),
        (format!("{}; {}", convert("vpc"), patch(63, r"\004")), "differencing"),
        (format!("{}; truncate -s 80 x", convert("qcow2")), "damaged header"),
        (format!("{}; {}", convert("vdi"), patch(76, r"\004")), "differencing VDI"),
        (format!("{}; {}", convert("vhdx"), patch(0x31_0004, r"\002")), "differencing VHDX"),
        (format!("{}; truncate -s 4096 x", convert("vhdx")), "is incomplete"),
        (format!("{}; {}", convert("vhdx"), patch(0x3_0004, "crc")), "Could not open 'x'"),
        (r"printf 'VMA\0\0\0\0\1' > x; truncate -s 1M x".to_owned(), "vma extract"),
        (convert("qed"), "qemu-img convert -f qed"),
        ("echo '<html>' > x".to_owned(), "multiple of 512"),
        (": > x".to_owned(), "multiple of 512"),
    ] {
        bench.sh(&format!("rm -f x; {make}"));
        assert_refused(bench.import("x", &["x", "disk.raw"]), refusal);
    }
    bench.sh(&convert("vdi"));
    let image = Image::open(&bench.path("x")).unwrap();
    let raw = image.to_raw(&bench.job, Some(Format::Raw), &Companions::default());
    assert_refused(raw, "specified as raw, but it begins like a VDI image");
}

#[test]
fn a_descriptor_cannot_hide_an_extent() {
    let bench = Bench::new();
    let descriptor = |extent| {
        format!(
            "# Disk DescriptorFile\nCID=1\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\n{extent}\n"
        )
    };
    // A sparse file with a capacity of 0, whose embedded descriptor is in sector 1.
    let mut embedded = vec![0; 512];
    embedded[..5].copy_from_slice(b"KDMV\x01");
    embedded[28] = 1;
    embedded.extend(descriptor("RW 6144 FLAT \"disk.raw\" 0").bytes());
    std::fs::write(bench.path("embedded"), embedded).unwrap();
    assert_refused(bench.import("embedded", &[]), "disk.raw`, which was not listed");
    assert!(bench.import("embedded", &["disk.raw"]).unwrap() == bench.disk);
    bench.sh("cp disk.raw listed");
    for (extent, refusal) in [
        ("RW 6144 SPARSE \"embedded\"", "holds its own data"),
        ("RW 6144 FLAT \"file:listed\" 0", "never followed"),
        ("RW\n6144 FLAT \"disk.raw\" 0", "1 to 400 extents"),
        ("RW 6144 ZERO", "unsupported extent"),
        ("RW 6144 FLAT \"listed\" 1", "is shorter than"),
    ] {
        std::fs::write(bench.path("x"), descriptor(extent)).unwrap();
        assert_refused(bench.import("x", &["embedded", "listed"]), refusal);
    }
}

#[test]
fn a_conversion_can_be_cancelled() {
    let bench = Bench::new();
    bench.sh("qemu-img convert -f raw -O vdi disk.raw x");
    let reports = std::cell::Cell::new(0);
    // The conversion reports its progress once before `qemu-img` starts. Cancel at the second report, so that
    // `qemu-img` has been started.
    let job = bench.scratch.job(move |step, _, _| {
        reports.set(reports.get() + u32::from(step.starts_with("converting")));
        if reports.get() > 1 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    let raw = Image::open(&bench.path("x")).unwrap().to_raw(&job, None, &Companions::default());
    assert!(matches!(raw, Err(Error::Cancelled)));
}
