//! An import creates a complete raw disk, or none.

use std::fs::File;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bellwether_image::{Import, ImportError, Imported, Source};
use bellwether_types::DiskFormat;
use tempfile::TempDir;

use crate::common::{MIB, bomb, convert, disk, qemu_img};

struct Fixture {
    directory: TempDir,
    target: PathBuf,
}

impl Fixture {
    fn new() -> Self {
        // Not every temporary directory supports sparse files.
        let directory = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let target = directory.path().join("web-1.raw");
        Self { directory, target }
    }

    fn import(&self, source: &Source, bytes: u64) -> Result<Imported, ImportError> {
        Import { source, target: &self.target, bytes }.run(|_, _| ControlFlow::Continue(()))
    }

    /// The number of files that imports have created.
    fn leftovers(&self) -> usize {
        let is_made = |name: &str| name.starts_with("web-1");
        let files = std::fs::read_dir(self.directory.path()).unwrap();
        files.filter(|file| is_made(file.as_ref().unwrap().file_name().to_str().unwrap())).count()
    }
}

fn open(path: &Path, format: DiskFormat) -> Source {
    Source::open(path, format).unwrap()
}

#[test]
fn an_image_becomes_a_raw_disk_with_holes() {
    let fixture = Fixture::new();
    let (raw, bytes) = disk(fixture.directory.path());
    // Also test a source that is a sparse raw image.
    let sparse = fixture.directory.path().join("sparse.raw");
    qemu_img(&["convert", "-O", "raw", raw.to_str().unwrap(), sparse.to_str().unwrap()]);
    for source in [
        open(&convert(&raw, "-c"), DiskFormat::Qcow2),
        open(&raw, DiskFormat::Raw),
        open(&sparse, DiskFormat::Raw),
    ] {
        let mut last = (0, 0);
        let made = Import { source: &source, target: &fixture.target, bytes: 64 * MIB }
            .run(|done, total| {
                assert!((done, total) >= last, "it goes back");
                last = (done, total);
                ControlFlow::Continue(())
            })
            .unwrap();
        assert_eq!(last.0, last.1, "it ends before all is done");
        assert!(made.written_bytes < 4 * MIB, "zeroes are written: {made:?}");
        let read = std::fs::read(&fixture.target).unwrap();
        assert_eq!((read.len() as u64, made.bytes), (64 * MIB, 64 * MIB));
        assert!(read[..bytes.len()] == bytes && read[bytes.len()..].iter().all(|byte| *byte == 0));
        let used = std::fs::metadata(&fixture.target).unwrap().blocks() * 512;
        assert!(used < 6 * MIB, "{used} bytes are used");
        assert_eq!(fixture.leftovers(), 1);
        std::fs::remove_file(&fixture.target).unwrap();
    }
}

#[test]
fn only_the_owner_can_read_an_imported_disk() {
    let fixture = Fixture::new();
    let (raw, bytes) = disk(fixture.directory.path());
    fixture.import(&open(&raw, DiskFormat::Raw), bytes.len() as u64).unwrap();
    assert_eq!(std::fs::metadata(&fixture.target).unwrap().mode() & 0o777, 0o600);
}

#[test]
fn an_existing_target_is_never_overwritten() {
    let fixture = Fixture::new();
    let (raw, _) = disk(fixture.directory.path());
    let source = open(&raw, DiskFormat::Raw);
    std::fs::write(&fixture.target, "precious").unwrap();
    let refused = fixture.import(&source, source.bytes()).unwrap_err();
    assert!(matches!(refused, ImportError::Exists { .. }), "{refused}");
    std::fs::remove_file(&fixture.target).unwrap();
    // Somebody else takes the name while the import is under way.
    let taken =
        Import { source: &source, target: &fixture.target, bytes: source.bytes() }.run(|_, _| {
            std::fs::write(&fixture.target, "precious").unwrap();
            ControlFlow::Continue(())
        });
    assert!(matches!(taken, Err(ImportError::Exists { .. })), "{taken:?}");
    assert_eq!(std::fs::read_to_string(&fixture.target).unwrap(), "precious");
    assert_eq!(fixture.leftovers(), 1);
}

