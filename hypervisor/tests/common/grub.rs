//! Builds a GRUB disk like that of `grub-install`, from files, without root or a loop device. The disk also holds a
//! small test loader for GRUB to start, and a text file for GRUB to read.
//!
//! ```text
//! sector 0     boot.img, with the partition table
//! sector 1     core.img: GRUB with the modules that it needs to read the partition
//! sector 1024  the text printed by the loader that GRUB can start (`loader.rs`)
//! sector 2048  the partition, with GRUB's modules, that loader, and a text
//! ```
//!
//! GRUB's normal mode is omitted, because it takes ten seconds to load on hosts that emulate guest code at privilege
//! level 0. GRUB still shows a prompt, at which a command works once its module has been loaded.

use std::path::Path;
use std::process::Command;

use super::loader;

pub const TEXT: &str = "a text that GRUB reads";
pub const FIRST_LABEL: usize = 1024;

const MODULES: &str = "/usr/lib/grub/i386-pc";
/// The modules of the commands `cat` and `chainloader`, and their dependencies.
const ON_DISK: [&str; 7] = ["cat", "extcmd", "chain", "relocator", "mmap", "boot", "video"];
const SECTOR: usize = 512;
const PARTITION: usize = 2048;
const PARTITION_BYTES: usize = 4 << 20;
/// The code of a boot sector ends where the partition table begins.
const TABLE: usize = 446;
const LINUX: u8 = 0x83;

/// Returns the disk image. Intermediate files go into `directory`.
pub fn disk(directory: &Path) -> Vec<u8> {
    let boot = std::fs::read(Path::new(MODULES).join("boot.img"));
    let boot = boot.expect("there is no GRUB: run `cargo xtask setup`, or install grub-pc-bin");
    let mut image = vec![0; PARTITION * SECTOR];
    loader::label(&mut image, FIRST_LABEL);
    image[..SECTOR].copy_from_slice(&boot_sector(&boot));
    let core = core(&directory.join("core.img"));
    image[SECTOR..][..core.len()].copy_from_slice(&core);
    image.extend(partition(directory));
    image
}

/// Builds a boot sector from GRUB's code and a partition table with one partition.
fn boot_sector(code: &[u8]) -> Vec<u8> {
    let mut sector = code[..TABLE].to_vec();
    sector.extend([0x80, 0, 0, 0, LINUX, 0, 0, 0]);
    sector.extend((PARTITION as u32).to_le_bytes());
    sector.extend(((PARTITION_BYTES / SECTOR) as u32).to_le_bytes());
    sector.resize(SECTOR - 2, 0);
    sector.extend([0x55, 0xaa]);
    sector
}

fn core(path: &Path) -> Vec<u8> {
    let options = ["-O", "i386-pc", "-p", "(hd0,msdos1)/grub", "-o"];
    let modules = ["biosdisk", "part_msdos", "ext2"];
    run("grub-common", Command::new("grub-mkimage").args(options).arg(path).args(modules));
    std::fs::read(path).unwrap()
}

fn partition(directory: &Path) -> Vec<u8> {
    let (tree, path) = (directory.join("partition"), directory.join("partition.ext2"));
    let modules = tree.join("grub/i386-pc");
    std::fs::create_dir_all(&modules).unwrap();
    for name in ON_DISK.map(|name| format!("{name}.mod")) {
        std::fs::copy(Path::new(MODULES).join(&name), modules.join(&name)).unwrap();
    }
    std::fs::write(tree.join("text"), format!("{TEXT}\n")).unwrap();
    std::fs::write(tree.join("loader"), loader::boot_sector(FIRST_LABEL as u16)).unwrap();
    let size = format!("{}k", PARTITION_BYTES >> 10);
    let options = ["-q", "-t", "ext2", "-d"];
    run("e2fsprogs", Command::new("mke2fs").args(options).arg(&tree).arg(&path).arg(size));
    std::fs::read(path).unwrap()
}

fn run(package: &str, command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| {
        panic!("{command:?}: {error}; run `cargo xtask setup`, or install {package}")
    });
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
