//! Fuzzes three block devices: one that uses system calls, one that uses io_uring, and a read-only one. No disk may
//! change its size, and the read-only one must keep its contents.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bellwether_types::vm::DiskSpec;
use bellwether_vmm::devices::block::{Block, Disk};
use bellwether_vmm::machine::slots::{Host, Unit};
use tempfile::TempDir;

use super::Subject;
use crate::input::Seed;

static CONTENTS: [u8; 128 * 512] = [0x5a; 128 * 512];

pub fn disk(host: &Host, directory: &Path, index: usize, options: &str) -> Unit<Block> {
    let path = directory.join(format!("disk-{index}"));
    fs::write(&path, CONTENTS).unwrap();
    let spec: DiskSpec = format!("path={},format=raw,{options}", path.display()).parse().unwrap();
    host.disk(Disk::open(index, &spec, host.caching).unwrap(), &spec).unwrap()
}

pub struct Disks {
    units: Vec<Unit<Block>>,
    _directory: TempDir,
}

impl Disks {
    pub fn new(host: &Host) -> Self {
        let directory = crate::scratch();
        let variants = ["cache=host,discard=ignore", "cache=none", "readonly"].iter().enumerate();
        let units = variants.map(|(index, options)| disk(host, directory.path(), index, options));
        Self { units: units.collect(), _directory: directory }
    }
}

impl Subject for Disks {
    type Device = Block;
    const DOORBELLS: &[usize] = &[0, 1];
    const PROMPT: &[usize] = &[0, 1];

    fn units(&self) -> &[Unit<Block>] {
        &self.units
    }

    fn seeds(&self) -> Vec<Seed> {
        let words =
            |words: &[u64]| words.iter().flat_map(|it| it.to_le_bytes()).collect::<Vec<_>>();
        let write = [words(&[1, 3]), vec![7; 512]].concat();
        vec![
            Seed::default().offer(0, &write, 1).offer(1, &words(&[4, 0]), 1),
            Seed::default().offer(0, &words(&[0, 3]), 4097).offer(0, &words(&[8, 0]), 21),
            Seed::default().offer(0, &words(&[11, 0, 8, 8]), 1),
            Seed::default().offer(1, &words(&[13, 0, 3, 20 | 1 << 32]), 1),
        ]
    }

    fn finish(&self) {
        for disk in self.units.iter().map(|unit| unit.device.disk()) {
            let found = fs::read(disk.path()).unwrap();
            assert_eq!(found.len(), CONTENTS.len(), "the guest has resized its disk");
            if found != CONTENTS {
                assert!(!disk.is_read_only(), "the guest has changed a read-only disk");
                let file = fs::File::options().write(true).open(disk.path()).unwrap();
                file.write_all_at(&CONTENTS, 0).unwrap();
            }
        }
    }
}
