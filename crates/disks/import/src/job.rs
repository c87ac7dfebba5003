//! Temporary files, progress and cancellation.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::extents::{PIECE_BYTES, nonzero_runs};
use crate::{BYTES_MAX, Error};

/// A private directory for temporary files, removed on drop. The files have no names, so that their space is freed
/// even if the process is killed.
pub struct Scratch(TempDir);

impl Scratch {
    /// Creates the directory in `$TMPDIR` or `/var/tmp`. `/tmp` is often in memory, and too small for disks.
    pub fn new() -> Result<Self, Error> {
        let given = std::env::var_os("TMPDIR").filter(|directory| !directory.is_empty());
        let parent = PathBuf::from(given.unwrap_or_else(|| "/var/tmp".into()));
        let private = Permissions::from_mode(0o700);
        let made =
            tempfile::Builder::new().prefix("bell-").permissions(private).tempdir_in(&parent);
        made.map(Self).map_err(unwritable(&parent))
    }

    /// A job whose files are in this directory.
    pub fn job(&self, report: impl Fn(&str, u64, u64) -> ControlFlow<()> + Send + 'static) -> Job {
        Job::new(self.0.path(), report)
    }
}

type Report = dyn Fn(&str, u64, u64) -> ControlFlow<()> + Send;

/// The context of an import or export: a directory for temporary files, and a progress callback.
pub struct Job {
    directory: PathBuf,
    report: Box<Report>,
}

impl Job {
    /// Creates a job that keeps its files in `directory`, which must be private to its owner. `report` is called with
    /// the step, the bytes done and the total bytes (0 if unknown). If `report` returns `Break`, the job is cancelled.
    pub fn new(
        directory: &Path,
        report: impl Fn(&str, u64, u64) -> ControlFlow<()> + Send + 'static,
    ) -> Self {
        Self { directory: directory.to_owned(), report: Box::new(report) }
    }

    pub fn report(&self, step: &str, bytes: u64, total_bytes: u64) -> Result<(), Error> {
        (self.report)(step, bytes, total_bytes).continue_value().ok_or(Error::Cancelled)
    }

    /// An empty temporary file.
    pub fn file(&self) -> Result<File, Error> {
        bellwether_broker::fs::temporary(&self.directory).map_err(self.unwritable())
    }

    /// Returns a function for `map_err` that describes a failed write to a temporary file.
    pub fn unwritable(&self) -> impl Fn(io::Error) -> Error {
        unwritable(self.directory.parent().unwrap_or(&self.directory))
    }

    /// Copies a stream into a sparse temporary file.
    pub(crate) fn store(&self, step: &str, from: impl Read) -> Result<File, Error> {
        let file = self.file()?;
        self.store_in(&file, 0, step, from, |_| Ok(())).map(|_| file)
    }

    /// Like `store`, but appends to `file`, which is `offset` bytes long. After each piece, calls `reached` with the
    /// offset up to which the file is written. Returns the file's final length.
    pub(crate) fn store_in(
        &self,
        file: &File,
        mut offset: u64,
        step: &str,
        mut from: impl Read,
        reached: impl Fn(u64) -> io::Result<()>,
    ) -> Result<u64, Error> {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        while offset <= BYTES_MAX {
            piece.clear();
            let read = from.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut piece);
            if read.map_err(Error::during(step))? == 0 {
                bellwether_broker::fs::set_len(file, offset).map_err(self.unwritable())?;
                return Ok(offset);
            }
            for run in nonzero_runs(&piece) {
                let place = offset + run.start as u64;
                file.write_all_at(&piece[run], place).map_err(self.unwritable())?;
            }
            offset += piece.len() as u64;
            reached(offset).map_err(self.unwritable())?;
        }
        Err(Error::during(step)(io::Error::other("the data is larger than 64 TiB")))
    }

    /// Wraps `inner`, so that reading from it reports the job's progress. `bytes` is the progress before the first
    /// read. Reading fails once the job is cancelled.
    pub(crate) fn meter<'a>(
        &'a self,
        step: &'a str,
        bytes: u64,
        total_bytes: u64,
        inner: impl Read + 'a,
    ) -> impl Read + 'a {
        Metered { job: self, step, bytes, total_bytes, inner }
    }

    /// Returns a reader of the whole file that reports its progress, as `meter` does.
    pub(crate) fn read<'a>(
        &'a self,
        step: &'a str,
        mut file: &'a File,
    ) -> Result<impl Read + 'a, Error> {
        let bytes = length(file).map_err(Error::during(step))?;
        io::Seek::rewind(&mut file).map_err(Error::during(step))?;
        Ok(self.meter(step, 0, bytes, file))
    }
}

fn unwritable(directory: &Path) -> impl Fn(io::Error) -> Error {
    move |source| Error::Scratch { directory: directory.to_owned(), source }
}

/// The length of a file or block device.
pub(crate) fn length(mut file: &File) -> io::Result<u64> {
    io::Seek::seek(&mut file, io::SeekFrom::End(0))
}

/// Up to `bytes` bytes from an offset; fewer at the end of the file.
pub(crate) fn read_at(file: &File, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
    let mut data = vec![0; length(file)?.saturating_sub(offset).min(bytes) as usize];
    file.read_exact_at(&mut data, offset)?;
    Ok(data)
}

struct Metered<'a, R> {
    job: &'a Job,
    step: &'a str,
    bytes: u64,
    total_bytes: u64,
    inner: R,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(into)?;
        self.bytes += read as u64;
        self.job.report(self.step, self.bytes, self.total_bytes).map_err(io::Error::other)?;
        Ok(read)
    }
}
