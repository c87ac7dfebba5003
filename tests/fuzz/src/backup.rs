//! Fuzzes backup manifests and index objects. An input replaces one such object in a copy of the golden tests'
//! repository. The input is encrypted with the repository's key, so that it reaches the parsers.
//!
//! All ways of reading a backed-up file must agree and stay within that file. The repository's other backup must remain
//! readable.

use std::fs;
use std::path::Path;
use std::process::Command;

use bellwether_backup::{
    BackupFile, Error, Location, Manifest, Progress, Repository, Retention, TimeZone,
};
use parking_lot::Mutex;
use prost::Message;
use tempfile::TempDir;

use crate::Target;

const GOLDEN: &str = "../../crates/protection/backup/tests/golden/format-1/.";
const KEY: &[u8] = b"correct horse battery staple";
const INDEX: &str = "index/00000000000000000000000000000001";
const FILES_MAX: usize = 3;

pub struct Backups {
    repository: Repository,
    /// The manifests of the repository's two backups. The fuzz input replaces the first one.
    golden: [Manifest; 2],
    directory: TempDir,
}

impl Backups {
    pub fn new() -> Self {
        let (directory, golden) =
            (crate::scratch(), Path::new(env!("CARGO_MANIFEST_DIR")).join(GOLDEN));
        assert!(
            Command::new("cp")
                .arg("-r")
                .arg(golden)
                .arg(directory.path())
                .status()
                .unwrap()
                .success()
        );
        let location = Location::Directory(directory.path().to_owned());
        let repository = Repository::open(&location, KEY, None).unwrap();
        let golden = repository.list().unwrap().backups.try_into().unwrap();
        Self { repository, golden, directory }
    }

    /// Reads a file of a backup in every way, and compares the results. Returns `None` if the file cannot be read.
    fn read(&self, file: &BackupFile) -> Option<()> {
        let (reader, progress) = (self.repository.reader(file).ok()?, Progress::default());
        let starts = Mutex::new(Vec::new());
        let keep = |offset: u64, data: &[u8]| {
            assert!(offset + data.len() as u64 <= file.bytes, "data beyond the file's end");
            starts.lock().push((offset, data[..data.len().min(64)].to_vec()));
            Ok::<_, Error>(())
        };
        let last = reader.read_at(file.bytes.saturating_sub(9), 64);
        reader.read_from(0, &progress, keep, drop).ok()?;
        assert_eq!((progress.bytes(), last.unwrap().len() as u64), (file.bytes, file.bytes.min(9)));
        let starts = starts.into_inner();
        let first = starts.iter().map(|(offset, _)| *offset).min();
        assert_eq!(reader.zero_until(0).unwrap(), first.unwrap_or(file.bytes));
        for (offset, data) in starts {
            assert_eq!(reader.read_at(offset, 64).unwrap(), data);
        }
        Some(())
    }

    fn check(&self) -> Option<()> {
        let [replaced, other] = &self.golden;
        let listing = self.repository.list().unwrap();
        assert!(
            listing.backups.contains(other)
                && listing.backups.len() + listing.unreadable.len() == 2
        );
        let retention = Retention { last: 1, hourly: 1, daily: 1, weekly: 1, monthly: 1 };
        assert!(retention.expired(&listing.backups, &TimeZone::UTC).len() < listing.backups.len());
        let manifest = self.repository.manifest(&replaced.id).ok()?;
        let read: Vec<_> =
            manifest.files.iter().take(FILES_MAX).map(|file| self.read(file)).collect();
        let verified = self.repository.verify(&[manifest], &Progress::default()).ok()?;
        (verified.damaged.is_empty() && !read.contains(&None)).then_some(())
    }
}

impl Target for Backups {
    fn seeds(&self) -> Vec<Vec<u8>> {
        // A file's root reference consists of a blob's ID, pack, offset and length. An index consists of a pack, a
        // count, and blob IDs with their lengths.
        let root = &self.golden[0].files[0].root;
        let index = [&[7], &root[16..32], &1u32.to_le_bytes(), &root[..16], &root[36..]].concat();
        let manifests =
            self.golden.iter().map(|manifest| [vec![0], manifest.encode_to_vec()].concat());
        manifests.chain([index]).collect()
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let Some((kind, data)) = input.split_first() else { return false };
        let (is_index, [replaced, other]) = (kind % 8 == 7, &self.golden);
        let manifest = if is_index { &replaced.encode_to_vec() } else { data };
        self.repository.put_sealed(&format!("backups/{}", replaced.id), manifest).unwrap();
        self.repository.put_sealed(INDEX, if is_index { data } else { &[] }).unwrap();
        let is_accepted = self.check().is_some();
        let reader = self.repository.reader(&other.files[0]).unwrap();
        assert_eq!(reader.read_at(0, 10).unwrap(), b"bellwether");
        let _may_be_absent = fs::remove_dir_all(self.directory.path().join("condemned"));
        // Count every input that is used as an index object as accepted. If `check` fails, that does not show that the
        // parser rejected the index: a well-formed index also fails if it contradicts the pack file that it describes.
        is_accepted || is_index
    }
}
