//! Test images. They are created with `qemu-img`, or byte by byte if `qemu-img` cannot create them.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use bellwether_image::{ImageError, Qcow2};

pub const MIB: u64 = 1 << 20;

/// Runs `qemu-img` with these arguments, without a shell. `cargo xtask setup` installs it.
pub fn qemu_img(words: &[&str]) {
    let output = Command::new("qemu-img").args(words).output();
    let output = output.expect("there is no qemu-img: run `cargo xtask setup`");
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// A disk of 5 MiB and a sector: data that can be compressed, data that cannot, and holes.
pub fn disk(directory: &Path) -> (PathBuf, Vec<u8>) {
    let mut bytes = vec![0; 5 * MIB as usize + 512];
    let mut state = 1_u64;
    for (at, byte) in bytes.iter_mut().enumerate() {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        *byte = match at as u64 / MIB {
            0 => (state >> 56) as u8,
            1 => (at / 1000) as u8,
            4.. if at % 7000 < 100 => 0xa5,
            _ => 0,
        };
    }
    let path = directory.join("disk.raw");
    std::fs::write(&path, &bytes).unwrap();
    (path, bytes)
}

/// The same disk as qcow2, made with these options of `qemu-img convert`.
pub fn convert(raw: &Path, options: &str) -> PathBuf {
    let path = raw.with_extension("qcow2");
    let (from, to) = (raw.display().to_string(), path.display().to_string());
    let options: Vec<_> = options.split_whitespace().collect();
    qemu_img(&[&["convert", "-f", "raw", "-O", "qcow2"], &options[..], &[&from, &to]].concat());
    path
}

pub fn open(path: &Path) -> Result<Qcow2, ImageError> {
    Qcow2::open(File::open(path).unwrap())
}

/// Writes a small image that describes a disk with `times` × 512 GiB of data. All entries of its tables point to the
/// same cluster of 2 MiB.
pub fn bomb(path: &Path, times: u32) {
    const CLUSTER: usize = 2 << 20;
    let mut bytes = vec![0; 4 * CLUSTER];
    let mut put = |at: usize, field: &[u8]| bytes[at..at + field.len()].copy_from_slice(field);
    put(0, b"QFI\xfb\0\0\0\x03");
    put(20, &21_u32.to_be_bytes());
    put(24, &(u64::from(times) << 39).to_be_bytes());
    put(36, &times.to_be_bytes());
    put(40, &(CLUSTER as u64).to_be_bytes());
    put(100, &104_u32.to_be_bytes());
    for index in 0..times as usize {
        put(CLUSTER + 8 * index, &(2 * CLUSTER as u64).to_be_bytes());
    }
    for index in 0..CLUSTER / 8 {
        put(2 * CLUSTER + 8 * index, &(3 * CLUSTER as u64).to_be_bytes());
    }
    std::fs::write(path, bytes).unwrap();
}
