//! Decides which parts of one file a backup reads, and uploads them to the repository.

use std::ops::Range;
use std::path::PathBuf;

use bellwether_backup::{BackupFile, CHUNK_BYTES, FileId, Manifest, Parent, Writer};
use bellwether_proto::v1;
use bellwether_tracking::{Bitmap, Doubt};
use bellwether_volume::require_complete;

use crate::failure::{Result, pass};
use crate::link::Link;
use crate::restore::target;

pub const CHUNK: u64 = CHUNK_BYTES as u64;
/// The maximum size of one read.
const READ_BYTES: u64 = 4 << 20;
/// A disk with changed-block tracking is still compared in full once in this many backups, to verify the tracking.
const SCRUB_EVERY: u32 = 30;

/// A file, and its record in the previous backup.
pub struct File {
    pub path: PathBuf,
    /// The file's record in the previous backup; empty if there is none.
    pub previous: BackupFile,
    /// If set, the whole file must be read even if its changed blocks are known. The text says why.
    pub distrust: Option<&'static str>,
    name: String,
    parent: Option<Parent>,
}

/// The state of a file at the time of the backup. The bitmaps have one bit per chunk.
pub struct Survey {
    pub bytes: u64,
    /// The chunks that may differ from the previous backup, or why they are not known.
    pub changed: std::result::Result<Bitmap, UnknownChanges>,
    /// The chunks that may hold non-zero data. The bits of chunks reused from the parent backup are ignored.
    pub data: Bitmap,
    pub token: String,
    pub version: String,
}

/// Why the chunks that have changed since the previous backup are not known.
#[derive(Debug, thiserror::Error)]
pub enum UnknownChanges {
    #[error("only writable disks are tracked")]
    NotWritableDisk,
    #[error(transparent)]
    AtRest(Doubt),
    /// The doubt that the VMM of a running VM has sent.
    #[error("{0}")]
    InVmm(String),
}

/// The planned upload of one file.
pub struct Upload {
    pub record: BackupFile,
    parent: Option<Parent>,
    /// `replaced` has the chunks that are not reused from the parent backup. Those that are also in `read` are read
    /// from the file, and the others are stored as zeros.
    replaced: Bitmap,
    read: Bitmap,
    /// The chunks that changed-block tracking reported as changed. Set only if the file is compared in full, so that
    /// the report can be verified.
    claimed: Option<Bitmap>,
    id: Option<FileId>,
}

impl File {
    pub fn new(
        source: &v1::BackupSource,
        previous: Option<&Manifest>,
        writer: &Writer,
        compare: bool,
    ) -> Result<Self> {
        let path = target(source.file.as_ref())?.path().to_owned();
        require_complete(&path)?;
        let previous = previous.and_then(|backup| backup.file(&source.name).ok());
        let parent = previous.map(|file| writer.load_parent(file)).transpose()?;
        let previous = previous.cloned().unwrap_or_default();
        let distrust = if parent.as_ref().is_some_and(|parent| !parent.is_whole()) {
            Some("the previous backup is damaged")
        } else if previous.tracked_runs >= SCRUB_EVERY - 1 {
            Some("its tracking was due to be checked")
        } else {
            compare.then_some("a comparison was requested")
        };
        Ok(Self { path, previous, distrust, name: source.name.clone(), parent })
    }

    pub fn plan(self, survey: Survey) -> Upload {
        let Survey { bytes, changed, data, token, version } = survey;
        let is_unchanged = !version.is_empty() && version == self.previous.version;
        let (mut replaced, mut claimed) = (Bitmap::new(CHUNK), None);
        let (method, note, tracked_runs) = match (&self.parent, self.distrust, changed) {
            (None, ..) => ("full", String::new(), 0),
            (Some(parent), Some(why), changed) => {
                if parent.is_whole() {
                    claimed = changed.ok();
                }
                ("compared", why.into(), 0)
            }
            _ if is_unchanged => ("unchanged", String::new(), self.previous.tracked_runs),
            (.., Err(why)) => ("compared", why.to_string(), 0),
            (.., Ok(changed)) => {
                replaced = changed;
                ("tracked", String::new(), self.previous.tracked_runs + 1)
            }
        };
        if matches!(method, "full" | "compared") {
            replaced.set(&(0..bytes));
        }
        let mut read = Bitmap::new(CHUNK);
        for chunk in data.blocks_from(0).filter(|chunk| replaced.any(chunk)) {
            read.set(&chunk);
        }
        let (name, method, method_note) = (self.name, method.into(), note);
        let root = Vec::new();
        let record =
            BackupFile { name, bytes, root, method, method_note, token, version, tracked_runs };
        Upload { record, parent: self.parent, replaced, read, claimed, id: None }
    }
}

