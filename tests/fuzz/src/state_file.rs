//! Fuzzes state files of all formats, both with and without corrected checksums.
//!
//! All ways of reading a page must agree. If a file is readable, then after one more bit is flipped it must either read
//! the same or be refused.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bellwether_statefile::{
    AlignedBuf, CHUNK_SIZE, Expect, Export, Form, Identity, Known, MemoryRegion, PAGE_SIZE,
    STRETCH_MAX, SegmentBuffer, StateFile, StateFileWriter, StateKey, TailFile,
};
use bellwether_types::{Epoch, VmId};
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64;

use crate::input::{Input, Seed};
use crate::{Target, state_sums};

const FILE_BYTES_MAX: usize = 1 << 19;
const PAGE: usize = PAGE_SIZE as usize;

/// A state file's contents: the checksum of each page that is present, and the sections as text.
type Contents = (BTreeMap<u64, u64>, String);

pub struct StateFiles {
    key: StateKey,
    buffer: AlignedBuf,
    path: PathBuf,
    directory: TempDir,
}

impl StateFiles {
    pub fn new() -> Self {
        let directory = crate::scratch();
        let buffer = AlignedBuf::new(STRETCH_MAX.max(CHUNK_SIZE as usize));
        Self {
            key: StateKey::new([7; 32]),
            buffer,
            path: directory.path().join("state"),
            directory,
        }
    }

    /// Reads the whole file. Returns `None` if the file is refused, in whole or in part.
    fn read(&mut self, expect: &Expect) -> Option<Contents> {
        let file = StateFile::open_knowing(&self.path, expect, Some(&self.key), Known::default());
        let mut file = file.map_err(|error| error.to_string()).ok()?;
        let mut pages = BTreeMap::new();
        for chunk in 0..file.layout().chunk_count() {
            file.read_group(chunk, 1, &mut self.buffer).ok()?;
            let (present, numbers) =
                (file.present(chunk).unwrap(), file.layout().pages(chunk).unwrap());
            for index in (0..64).filter(|index| present >> index & 1 == 1) {
                let page = numbers.start + index as u64;
                assert!(numbers.contains(&page), "page {page} is outside its chunk");
                pages.insert(page, xxh3_64(&self.buffer.as_slice()[index * PAGE..][..PAGE]));
            }
        }
        for stretch in file.stretches(0..file.layout().page_count()) {
            let check = |page, bytes: &[u8]| {
                let zeros = xxh3_64(&[0; PAGE]);
                assert_eq!(*pages.get(&page).unwrap_or(&zeros), xxh3_64(bytes), "page {page}");
            };
            file.read_stretch(&stretch, &mut self.buffer, check).ok()?;
        }
        self.follow(&file);
        Some((pages, format!("{:?}", file.take_sections())))
    }

    /// Reads the file's segments in two ways: as the destination of a pre-copy does, and as a replication does.
    fn follow(&mut self, file: &StateFile) {
        let tail = TailFile::open(&self.path, &file.header().identity, Some(&self.key));
        let export = Export::open(&self.path).unwrap();
        for segment in file.segments().iter() {
            assert_eq!(export.segment(segment).unwrap().start, segment.offset);
            if let Ok(tail) = &tail {
                let _may_be_damaged = tail.read_segment(segment, &mut self.buffer);
            }
        }
    }
}

/// Writes a valid state file with two regions and three chunks. Encrypted pages are not sparse, so an encrypted file
/// gets data in only one chunk, to keep it small.
fn written(directory: &Path, form: Form<'_>) -> Vec<u8> {
    let identity = Identity {
        vm_id: VmId::from_uuid(uuid::Uuid::from_u128(7)),
        epoch: Epoch(3),
        generation: 1,
    };
    let regions = [(0, 65), (1 << 32, 2)]
        .map(|(start, pages)| MemoryRegion { start, length: pages * PAGE_SIZE });
    let mut writer = StateFileWriter::create_as(form, directory, identity, &regions).unwrap();
    let mut memory = vec![0; 65 * PAGE];
    for page in if form.key.is_some() { &[1][..] } else { &[0, 1, 5, 64] } {
        memory[page * PAGE] = 9;
    }
    writer.memory().write_group(0, &memory).unwrap();
    writer.freeze_fixed().unwrap();
    for round in (1..3).filter(|_| form.rounds) {
        let mut segment = SegmentBuffer::new();
        for (page, byte) in [(round - 1, 0), (5, round), (66, round)] {
            segment.push(page.into(), |bytes| {
                bytes.fill(0);
                bytes[0] = if form.key.is_some() { 0 } else { byte };
            });
        }
        writer.memory().append(round.into(), &mut segment).unwrap();
    }
    writer.add_section("serial", 1, b"state").unwrap();
    writer.add_section("vcpu.0", 1, b"registers").unwrap();
    let path = writer.seal().unwrap().path;
    let file = fs::read(&path).unwrap();
    fs::remove_file(path).unwrap();
    file
}

impl Target for StateFiles {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let key = Some(&self.key);
        let forms = [
            (None, false, false),
            (None, true, false),
            (None, true, true),
            (key, true, false),
            (key, true, true),
        ];
        let seed = |(key, rounds, packed)| {
            let file = written(self.directory.path(), Form { key, rounds, packed });
            let mut corrected = file.clone();
            state_sums::correct(&mut corrected);
            assert!(corrected == file, "state_sums.rs does not follow the format");
            Seed::of(&[0, 8 * 8200]).file(&file)
        };
        forms.map(seed).into()
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let input = &mut Input(input);
        let (keeps_sums, bit) = (input.below(8) == 7, input.number() as usize);
        let mut bytes = input.file(FILE_BYTES_MAX);
        if !keeps_sums {
            state_sums::correct(&mut bytes);
        }
        let file = fs::File::create(&self.path).unwrap();
        file.set_len(bytes.len() as u64).unwrap();
        for (index, page) in bytes.chunks(PAGE).enumerate().filter(|(_, page)| *page != [0; PAGE]) {
            file.write_all_at(page, (index * PAGE) as u64).unwrap();
        }
        let Ok(found) = StateFile::inspect(&self.path) else { return false };
        let Identity { vm_id, epoch, .. } = found.header.identity;
        let expect = Expect { vm_id, epoch, generation: None, hash: found.hash };
        let Some(contents) = self.read(&expect) else { return false };
        let at = bit / 8 % bytes.len();
        file.write_all_at(&[bytes[at] ^ 1 << (bit % 8)], at as u64).unwrap();
        assert!(
            self.read(&expect).is_none_or(|it| it == contents),
            "damage at {at} goes unnoticed"
        );
        true
    }
}
