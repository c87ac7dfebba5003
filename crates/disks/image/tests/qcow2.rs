//! Images from `qemu-img` are read as QEMU reads them, and damaged images are handled safely.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bellwether_image::{Qcow2, Stretch};
use proptest::prelude::*;
use tempfile::tempdir;

use crate::common::{MIB, bomb, convert, disk, open, qemu_img};

#[test]
fn an_image_is_read_as_qemu_reads_it() {
    let directory = tempdir().unwrap();
    let (raw, bytes) = disk(directory.path());
    for options in [
        "",
        "-o compat=0.10",
        "-o cluster_size=512",
        "-o cluster_size=2M",
        "-o preallocation=metadata",
        "-c",
        "-c -o compat=0.10,cluster_size=4k",
        "-c -o cluster_size=2M",
        "-c -o compression_type=zstd",
        "-c -o compression_type=zstd,cluster_size=2M",
    ] {
        let image = open(&convert(&raw, options)).unwrap();
        assert_eq!(image.bytes(), bytes.len() as u64, "{options}");
        let mut read = vec![0xff; bytes.len()];
        image.read_exact_at(&mut read, 0).unwrap();
        assert!(read == bytes, "{options}: the whole disk");
        let (mib, end) = (MIB as usize, bytes.len());
        for range in [0..1, 65_535..65_537, mib - 5..mib + 70_000, end - 7..end] {
            let mut part = vec![0xff; range.len()];
            image.read_exact_at(&mut part, range.start as u64).unwrap();
            assert!(part == bytes[range.clone()], "{options}: {range:?}");
        }
        assert!(image.read_exact_at(&mut [0; 2], bytes.len() as u64 - 1).is_err(), "{options}");
    }
}

#[test]
fn data_extents_cover_all_non_zero_bytes() {
    let directory = tempdir().unwrap();
    let (raw, mut bytes) = disk(directory.path());
    let image = open(&convert(&raw, "-c")).unwrap();
    let (mut from, mut found) = (0, 0);
    while from < image.bytes() {
        let Stretch { end, is_data } = image.stretch(from).unwrap();
        assert!(end > from);
        if is_data {
            bytes[from as usize..end as usize].fill(0);
            found += end - from;
        }
        from = end;
    }
    assert!(bytes.iter().all(|byte| *byte == 0));
    assert!(found < 4 * MIB, "holes are taken for data: {found}");
}

/// Internal snapshots are ignored.
#[test]
fn internal_snapshots_are_ignored() {
    let directory = tempdir().unwrap();
    let (raw, bytes) = disk(directory.path());
    let image = convert(&raw, "");
    qemu_img(&["snapshot", "-c", "before", image.to_str().unwrap()]);
    let mut read = vec![0; bytes.len()];
    open(&image).unwrap().read_exact_at(&mut read, 0).unwrap();
    assert!(read == bytes);
}

#[test]
fn unsupported_image_layouts_are_refused_with_a_remedy() {
    let directory = tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let (raw, base) = (path("disk.raw"), path("disk.qcow2"));
    convert(&disk(directory.path()).0, "");
    let (resting, apart, wide) = (path("a"), path("b"), path("c"));
    qemu_img(&["create", "-f", "qcow2", "-b", &base, "-F", "qcow2", &resting]);
    let elsewhere = format!("data_file={}", path("data"));
    qemu_img(&["create", "-f", "qcow2", "-o", &elsewhere, &apart, "1M"]);
    qemu_img(&["create", "-f", "qcow2", "-o", "extended_l2=on", &wide, "1M"]);
    for (path, words) in [
        (&resting, vec!["depends on the backing file", "disk.qcow2", "qemu-img convert"]),
        (&apart, vec!["external data file", "qemu-img convert"]),
        (&wide, vec!["0x10", "qemu-img convert"]),
        (&raw, vec!["not a qcow2 image"]),
    ] {
        let error = open(Path::new(path)).err().expect(path).to_string();
        assert!(words.iter().all(|word| error.contains(word)), "{path}: {error}");
    }
}

/// Temporarily sets the header field at this offset, and returns the error of opening the image.
fn with(path: &Path, at: u64, value: &[u8]) -> String {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut old = vec![0; value.len()];
    file.read_exact_at(&mut old, at).unwrap();
    file.write_all_at(value, at).unwrap();
    let error = open(path).err().map(|error| error.to_string()).unwrap_or_default();
    file.write_all_at(&old, at).unwrap();
    error
}