impl Upload {
    pub fn read_bytes(&self) -> u64 {
        runs(&self.read, self.record.bytes, u64::MAX).map(|run| run.end - run.start).sum()
    }

    /// Call this after the upload. If the whole file was compared with the previous backup, returns a warning about any
    /// changed chunks that changed-block tracking had not reported.
    pub fn missed_changes(&self, writer: &Writer, vm: &str) -> Option<String> {
        let (claimed, name) = (self.claimed.as_ref()?, &self.record.name);
        let is_missed = |chunk: &u64| !claimed.any(&(chunk * CHUNK..(chunk + 1) * CHUNK));
        let missed = writer.changed(self.id?).into_iter().filter(is_missed).count();
        if missed == 0 {
            return None;
        }
        tracing::error!(vm, file = name, missed, "tracking had missed changed blocks");
        Some(format!(
            "tracking had missed changes in {missed} blocks of {name} of VM {vm}. This backup has \
             them, but earlier ones may not; check whether anything but the VM writes that disk"
        ))
    }
}

/// Merges adjacent chunks into byte ranges, each at most `bytes_max` long and clipped to the end of the file.
fn runs(chunks: &Bitmap, file_bytes: u64, bytes_max: u64) -> impl Iterator<Item = Range<u64>> {
    let mut chunks = chunks.blocks_from(0).take_while(move |it| it.start < file_bytes).peekable();
    std::iter::from_fn(move || {
        let mut run = chunks.next()?;
        while let Some(next) =
            chunks.next_if(|next| next.start == run.end && next.end - run.start <= bytes_max)
        {
            run.end = next.end;
        }
        Some(run.start..run.end.min(file_bytes))
    })
}

/// Hands the files of one backup to its writer.
pub struct Uploader<'a> {
    writer: &'a Writer,
    link: &'a Link,
    buffer: Vec<u8>,
    has_begun: bool,
}

impl<'a> Uploader<'a> {
    pub fn new(writer: &'a Writer, link: &'a Link) -> Self {
        Self { writer, link, buffer: vec![0; READ_BYTES as usize], has_begun: false }
    }

    pub fn send(
        &mut self,
        upload: &mut Upload,
        mut read: impl FnMut(u64, &mut [u8]) -> Result<()>,
    ) -> Result<()> {
        let BackupFile { ref name, bytes, .. } = upload.record;
        let id = *upload.id.insert(self.writer.start_file(name, bytes, upload.parent.take())?);
        let mut zeros = upload.replaced.clone();
        for run in runs(&upload.read, bytes, READ_BYTES) {
            let data = &mut self.buffer[..(run.end - run.start) as usize];
            read(run.start, data)?;
            for (chunk, data) in (run.start / CHUNK..).zip(data.chunks(CHUNK_BYTES)) {
                self.link.check()?;
                self.writer.put(id, chunk, data.to_vec())?;
                self.link.meter.advance(data.len() as u64);
            }
            zeros.clear(&run);
            self.pass_failpoint()?;
        }
        for run in runs(&zeros, bytes, u64::MAX) {
            self.writer.put_zeros(id, run.start / CHUNK..run.end.div_ceil(CHUNK))?;
        }
        Ok(())
    }

    /// Ends the upload. If the backup had no data, the failpoint `mover-uploading` has not been reached yet, and is
    /// triggered here.
    pub fn end(mut self) -> Result<()> {
        self.pass_failpoint()
    }

    fn pass_failpoint(&mut self) -> Result<()> {
        if std::mem::replace(&mut self.has_begun, true) { Ok(()) } else { pass("mover-uploading") }
    }
}
