//! Fuzzes the VHDX reader, with the invariants of the qcow2 target. Checksums are corrected, so that edits get past them.

use std::fs::{self, File};
use std::path::Path;

use bellwether_image::Source;
use bellwether_image::vhdx::Vhdx;
use bellwether_test_support::vhdx::{MIB, VhdxFile, ZERO, seal};
use tempfile::TempDir;

use crate::Target;
use crate::input::{Input, Seed};
use crate::qcow2::check_stretches;

const FILE_BYTES_MAX: usize = 6 * MIB;

pub struct Images(TempDir);

impl Images {
    pub fn new() -> Self {
        let directory = crate::scratch();
        fs::write(directory.path().join("parent"), b"parents ".repeat(1024)).unwrap();
        Self(directory)
    }
}

fn open(directory: &Path) -> Option<Source> {
    let image = Vhdx::open(File::open(directory.join("image")).unwrap()).ok()?;
    // Reads must be safe even if this check fails.
    let _is_complete = image.check_complete();
    let parent = Source::raw(File::open(directory.join("parent")).unwrap()).unwrap();
    Some(Source::Vhdx(image.with_parent(parent)))
}

impl Target for Images {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let mut dynamic = VhdxFile::new(1, 3 << 20, 4096);
        dynamic.write(MIB, b"present");
        let mut child = VhdxFile::new(2, 3 << 20, 512).with_parent(1, "relative_path", "parent");
        child.write_sectors(512, &[7; 512], 0);
        child.set_state(1, ZERO);
        vec![Seed::of(&[0]).file(&dynamic.bytes), Seed::of(&[0]).file(&child.bytes)]
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let (input, directory) = (&mut Input(input), self.0.path());
        let start = input.number();
        let mut file = input.file(FILE_BYTES_MAX);
        seal(&mut file);
        fs::write(directory.join("image"), file).unwrap();
        let (Some(image), Some(other)) = (open(directory), open(directory)) else { return false };
        check_stretches(&image, &other, start)
    }
}
