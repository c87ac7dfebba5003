//! The journal of a storage copy: a file in the destination that says who is copying, and what has been copied.
//!
//! The first line names the [`Attempt`]. Each further line has a name and, once that file is complete and flushed, the
//! version of its source. Lines are only appended, and the last one for a name counts. Only the holder of the journal's
//! lock changes the destination.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{Open, SYSTEM_ENTRIES};
use bellwether_claim::DiskLock;
use bellwether_claim::identity::refresh_name;

use crate::disk::lock;
use crate::error::{Context, Result, VolumeError, if_found};
use crate::part::{FILE_MODE, open, wait_for_writer};
use crate::target::sync_parent;
use crate::{Progress, Report};

pub(super) const JOURNAL: &str = "storage-move.journal";

/// One attempt at a storage copy that can be resumed.
#[derive(Clone, Default, Debug)]
pub struct Attempt {
    /// Identifies the copy. It has no spaces or line breaks.
    pub key: String,
    /// Once an attempt has begun, those with lower numbers are refused. A delayed call from an earlier leader therefore
    /// cannot change a copy that has become the storage.
    pub number: u32,
}

impl Attempt {
    /// The first line of the journal. Its length does not depend on the number, so it can be overwritten in place.
    fn header(&self) -> String {
        format!("{} {:010}", self.key, self.number)
    }

    fn may_follow(&self, header: &str) -> bool {
        let Some((key, number)) = header.split_once(' ') else { return false };
        key == self.key && number.parse().is_ok_and(|number: u32| number <= self.number)
    }
}

pub(super) struct Journal {
    file: File,
    path: PathBuf,
    bytes: u64,
    /// The last recorded version of each escaped name; empty if the entry is not a complete file.
    versions: HashMap<String, String>,
    _lock: DiskLock,
}

impl Journal {
    /// Begins a journal in an empty directory. A journal with no files beside it is taken over.
    pub(super) fn create(to: &Path, attempt: &Attempt, report: Report) -> Result<Self> {
        require_empty(to)?;
        let mut journal = Self::locked(to, Open::read_write().create(FILE_MODE), report)?;
        // Another copy may have run while this one waited for the lock.
        require_empty(to)?;
        journal.file.set_len(0).context("empty", &journal.path)?;
        journal.append(&attempt.header())?;
        sync_parent(&journal.path)?;
        Ok(journal)
    }

    /// Takes over the journal of an earlier attempt at the same copy. `None` if `to` has no such journal.
    pub(super) fn resume(to: &Path, attempt: &Attempt, report: Report) -> Result<Option<Self>> {
        let Some(mut journal) = if_found(Self::locked(to, Open::read_write(), report))? else {
            return Ok(None);
        };
        let mut contents = Vec::new();
        journal.file.read_to_end(&mut contents).context("read", &journal.path)?;
        let text = String::from_utf8_lossy(&contents);
        let mut lines = text.lines();
        if !lines.next().is_some_and(|header| attempt.may_follow(header)) {
            return Ok(None);
        }
        let records = lines.filter_map(|line| line.split_once('\t'));
        journal.versions = records.map(|(name, version)| (name.into(), version.into())).collect();
        journal.bytes = contents.len() as u64;
        journal.write_at(&attempt.header(), 0)?;
        Ok(Some(journal))
    }

    fn locked(to: &Path, how: Open, report: Report) -> Result<Self> {
        let path = to.join(JOURNAL);
        refresh_name(&path);
        let file = open(&path, how).context("open", &path)?;
        let _lock = wait_for_writer(|| {
            lock(&file, &path, false).or_else(|error| report(Progress::default()).and(Err(error)))
        })?;
        Ok(Self { file, path, bytes: 0, versions: HashMap::new(), _lock })
    }

    /// The version of the source from which this file was completely copied. It is empty for an entry that was only
    /// begun, and `None` for one that is not recorded.
    pub(super) fn version(&self, name: &Path) -> Option<&str> {
        self.versions.get(&escaped(name)).map(String::as_str)
    }

    pub(super) fn record(&mut self, name: &Path, version: &str) -> Result<()> {
        let name = escaped(name);
        // The line break comes first, so that a line that a crash has cut short does not damage the next one.
        self.append(&format!("\n{name}\t{version}"))?;
        self.versions.insert(name, version.into());
        Ok(())
    }

    pub(super) fn remove(self) -> Result<()> {
        fs::remove_file(&self.path).context("remove", &self.path)?;
        sync_parent(&self.path)
    }

    fn append(&mut self, text: &str) -> Result<()> {
        self.write_at(text, self.bytes)?;
        self.bytes += text.len() as u64;
        Ok(())
    }

    fn write_at(&self, text: &str, offset: u64) -> Result<()> {
        let written = self.file.write_all_at(text.as_bytes(), offset);
        written.and_then(|()| self.file.sync_all()).context("write", &self.path)
    }
}

fn escaped(name: &Path) -> String {
    name.as_os_str().as_encoded_bytes().escape_ascii().to_string()
}

/// The names in a directory.
pub(super) fn list(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).context("list", directory)?;
    entries
        .map(|entry| entry.map(|it| PathBuf::from(it.file_name())).context("list", directory))
        .collect()
}

fn require_empty(to: &Path) -> Result<()> {
    refresh_name(to.join(JOURNAL));
    let mut allowed = SYSTEM_ENTRIES.map(Path::new).to_vec();
    allowed.push(Path::new(JOURNAL));
    match list(to)?.into_iter().find(|name| !allowed.contains(&name.as_path())) {
        Some(name) => Err(not_empty(to, &name)),
        None => Ok(()),
    }
}

pub(super) fn not_empty(to: &Path, name: &Path) -> VolumeError {
    VolumeError::Refused(format!(
        "`{}` is not empty: it contains `{}`; give an empty directory elsewhere",
        to.display(),
        name.display()
    ))
}
