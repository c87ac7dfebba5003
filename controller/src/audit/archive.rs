//! This controller's copy of the audit log: files of JSON lines in `audit/`, each named after its first entry.
//!
//! The replicated state also holds the newest entries, so entries that a crash cuts off a file can be written again. A
//! file is therefore synced only when it is complete.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_core::access::audit::Log;
use bellwether_types::audit::Entry;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::base::controller::Controller;
use crate::base::pace::Changes;

const FILE_BYTES_MAX: u64 = 8 << 20;
const FILES_MAX: usize = 128;
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub struct Archive {
    dir: PathBuf,
    file_bytes_max: u64,
}

/// The newest file, to which entries are appended, with its length and the sequence number of its last entry.
#[derive(Default)]
struct Tail {
    file: Option<File>,
    bytes: u64,
    seq: u64,
}

/// Copies committed audit entries to the files. A write failure stops nothing else: the entries stay in the replicated
/// state, and the other controllers have their own files.
pub async fn run(controller: &Controller) -> anyhow::Result<()> {
    let archive = Archive::new(&controller.data_dir);
    let mut tail: Option<Tail> = None;
    let mut changes = Changes::of(controller);
    let is_written = |tail: &Option<Tail>| {
        controller.state().audit.log.head().0 <= tail.as_ref().map_or(0, |tail| tail.seq)
    };
    loop {
        changes.rest(is_written(&tail), WRITE_INTERVAL).await;
        if is_written(&tail) {
            continue;
        }
        let (log, files, known) =
            (controller.state().audit.log.clone(), archive.clone(), tail.take());
        match spawn_blocking(move || files.append(known, &log)).await? {
            Ok(written) => tail = Some(written),
            Err(error) => {
                let dir = archive.dir.display().to_string();
                tracing::error!(dir, %error, "cannot write the audit files; check the free space and the permissions");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

impl Archive {
    pub fn new(data_dir: &Path) -> Self {
        Self { dir: data_dir.join("audit"), file_bytes_max: FILE_BYTES_MAX }
    }

    fn path(&self, first_seq: u64) -> PathBuf {
        self.dir.join(format!("{first_seq:020}.jsonl"))
    }

    /// The first sequence number of each file, in ascending order.
    pub fn files(&self) -> io::Result<Vec<u64>> {
        let listing = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            listing => listing?,
        };
        let mut files = Vec::new();
        for file in listing {
            let name = file?.file_name();
            let number = name.to_str().and_then(|name| name.strip_suffix(".jsonl"));
            files.extend(number.filter(|it| it.len() == 20).and_then(|it| it.parse::<u64>().ok()));
        }
        files.sort_unstable();
        Ok(files)
    }

    /// The entries of one file. A damaged line is left out, and so shows as a gap.
    pub fn read(&self, first_seq: u64) -> io::Result<Vec<Entry>> {
        let bytes = match fs::read(self.path(first_seq)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            bytes => bytes?,
        };
        Ok(lines(&bytes).filter_map(parse).collect())
    }

    /// Opens the newest file, and cuts off what follows its last whole entry.
    fn open_tail(&self) -> io::Result<Tail> {
        let Some(first_seq) = self.files()?.pop() else { return Ok(Tail::default()) };
        let path = self.path(first_seq);
        let content = fs::read(&path)?;
        let (mut bytes, mut seq) = (content.len() as u64, first_seq.saturating_sub(1));
        for line in lines(&content).rev() {
            if let Some(entry) = parse(line) {
                seq = entry.seq;
                break;
            }
            bytes -= line.len() as u64;
        }
        let file = OpenOptions::new().append(true).open(path)?;
        file.set_len(bytes)?;
        Ok(Tail { file: Some(file), bytes, seq })
    }

    fn append(&self, tail: Option<Tail>, log: &Log) -> io::Result<Tail> {
        let mut tail = tail.map_or_else(|| self.open_tail(), Ok)?;
        for entry in log.after(tail.seq) {
            let is_next = entry.seq == tail.seq + 1;
            if !is_next {
                let (from, to) = (tail.seq + 1, entry.seq - 1);
                tracing::warn!(
                    from,
                    to,
                    "these audit entries are only in the files of other controllers"
                );
            }
            let mut file = match tail.file.take() {
                Some(file) if is_next && tail.bytes < self.file_bytes_max => file,
                complete => {
                    tail.bytes = 0;
                    self.rotate(complete, entry.seq)?
                }
            };
            let mut line = serde_json::to_vec(entry)?;
            line.push(b'\n');
            file.write_all(&line)?;
            tail = Tail { file: Some(file), bytes: tail.bytes + line.len() as u64, seq: entry.seq };
        }
        Ok(tail)
    }

    fn rotate(&self, complete: Option<File>, first_seq: u64) -> io::Result<File> {
        if let Some(file) = complete {
            file.sync_all()?;
            bellwether_broker::fs::sync_dir(&self.dir)?;
        }
        bellwether_member::create_private_dir(&self.dir).map_err(io::Error::other)?;
        for oldest in self.files()?.into_iter().rev().skip(FILES_MAX - 1) {
            fs::remove_file(self.path(oldest))?;
        }
        OpenOptions::new().append(true).create(true).mode(0o600).open(self.path(first_seq))
    }
}

fn lines(bytes: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    bytes.split_inclusive(|byte| *byte == b'\n')
}

fn parse(line: &[u8]) -> Option<Entry> {
    serde_json::from_slice(line.strip_suffix(b"\n")?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(numbers: std::ops::RangeInclusive<u64>) -> Log {
        let mut log = Log::default();
        numbers.for_each(|seq| log.push(Entry { seq, ..Entry::default() }));
        log
    }

    fn numbers(archive: &Archive) -> Vec<u64> {
        let entries = archive.files().unwrap().into_iter().flat_map(|it| archive.read(it).unwrap());
        entries.map(|entry| entry.seq).collect()
    }

    #[test]
    fn a_torn_line_is_rewritten_and_a_gap_starts_a_new_file() {
        let dir = tempfile::tempdir().unwrap();
        let archive = Archive::new(dir.path());
        let tail = archive.append(None, &log(1..=3)).unwrap();
        tail.file.unwrap().set_len(tail.bytes - 1).unwrap();
        let tail = archive.append(None, &log(1..=4)).unwrap();
        archive.append(Some(tail), &log(8..=9)).unwrap();
        assert_eq!(numbers(&archive), [1, 2, 3, 4, 8, 9]);
        assert_eq!(archive.files().unwrap(), [1, 8]);
    }

    #[test]
    fn the_oldest_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let archive = Archive { file_bytes_max: 1, ..Archive::new(dir.path()) };
        archive.append(None, &log(1..=130)).unwrap();
        assert_eq!(numbers(&archive), Vec::from_iter(3..=130));
    }
}
