//! Encrypted files contain no readable guest data, and restore like other files.

use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_statefile::*;

use crate::common::*;

const SECRET: &[u8] = b"correct horse battery staple";

fn key() -> StateKey {
    StateKey::new([7; 32])
}

fn open(sealed: &SealedFile, key: Option<&StateKey>) -> Result<StateFile, StateFileError> {
    StateFile::open_knowing(&sealed.path, &expect(sealed), key, Known::default())
}

/// Two sparse memory regions. The first region has a full chunk and a short one, and each of these chunks contains
/// `SECRET`.
fn memories() -> Vec<Vec<u8>> {
    let mut seeds = [0; 70];
    [0, 1, 2, 10, 64, 65].iter().for_each(|page: &usize| seeds[*page] = 9);
    let mut memories = vec![memory(&seeds), memory(&[0, 5, 0])];
    for at in [0, 65 * PAGE + 100] {
        memories[0][at..at + SECRET.len()].copy_from_slice(SECRET);
    }
    memories
}

fn written(directory: &Path) -> (SealedFile, Vec<Vec<u8>>, Vec<SegmentRef>) {
    let mut memories = memories();
    let regions = regions_of(&memories);
    let key = key();
    let form = Form { key: Some(&key), ..Form::default() };
    let mut writer = StateFileWriter::create_as(form, directory, identity(), &regions).unwrap();
    writer.memory().write_group(0, &memories[0]).unwrap();
    writer.memory().write_group(2, &memories[1]).unwrap();
    writer.freeze_fixed().unwrap();
    let mut buffer = SegmentBuffer::new();
    // The segment has new pages, a zero page and a rewritten page, and spans both regions.
    for (page, seed) in [(3u64, 4), (5, 0), (65, 6), (71, 8)] {
        let bytes = memory(&[seed]);
        buffer.push(page, |target| target.copy_from_slice(&bytes));
        let (region, offset) = writer.layout().page_place(page).unwrap();
        memories[region][offset as usize..offset as usize + PAGE].copy_from_slice(&bytes);
    }
    let segment = writer.memory().append(1, &mut buffer).unwrap();
    writer.add_section("serial", 1, SECRET).unwrap();
    (writer.seal().unwrap(), memories, vec![segment])
}

#[test]
fn encrypted_file_round_trips_and_contains_no_plaintext() {
    let directory = tempfile::tempdir().unwrap();
    let (sealed, memories, _) = written(directory.path());
    let mut file = open(&sealed, Some(&key())).unwrap();
    assert!(read_all(&file).unwrap() == memories);
    assert_eq!(file.take_sections().take("serial").unwrap().bytes, SECRET);
    let bytes = fs::read(&sealed.path).unwrap();
    for text in [SECRET, &memory(&[4])[..64], &memory(&[9])[..64]] {
        assert!(!bytes.windows(text.len()).any(|part| part == text));
    }
}

#[test]
fn two_files_of_the_same_save_have_different_ciphertext() {
    let memory_of = |sealed: &SealedFile| {
        let header = StateFile::inspect(&sealed.path).unwrap().header;
        let bytes = fs::read(&sealed.path).unwrap();
        bytes[header.data_offset as usize..][..PAGE].to_vec()
    };
    let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    assert_ne!(memory_of(&written(one.path()).0), memory_of(&written(other.path()).0));
}

#[test]
fn missing_or_wrong_key_gives_a_specific_error() {
    let directory = tempfile::tempdir().unwrap();
    let (sealed, ..) = written(directory.path());
    let problem = |key| open(&sealed, key).unwrap_err().problem().unwrap().clone();
    assert_eq!(problem(None), FormatError::NoKey);
    let other = problem(Some(&StateKey::new([8; 32])));
    assert!(matches!(other, FormatError::OtherKey { .. }), "{other}");
    assert!(other.to_string().contains("restore it in the cluster that saved it"));
}

#[test]
fn corruption_is_detected_in_chunks_and_segments() {
    let directory = tempfile::tempdir().unwrap();
    let (sealed, _, segments) = written(directory.path());
    let data = StateFile::inspect(&sealed.path).unwrap().header.data_offset;
    let file = OpenOptions::new().read(true).write(true).open(&sealed.path).unwrap();
    for at in [data + 10 * PAGE_SIZE + 9, segments[0].offset + PAGE_SIZE + 1] {
        flip(&file, at, 3);
        assert!(read_all(&open(&sealed, Some(&key())).unwrap()).is_err(), "at {at}");
        flip(&file, at, 3);
    }
    read_all(&open(&sealed, Some(&key())).unwrap()).unwrap();
}