#[test]
fn a_concurrent_import_to_the_same_target_is_refused() {
    let fixture = Fixture::new();
    let (raw, _) = disk(fixture.directory.path());
    let source = open(&raw, DiskFormat::Raw);
    let made =
        Import { source: &source, target: &fixture.target, bytes: source.bytes() }.run(|_, _| {
            let refused = fixture.import(&source, source.bytes()).unwrap_err();
            assert!(matches!(refused, ImportError::UnderWay { .. }), "{refused}");
            ControlFlow::Continue(())
        });
    made.unwrap();
    assert_eq!(fixture.leftovers(), 1);
}

#[test]
fn a_failed_or_cancelled_import_leaves_no_file() {
    let fixture = Fixture::new();
    let (raw, bytes) = disk(fixture.directory.path());
    let image = convert(&raw, "-c");
    let source = open(&image, DiskFormat::Qcow2);
    let refused = fixture.import(&source, source.bytes() - 512).unwrap_err();
    assert!(matches!(refused, ImportError::Smaller { .. }), "{refused}");
    let refused = fixture.import(&source, source.bytes() + 1).unwrap_err();
    assert!(matches!(refused, ImportError::Odd { .. }), "{refused}");
    for when in [0, 1, bytes.len() as u64 / 10] {
        let cancelled = Import { source: &source, target: &fixture.target, bytes: source.bytes() }
            .run(
                |done, _| {
                    if done >= when { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                },
            );
        assert!(matches!(cancelled, Err(ImportError::Cancelled)), "{cancelled:?}");
        assert_eq!(fixture.leftovers(), 0);
    }
    // Truncate the image so that its tables stay intact, and some of its data is lost.
    let file = File::options().write(true).open(&image).unwrap();
    file.set_len(file.metadata().unwrap().len() - 70_000).unwrap();
    let failed = fixture.import(&source, source.bytes()).unwrap_err();
    assert!(matches!(failed, ImportError::Read(_)), "{failed}");
    assert_eq!(fixture.leftovers(), 0);
}

#[test]
fn an_image_larger_than_the_free_space_is_refused_at_once() {
    let fixture = Fixture::new();
    let path = fixture.directory.path().join("bomb.qcow2");
    // 15 TiB, just below ext4's limit of 16 TiB for a file.
    bomb(&path, 30);
    let source = open(&path, DiskFormat::Qcow2);
    let refused = fixture.import(&source, source.bytes()).unwrap_err();
    assert!(matches!(refused, ImportError::NoSpace { .. }), "{refused}");
    assert_eq!(fixture.leftovers(), 0);
}

#[test]
fn an_image_of_another_format_is_not_taken_for_a_raw_one() {
    let fixture = Fixture::new();
    let image = convert(&disk(fixture.directory.path()).0, "");
    let refused = Source::open(&image, DiskFormat::Raw).err().unwrap().to_string();
    assert!(refused.contains("begins like a qcow2 image"), "{refused}");
}

#[test]
fn a_raw_image_that_ends_inside_a_partition_is_refused() {
    let fixture = Fixture::new();
    let (path, mut disk) = (fixture.directory.path().join("cut"), vec![0; 4096]);
    (disk[450], disk[454], disk[458], disk[510], disk[511]) = (0x83, 1, 7, 0x55, 0xaa);
    std::fs::write(&path, &disk).unwrap();
    assert!(Source::open(&path, DiskFormat::Raw).is_ok());
    std::fs::write(&path, &disk[..3072]).unwrap();
    let refused = Source::open(&path, DiskFormat::Raw).err().unwrap().to_string();
    assert!(refused.contains("incomplete") && refused.contains("truncate -s 4096"), "{refused}");
}
