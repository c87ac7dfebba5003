//! Files with compressed memory are smaller, and otherwise behave like other files.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bellwether_statefile::*;

use crate::common::*;

fn key() -> StateKey {
    StateKey::new([7; 32])
}

/// Four chunks: one compressible, one incompressible, one all zero, and one short.
fn memories() -> Vec<Vec<u8>> {
    let mut seeds = [9; 64 * 3 + 2];
    seeds[3] = 0;
    seeds[64 + 8..64 * 3].fill(0);
    let mut memories = vec![memory(&seeds)];
    let mut word = 1u64;
    for bytes in memories[0][64 * PAGE..72 * PAGE].chunks_mut(8) {
        word = word.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        bytes.copy_from_slice(&(word ^ word >> 33).to_be_bytes());
    }
    memories
}

fn written(directory: &Path, key: Option<&StateKey>, packed: bool) -> (SealedFile, Vec<Vec<u8>>) {
    let mut memories = memories();
    let form = Form { key, rounds: true, packed };
    let regions = regions_of(&memories);
    let mut writer = StateFileWriter::create_as(form, directory, identity(), &regions).unwrap();
    assert_eq!(writer.memory().write_group(0, &memories[0]).unwrap(), 63 + 8 + 2);
    writer.freeze_fixed().unwrap();
    let mut buffer = SegmentBuffer::new();
    let bytes = memory(&[4]);
    buffer.push(1, |target| target.copy_from_slice(&bytes));
    writer.memory().append(1, &mut buffer).unwrap();
    memories[0][PAGE..2 * PAGE].copy_from_slice(&bytes);
    writer.add_section("serial", 1, b"state").unwrap();
    (writer.seal().unwrap(), memories)
}

fn open(sealed: &SealedFile, key: Option<&StateKey>) -> StateFile {
    StateFile::open_knowing(&sealed.path, &expect(sealed), key, Known::default()).unwrap()
}

#[test]
fn compressed_file_round_trips_and_is_smaller() {
    for key in [None, Some(&key())] {
        let [plain, packed] = [false, true].map(|packed| {
            let directory = tempfile::tempdir().unwrap();
            let (sealed, memories) = written(directory.path(), key, packed);
            let mut file = open(&sealed, key);
            assert!(read_all(&file).unwrap() == memories, "{key:?} {packed}");
            assert_eq!(file.take_sections().take("serial").unwrap().bytes, b"state");
            assert_eq!(file.header().version == FORMAT_PACKED, packed);
            // Read several chunks at a time, as a restore does.
            let mut buffer = AlignedBuf::new((GROUP_CHUNKS * CHUNK_SIZE) as usize);
            file.read_group(0, 4, &mut buffer).unwrap();
            assert!(buffer.as_slice()[..3 * PAGE] == memories[0][..3 * PAGE]);
            assert!(buffer.as_slice()[64 * PAGE..128 * PAGE] == memories[0][64 * PAGE..128 * PAGE]);
            (sealed.bytes_written, fs::metadata(&sealed.path).unwrap().blocks() * 512)
        });
        // The first chunk compresses to almost nothing.
        assert!(packed.0 + 50 * PAGE_SIZE < plain.0, "{packed:?} {plain:?}");
        assert!(packed.1 < plain.1, "{packed:?} {plain:?}");
    }
}

#[test]
fn corruption_is_detected_in_a_compressed_file() {
    for key in [None, Some(&key())] {
        let directory = tempfile::tempdir().unwrap();
        let (sealed, _) = written(directory.path(), key, true);
        let data = StateFile::inspect(&sealed.path).unwrap().header.data_offset;
        let file = OpenOptions::new().read(true).write(true).open(&sealed.path).unwrap();
        for at in [data + 9, data + 66 * PAGE_SIZE] {
            flip(&file, at, 3);
            assert!(read_all(&open(&sealed, key)).is_err(), "at {at}");
            flip(&file, at, 3);
        }
        read_all(&open(&sealed, key)).unwrap();
    }
}

/// The hash of the golden file of format 4. That file is encrypted, like the files that a cluster writes.
const GOLDEN_HASH: &str = "d782bb6ba856f4bf9fc00ab51211a513bcb518fd3dd6960c64fa170c06d85fff";

fn golden_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/v4.state")
}

#[test]
fn the_golden_file_of_format_4_still_opens() {
    let Inspection { header, hash } = StateFile::inspect(&golden_path()).unwrap();
    assert_eq!(header.version, FORMAT_PACKED);
    assert_eq!(bellwether_types::hex::encode(&hash), GOLDEN_HASH);
    let directory = tempfile::tempdir().unwrap();
    let (sealed, memories) = written(directory.path(), Some(&key()), true);
    let expect = Expect { hash, ..expect(&sealed) };
    let file =
        StateFile::open_knowing(&golden_path(), &expect, Some(&key()), Known::default()).unwrap();
    assert!(read_all(&file).unwrap() == memories);
}