#[test]
fn an_invalid_header_is_refused() {
    let directory = tempdir().unwrap();
    let image = convert(&disk(directory.path()).0, "");
    for (at, value, words) in [
        (4, &4_u32.to_be_bytes()[..], "version 4"),
        (20, &8_u32.to_be_bytes(), "cluster size is invalid"),
        (20, &63_u32.to_be_bytes(), "cluster size is invalid"),
        // LUKS encryption. The header is patched by hand, because `qemu-img` runs a slow CPU benchmark when it creates
        // an encrypted image.
        (32, &2_u32.to_be_bytes(), "encrypted"),
        (24, &0_u64.to_be_bytes(), "virtual size is invalid"),
        (24, &(u64::MAX - 511).to_be_bytes(), "virtual size is invalid"),
        (24, &(1_u64 << 50).to_be_bytes(), "L1 table"),
        (36, &u32::MAX.to_be_bytes(), "L1 table"),
        (40, &u64::MAX.to_be_bytes(), "L1 table"),
        (40, &513_u64.to_be_bytes(), "L1 table"),
        (72, &2_u64.to_be_bytes(), "marked as corrupt"),
        (72, &(1_u64 << 63).to_be_bytes(), "unsupported qcow2 features"),
        (8, &[[0xff; 8].as_slice(), &[0, 0, 0, 9]].concat(), "name of its backing file"),
    ] {
        let error = with(&image, at, value);
        assert!(error.contains(words), "{value:?} at {at}: {error}");
    }
    assert!(open(&image).is_ok());
}

/// An interrupted download leaves such an image.
#[test]
fn a_truncated_image_is_an_error_and_not_read_as_zeroes() {
    let directory = tempdir().unwrap();
    let (raw, bytes) = disk(directory.path());
    for options in ["", "-c"] {
        let image = convert(&raw, options);
        let file = File::options().write(true).open(&image).unwrap();
        file.set_len(file.metadata().unwrap().len() - 4096).unwrap();
        let outcome = open(&image).map_err(std::io::Error::from);
        let outcome = outcome.and_then(|it| it.read_exact_at(&mut vec![0; bytes.len()], 0));
        assert!(outcome.unwrap_err().to_string().contains("incomplete"), "{options}");
    }
}

/// Reads an image as a VMM and an import do, up to a limit.
fn read_all(image: &Qcow2) {
    let (mut buffer, mut from) = (vec![0; 70_000], 0);
    for _ in 0..200 {
        let Ok(Stretch { end, .. }) = image.stretch(from) else { break };
        let len = (end - from).min(buffer.len() as u64) as usize;
        let _outcome = image.read_exact_at(&mut buffer[..len], from);
        from = end;
        if from == image.bytes() {
            break;
        }
    }
    let end = image.bytes().saturating_sub(buffer.len() as u64);
    let _outcome = image.read_exact_at(&mut buffer, end);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    /// Corrupts bytes in an image's header, tables and compressed data.
    #[test]
    fn a_corrupted_image_never_causes_a_panic(
        options in prop::sample::select(vec!["", "-c -o cluster_size=4k", "-c -o compression_type=zstd"]),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>(), 0..8_u32), 1..6),
    ) {
        let image = template(options);
        let copy = tempfile::NamedTempFile::new().unwrap();
        let mut bytes = image.clone();
        for (place, byte, kind) in changes {
            // Half of the changes are in the header, where every byte matters.
            let range = if kind < 4 { 112 } else { bytes.len() };
            let at = place.index(range);
            bytes[at] = if kind % 2 == 0 { byte } else { bytes[at] ^ 1 << (byte % 8) };
        }
        std::fs::write(copy.path(), &bytes).unwrap();
        if let Ok(image) = open(copy.path()) {
            read_all(&image);
        }
    }
}

/// A small image with these options, which is created once and then cached.
fn template(options: &str) -> Vec<u8> {
    use parking_lot::Mutex;
    use std::collections::HashMap;
    static MADE: Mutex<Option<HashMap<String, Vec<u8>>>> = Mutex::new(None);
    let mut made = MADE.lock();
    let made = made.get_or_insert_default().entry(options.to_owned());
    let make = || {
        let directory = tempdir().unwrap();
        let raw = directory.path().join("small.raw");
        let text = "All of this is in the image, and most of it more than once. ".repeat(2000);
        std::fs::write(&raw, &text.as_bytes()[..100 << 10]).unwrap();
        std::fs::read(convert(&raw, options)).unwrap()
    };
    made.or_insert_with(make).clone()
}

#[test]
fn a_disk_of_many_terabytes_costs_no_memory() {
    let directory = tempdir().unwrap();
    let path = directory.path().join("bomb.qcow2");
    bomb(&path, 1 << 12);
    let image = open(&path).unwrap();
    assert_eq!(image.bytes(), 1 << 51);
    let mut end = [1; 512];
    image.read_exact_at(&mut end, (1 << 51) - 512).unwrap();
    assert_eq!(end, [0; 512]);
}
