//! Fuzzes the reader of sparse VMDK extents, with the invariants of the qcow2 target.

use std::fs::{self, File};
use std::path::Path;

use bellwether_image::{Source, Vmdk};
use tempfile::TempDir;

use crate::Target;
use crate::input::{Input, Seed, put};
use crate::qcow2::check_stretches;

const FILE_BYTES_MAX: usize = 1 << 20;

pub struct Images(TempDir);

impl Images {
    pub fn new() -> Self {
        Self(crate::scratch())
    }
}

fn open(path: &Path, bytes: u64) -> Option<Source> {
    let mut image = Vmdk::default();
    image.push(File::open(path).unwrap(), bytes).ok()?.then_some(Source::Vmdk(image))
}

impl Target for Images {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let mut file = vec![0; 14 * 512];
        put(&mut file, 0, b"KDMV\x02\0\0\0\x04");
        // The capacity, the sizes of a grain and a table, the directory's sector, the table's, and two grains.
        for (at, number) in [(12, 64), (20, 8), (44, 512), (56, 1), (512, 2), (1024, 6), (1028, 1)]
        {
            put(&mut file, at, &u32::to_le_bytes(number));
        }
        put(&mut file, 6 * 512, b"data");
        vec![Seed::of(&[0, 64 * 512]).file(&file)]
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let (input, path) = (&mut Input(input), self.0.path().join("image"));
        let (start, bytes) = (input.number(), input.number());
        fs::write(&path, input.file(FILE_BYTES_MAX)).unwrap();
        let (Some(image), Some(other)) = (open(&path, bytes), open(&path, bytes)) else {
            return false;
        };
        check_stretches(&image, &other, start)
    }
}
