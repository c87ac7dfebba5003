//! Fuzzes the qcow2 reader. Extents must advance and stay within the disk, and holes must read as zeros. The data at an
//! offset must not depend on the size of the read, or on earlier reads.

use std::fs;

use bellwether_image::Source;
use bellwether_types::DiskFormat;
use tempfile::TempDir;

use crate::Target;
use crate::input::{Input, Seed, put};

const FILE_BYTES_MAX: usize = 1 << 18;
const STRETCHES_MAX: usize = 12;
const READ_BYTES_MAX: u64 = 1500;
const COPIED: u64 = 1 << 63;
const COMPRESSED: u64 = 1 << 62;

pub struct Images(TempDir);

impl Images {
    pub fn new() -> Self {
        Self(crate::scratch())
    }
}

/// Builds an image whose clusters are, in order: the header, the L1 table, an L2 table, plain data, compressed data.
fn image(version: u32, cluster_bits: u32, is_zstd: bool) -> Vec<u8> {
    let cluster = 1 << cluster_bits;
    let text = b"bellwether rings".repeat(cluster / 16);
    let packed = if is_zstd {
        zstd::bulk::compress(&text, 3).unwrap()
    } else {
        miniz_oxide::deflate::compress_to_vec(&text, 6)
    };
    let mut file = [vec![0; 4 * cluster], packed].concat();
    put(&mut file, 0, b"QFI\xfb");
    for (at, value) in [(4, version), (20, cluster_bits), (36, 2), (100, 112)] {
        put(&mut file, at, &value.to_be_bytes());
    }
    let (l2, bytes) = (2 * cluster, cluster as u64);
    let header = [(24, bytes * bytes / 4), (40, bytes), (72, u64::from(is_zstd) << 3)];
    let tables = [
        (cluster, COPIED | (2 * bytes)),
        (l2, COPIED | (3 * bytes)),
        (l2 + 8, COMPRESSED | (4 * bytes)),
        (l2 + 16, u64::from(version > 2)),
    ];
    for (at, value) in header.into_iter().chain(tables) {
        put(&mut file, at, &value.to_be_bytes());
    }
    put(&mut file, 104, &[u8::from(is_zstd)]);
    put(&mut file, 3 * cluster, b"plain");
    Seed::of(&[0]).file(&file)
}

/// Checks the extent that starts at `from`, and returns its end. Returns `None` if the image is damaged there.
fn check_stretch(image: &Source, other: &Source, from: u64) -> Option<u64> {
    let stretch = image.stretch(from).ok()?;
    assert!(from < stretch.end && stretch.end <= image.bytes(), "{stretch:?} from {from}");
    let mut whole = vec![0xee; READ_BYTES_MAX.min(image.bytes() - from) as usize];
    image.read_exact_at(&mut whole, from).ok()?;
    let inside = &whole[..whole.len().min((stretch.end - from) as usize)];
    assert!(stretch.is_data || inside == vec![0; inside.len()], "the hole at {from} has data");
    for (index, expected) in whole.chunks(700).enumerate().rev() {
        let mut part = vec![0xdd; expected.len()];
        other.read_exact_at(&mut part, from + index as u64 * 700).ok()?;
        assert!(part == expected, "two reads after {from} differ");
    }
    Some(stretch.end)
}

/// Checks some extents from `start` on, with a second reader of the same file. Returns false if the image is damaged.
pub fn check_stretches(image: &Source, other: &Source, start: u64) -> bool {
    assert!(image.read_exact_at(&mut [0; 2], image.bytes() - 1).is_err());
    let mut from = start % image.bytes();
    for _ in 0..STRETCHES_MAX {
        let Some(end) = check_stretch(image, other, from) else { return false };
        from = end % image.bytes();
    }
    true
}

impl Target for Images {
    fn seeds(&self) -> Vec<Vec<u8>> {
        vec![image(2, 9, false), image(3, 9, true), image(3, 12, false)]
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let (input, path) = (&mut Input(input), self.0.path().join("image"));
        let start = input.number();
        fs::write(&path, input.file(FILE_BYTES_MAX)).unwrap();
        let open = || Source::open(&path, DiskFormat::Qcow2).map_err(|error| error.to_string());
        let (Ok(image), Ok(other)) = (open(), open()) else { return false };
        check_stretches(&image, &other, start)
    }
}