#[test]
fn encrypted_file_can_be_prefetched() {
    let directory = tempfile::tempdir().unwrap();
    let (sealed, memories, segments) = written(directory.path());
    let tail = TailFile::open(&sealed.path, &identity(), Some(&key())).unwrap();
    let entry = open(&sealed, Some(&key())).unwrap().chunk(0).unwrap();
    let mut buffer = AlignedBuf::new(CHUNK_SIZE as usize);
    tail.read_chunks(0, &[entry], &mut buffer).unwrap();
    assert!(buffer.as_slice()[..PAGE] == memories[0][..PAGE]);
    let (segment, data) = tail.read_segment(&segments[0], &mut buffer).unwrap();
    assert_eq!(segment.pages.len(), 4);
    assert!(data[..PAGE] == memories[0][3 * PAGE..4 * PAGE]);
    let mut rounds = Rounds::new(tail.layout().page_count());
    rounds.insert(segment).unwrap();
    let known = Known { rounds, ..Known::default() };
    let again = StateFile::open_knowing(&sealed.path, &expect(&sealed), Some(&key()), known);
    assert!(read_all(&again.unwrap()).unwrap() == memories);
}

#[test]
fn known_chunk_table_is_reused_only_if_it_matches_the_seal() {
    let directory = tempfile::tempdir().unwrap();
    let (sealed, memories, _) = written(directory.path());
    let file = open(&sealed, Some(&key())).unwrap();
    let chunks: Vec<_> = (0..).map_while(|chunk| file.chunk(chunk)).collect();
    let open_knowing = |change: fn(&mut ChunkEntry)| {
        let mut chunks = ChunkTable::from(chunks.clone());
        chunks.sum_up();
        change(&mut chunks.entries_mut()[0]);
        let known = Known { chunks: Arc::new(chunks), ..Known::default() };
        let key = Some(&key());
        StateFile::open_knowing(&sealed.path, &expect(&sealed), key, known)
            .map(|file| read_all(&file).unwrap() == memories)
    };
    let wrong: [fn(&mut ChunkEntry); 3] =
        [|entry| entry.present ^= 1, |entry| entry.checksum ^= 1, |entry| entry.tag_rest ^= 1];
    assert!(wrong.iter().all(|change| open_knowing(*change).unwrap()));
    let damaged = OpenOptions::new().read(true).write(true).open(&sealed.path).unwrap();
    flip(&damaged, file.header().chunk_table.offset, 0);
    assert!(open_knowing(|_| ()).unwrap());
    assert!(open_knowing(wrong[0]).is_err());
}

/// The hash of the golden file of format 3.
const GOLDEN_HASH: &str = "0ddf6ead336c87db4cdb81c37473097a6285572d30e70577236c88572120299d";

fn golden_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/v3.state")
}

#[test]
fn the_golden_file_of_format_3_still_opens() {
    let Inspection { header, hash } = StateFile::inspect(&golden_path()).unwrap();
    assert_eq!(header.version, FORMAT_ENCRYPTED);
    assert_eq!(bellwether_types::hex::encode(&hash), GOLDEN_HASH);
    let directory = tempfile::tempdir().unwrap();
    let (sealed, memories, _) = written(directory.path());
    let expect = Expect { hash, ..expect(&sealed) };
    let file = StateFile::open_knowing(&golden_path(), &expect, Some(&key()), Known::default());
    let mut file = file.unwrap();
    assert!(read_all(&file).unwrap() == memories);
    assert_eq!(file.take_sections().take("serial").unwrap().bytes, SECRET);
}

#[test]
fn another_cluster_adopts_an_encrypted_file_given_only_the_file_key() {
    let directory = tempfile::tempdir().unwrap();
    let (sealed, memories, segments) = written(directory.path());
    let export = Export::open(&sealed.path).unwrap();
    let head_and_three_pages = segments[0].offset..segments[0].offset + 4 * PAGE_SIZE;
    assert_eq!(export.segment(&segments[0]).unwrap(), head_and_three_pages);
    let (file_key, theirs) = (export.key(&key()).unwrap().unwrap(), StateKey::new([8; 32]));
    let file = OpenOptions::new().write(true).open(&sealed.path).unwrap();

    assert!(!open(&sealed, Some(&key())).unwrap().is_adopted());
    let vm = expect(&sealed).vm_id;
    adopt(&file, vm, &FileKey([0; 32]), &theirs).unwrap();
    assert!(open(&sealed, Some(&theirs)).is_err());
    adopt(&file, vm, &file_key, &theirs).unwrap();
    assert!(read_all(&open(&sealed, Some(&theirs)).unwrap()).unwrap() == memories);
    assert!(open(&sealed, Some(&theirs)).unwrap().is_adopted());
    assert!(open(&sealed, Some(&StateKey::new([9; 32]))).is_err());
    assert!(!fs::read(&sealed.path).unwrap().windows(32).any(|part| part == file_key.0));

    // If the VM stays saved, the same file can be exported again to a third cluster.
    let export = Export::open(&sealed.path).unwrap();
    assert_eq!(export.key(&theirs).unwrap().unwrap().0, file_key.0);
    assert!(export.key(&StateKey::new([9; 32])).is_err());
}
