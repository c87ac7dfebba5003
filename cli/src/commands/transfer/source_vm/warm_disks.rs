//! Reads the disks for a warm copy: from the source's QEMU while this host runs it, and otherwise from their files.
//!
//! Marks are created once, before the first read. Whatever is read later, from any QEMU or from the files, is at least
//! as new as they are, and the cutover finds out whether they still list all changes.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use bellwether_import::source_vm::SourceDisks;
use bellwether_import::source_vm::qemu::{self, LiveDisks, State};
use bellwether_import::{Error, Job, Visit};
use bellwether_proto::v1;
use parking_lot::Mutex;

use super::local_source::LocalSource;
use crate::commands::transfer::contents::{Contents, read_in_turn, trim};

/// How long a QEMU may take to start or to exit. Meanwhile neither it nor its files can be read.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(60);
const REOPEN_INTERVAL: Duration = Duration::from_millis(250);
/// How often QEMU may start or end while the copy of a disk makes no progress.
const RESTARTS_MAX: usize = 5;

pub struct WarmDisks {
    reader: Reader,
    pub found: Vec<v1::FoundDisk>,
}

enum Reader {
    Live(LiveDisks),
    Files(SourceDisks),
}

/// The marks with which a warm copy would begin, and the warnings for its plan.
pub struct Outlook {
    pub marks: Vec<v1::CopyMark>,
    pub warnings: Vec<String>,
}

impl WarmDisks {
    /// Changes nothing.
    pub fn open(job: &Job, source: &LocalSource, state: State) -> Result<Self, Error> {
        let State::Running(monitor) = state else {
            let files = SourceDisks::open_warm(job, &source.vm, &source.paths())?;
            return Ok(Self { found: files.found(), reader: Reader::Files(files) });
        };
        let live = LiveDisks::open(job, monitor, &source.vm, &source.paths())?;
        Ok(Self { found: live.found(), reader: Reader::Live(live) })
    }

    pub const fn is_live(&self) -> bool {
        matches!(self.reader, Reader::Live(_))
    }

    pub fn sizes(&self) -> Vec<u64> {
        self.found.iter().map(|disk| disk.bytes).collect()
    }

    /// The marks only let the cluster estimate the downtime: they have bitmaps if every disk would get one.
    pub fn plan_marks(&self) -> Result<Outlook, Error> {
        let live = match &self.reader {
            Reader::Live(live) => live,
            Reader::Files(files) => {
                return Ok(Outlook { marks: files.marks(), warnings: files.warnings() });
            }
        };
        let mut warnings = live.plan_marks()?;
        let mut mark = v1::CopyMark::default();
        if warnings.is_empty() {
            mark.bitmap = "planned".into();
        }
        warnings.extend(live.warnings());
        Ok(Outlook { marks: vec![mark; self.found.len()], warnings })
    }

    pub fn create_marks(&self) -> Result<Vec<v1::CopyMark>, Error> {
        match &self.reader {
            Reader::Live(live) => live.create_marks(),
            Reader::Files(files) => Ok(files.marks()),
        }
    }

    /// Checks that a copy with these sizes and marks can resume from these disks, and returns warnings.
    pub fn check_resumable(
        &self,
        sizes: &[u64],
        marks: &[v1::CopyMark],
    ) -> Result<Vec<String>, Error> {
        if self.sizes() != sizes {
            let reason = "its disks have changed their number or size since the copy began".into();
            return Err(Error::Qemu {
                reason,
                remedy: "cancel the warm import's task, and import the VM again",
            });
        }
        match &self.reader {
            Reader::Live(live) => live.check_marks(marks),
            Reader::Files(files) => {
                qemu::check_resumable(files, marks)?;
                Ok(files.warnings())
            }
        }
    }

    fn read(
        &self,
        job: &Job,
        index: usize,
        from: u64,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, Error> {
        match &self.reader {
            Reader::Live(live) => live.read(job, index, from, visit),
            Reader::Files(files) => files.read_until_started(job, index, from, visit),
        }
    }
}

/// Removes the bitmaps of a copy that does not exist. Returns false if they stay, because QEMU has exited.
pub fn remove_marks(
    job: &Job,
    source: &LocalSource,
    marks: &[v1::CopyMark],
) -> Result<bool, Error> {
    let state = source.status().state;
    if !matches!(state, State::Running(_)) {
        return Ok(false);
    }
    if let Reader::Live(live) = WarmDisks::open(job, source, state)?.reader {
        live.remove_marks(marks)?;
    }
    Ok(true)
}

/// The disks of a warm copy that has its marks, one after the other.
pub struct WarmContents {
    source: LocalSource,
    sizes: Vec<u64>,
    marks: Vec<v1::CopyMark>,
    disks: Mutex<WarmDisks>,
}

impl WarmContents {
    pub fn new(mut source: LocalSource, disks: WarmDisks, marks: Vec<v1::CopyMark>) -> Self {
        // From here on, only the host and the locks say whether the source runs.
        source.vm.runs.clear();
        Self { source, sizes: disks.sizes(), marks, disks: Mutex::new(disks) }
    }

    /// Reads a disk from the offset `from` on, while the source starts and stops.
    fn read_disk(
        &self,
        job: &Job,
        index: usize,
        mut from: u64,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, Error> {
        let mut disks = self.disks.lock();
        let mut restarts = 0;
        loop {
            let mut reached = from;
            let outcome = disks.read(job, index, from, &mut |at, data| {
                let Some((at, data)) = trim(at, data, from) else {
                    return ControlFlow::Continue(());
                };
                reached = at + data.len() as u64;
                visit(at, data)
            });
            restarts = if reached > from { 1 } else { restarts + 1 };
            let step = match outcome {
                _ if restarts > RESTARTS_MAX => return outcome,
                Err(Error::QemuEnded) => "the source's QEMU has ended",
                Err(Error::SourceRuns { .. }) => "the source has started",
                _ => return outcome,
            };
            from = reached;
            *disks = self.reopen(job, step)?;
        }
    }

    /// Opens the disks after QEMU has started or ended.
    fn reopen(&self, job: &Job, step: &str) -> Result<WarmDisks, Error> {
        let deadline = Instant::now() + REOPEN_TIMEOUT;
        loop {
            job.report(step, 0, 0)?;
            let state = self.source.status().state;
            let opened = WarmDisks::open(job, &self.source, state).and_then(|disks| {
                disks.check_resumable(&self.sizes, &self.marks)?;
                Ok(disks)
            });
            // A QEMU that is starting or exiting may fail in any way.
            if opened.is_ok() || Instant::now() >= deadline {
                return opened;
            }
            #[expect(
                clippy::disallowed_methods,
                reason = "nothing announces that a QEMU has started"
            )]
            std::thread::sleep(REOPEN_INTERVAL);
        }
    }
}

impl Contents for WarmContents {
    fn read(
        &self,
        job: &Job,
        _step: &str,
        offset: u64,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, Error> {
        read_in_turn(&self.sizes, offset, visit, |index, from, visit| {
            self.read_disk(job, index, from, visit)
        })
    }
}
