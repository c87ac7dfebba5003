//! Marks and reads the disks of a running QEMU.

use std::ops::{ControlFlow, Range};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use bellwether_nbd::{ALLOCATION_CONTEXT, Client, STATE_ZERO};
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use serde_json::json;

use super::bitmap::Bitmap;
use super::nodes::{self, Identity, Node, Wanted};
use super::server::{EXPORT, Server, nbd_failed};
use super::{Monitor, TopFile};
use crate::extents::{PIECE_BYTES, nonzero_runs};
use crate::source_vm::RunningDisk;
use crate::{Error, Image, Job};

/// How much of a disk one request for its block status covers. QEMU may serve the guest only after it has answered.
const STATUS_BYTES: u32 = 128 << 20;

/// The disks of a running VM. Between calls it holds nothing in QEMU, and no connection to it.
///
/// Each method fails with [`Error::QemuEnded`] if QEMU has exited.
#[derive(Debug)]
pub struct LiveDisks {
    monitor: Monitor,
    disks: Vec<Disk>,
    warnings: Vec<String>,
}

#[derive(Debug)]
struct Disk {
    wanted: Wanted,
    top: TopFile,
    stored_bytes: u64,
}

impl LiveDisks {
    /// Finds the disks below `directories`, and checks that QEMU has them open. It changes nothing.
    pub fn open(
        job: &Job,
        monitor: Monitor,
        vm: &v1::SourceVm,
        directories: &[PathBuf],
    ) -> Result<Self, Error> {
        let (all, working_directory) = (nodes::list(&monitor)?, monitor.directory());
        let (mut disks, mut warnings) = (Vec::new(), Vec::new());
        for described in &vm.disks {
            let found = RunningDisk::find(job, described, directories)?;
            let image = Image::open(&found.path)?;
            let wanted = Wanted {
                label: described.label.clone(),
                file: Identity::of_image(&image)?,
                path: found.path,
                format: found.format,
                is_read_only: described.read_only,
                working_directory: working_directory.clone(),
            };
            let node = wanted.find(&all)?;
            let (format, bytes, base_version) = (found.format, node.bytes(), found.base_version);
            let top = TopFile { image, format, bytes, base_version };
            disks.push(Disk { wanted, top, stored_bytes: node.stored_bytes() });
            warnings.extend(found.warnings);
        }
        Ok(Self { monitor, disks, warnings })
    }

    /// The disks, in the order of the description. They have no `version`, and `stored_bytes` is an estimate.
    pub fn found(&self) -> Vec<v1::FoundDisk> {
        let found = |disk: &Disk| v1::FoundDisk {
            path: disk.wanted.path.display().to_string(),
            format: disk.top.format.to_string(),
            bytes: disk.top.bytes,
            stored_bytes: disk.stored_bytes,
            why_not_raw: "is in use".into(),
            is_on_device: disk.top.image.is_device(),
            ..Default::default()
        };
        self.disks.iter().map(found).collect()
    }

    /// Sentences for `SourceVm.warnings`.
    pub fn warnings(&self) -> Vec<String> {
        self.warnings.clone()
    }

    /// A sentence for each disk that gets no bitmap. It changes nothing.
    pub fn plan_marks(&self) -> Result<Vec<String>, Error> {
        let mut notes = Vec::new();
        for (disk, node) in self.disks.iter().zip(self.nodes()?) {
            if let Some(why) = node.why_no_bitmap() {
                notes.push(will_compare(disk, why));
            }
        }
        Ok(notes)
    }

    /// Adds a bitmap to each disk that can have one, and returns a mark for every disk. Call it before the first read,
    /// and never for a copy that has begun. After a failure it removes its bitmaps.
    pub fn create_marks(&self) -> Result<Vec<v1::CopyMark>, Error> {
        let mut marks = Vec::new();
        for disk in &self.disks {
            let base_version = disk.top.base_version.clone();
            marks.push(v1::CopyMark { base_version, ..Default::default() });
        }
        if let Err(error) = self.add_bitmaps(&mut marks) {
            let _first_error_counts = self.remove_marks(&marks);
            return Err(error);
        }
        Ok(marks)
    }

    fn add_bitmaps(&self, marks: &mut [v1::CopyMark]) -> Result<(), Error> {
        for (disk, mark) in self.disks.iter().zip(marks) {
            Server::with(&self.monitor, |server| {
                let node = self.node(disk)?;
                if node.why_no_bitmap().is_some() {
                    return Ok(());
                }
                let bitmap = Bitmap::new(&disk.top)?;
                mark.bitmap.clone_from(&bitmap.name);
                bitmap.add(server, &node)
            })?;
        }
        Ok(())
    }

    /// For a copy that resumes with its stored marks: a sentence for each disk whose bitmap no longer records. That
    /// bitmap is never created again. Fails as [`super::check_resumable`] does.
    pub fn check_marks(&self, marks: &[v1::CopyMark]) -> Result<Vec<String>, Error> {
        let mut notes = Vec::new();
        for ((disk, node), mark) in self.disks.iter().zip(self.nodes()?).zip(marks) {
            disk.top.check_resumable(mark)?;
            let why = match node.bitmap(&mark.bitmap) {
                Some(bitmap) if bitmap.recording && !bitmap.inconsistent => continue,
                Some(bitmap) if bitmap.inconsistent => "has an inconsistent dirty bitmap",
                Some(_) => "has a disabled dirty bitmap",
                None if mark.bitmap.is_empty() => "has no dirty bitmap",
                None => "has lost its dirty bitmap",
            };
            notes.push(will_compare(disk, why));
        }
        Ok(notes)
    }

    /// Removes the bitmaps of an import that has not begun. One that is gone already is no error.
    pub fn remove_marks(&self, marks: &[v1::CopyMark]) -> Result<(), Error> {
        for node in nodes::list(&self.monitor)? {
            for mark in marks {
                if Bitmap::parse(&mark.bitmap).is_some() && node.bitmap(&mark.bitmap).is_some() {
                    let arguments = json!({ "node": node.name, "name": mark.bitmap });
                    self.monitor.execute("block-dirty-bitmap-remove", arguments)?;
                }
            }
        }
        Ok(())
    }

    /// Reads a disk as [`crate::for_each_extent`] does, from the offset `from` on. It reports its offset as the progress.
    /// After an error, the copy is not complete even if all extents were visited.
    pub fn read(
        &self,
        job: &Job,
        index: usize,
        from: u64,
        mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Error> {
        let Some(disk) = self.disks.get(index) else {
            return Err(Error::invalid(&format!("disk {index}"), "is not a disk of the source"));
        };
        Server::with(&self.monitor, |server| {
            // The server is started first. So if QEMU restarts and gives this name to another node, the export fails.
            let node = self.node(disk)?;
            let connection = server.export(&node.name)?;
            let step = format!("reading {}", disk.top.image.name);
            let client = Client::with_context(connection.stream(), EXPORT, ALLOCATION_CONTEXT)
                .map_err(nbd_failed(&step))?;
            let mut reader = Reader { job, step: &step, client, buffer: vec![0; PIECE_BYTES] };
            let flow = reader.read(from..disk.top.bytes, &mut visit);
            let _closed_anyway = reader.client.disconnect();
            if flow?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            self.check_same_node(disk, &node)?;
            Ok(ControlFlow::Continue(()))
        })
    }

    /// An export follows the guest to the overlay of an external snapshot, and to the target of a block copy.
    fn check_same_node(&self, disk: &Disk, read: &Node) -> Result<(), Error> {
        let nodes = nodes::list(&self.monitor)?;
        if nodes.iter().any(|it| it.name == read.name && it.is_read_only == read.is_read_only) {
            Ok(())
        } else {
            Err(disk.top.replaced())
        }
    }

    fn node(&self, disk: &Disk) -> Result<Node, Error> {
        let node = disk.wanted.find(&nodes::list(&self.monitor)?)?;
        if node.bytes() == disk.top.bytes { Ok(node) } else { Err(disk.top.replaced()) }
    }

    fn nodes(&self) -> Result<Vec<Node>, Error> {
        let all = nodes::list(&self.monitor)?;
        self.disks.iter().map(|disk| disk.wanted.find(&all)).collect()
    }
}

fn will_compare(disk: &Disk, why: &str) -> String {
    format!("{} {why}, so the cutover will compare every block", excerpt(&disk.wanted.label))
}

struct Reader<'a> {
    job: &'a Job,
    step: &'a str,
    client: Client<&'a UnixStream>,
    buffer: Vec<u8>,
}

type Visit<'a> = &'a mut dyn FnMut(u64, &[u8]) -> ControlFlow<()>;

impl Reader<'_> {
    fn read(&mut self, range: Range<u64>, visit: Visit<'_>) -> Result<ControlFlow<()>, Error> {
        let mut offset = range.start;
        while offset < range.end {
            self.job.report(self.step, offset, range.end)?;
            let extents = self.client.block_status(offset, STATUS_BYTES);
            for extent in extents.map_err(nbd_failed(self.step))? {
                let data = extent.range.start..extent.range.end.min(range.end);
                offset = extent.range.end;
                // A hole that lacks this flag need not read as zeros.
                if extent.flags & STATE_ZERO == 0 && self.copy(data, range.end, visit)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
        }
        self.job.report(self.step, range.end, range.end)?;
        Ok(ControlFlow::Continue(()))
    }

    fn copy(
        &mut self,
        data: Range<u64>,
        total_bytes: u64,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, Error> {
        for offset in data.clone().step_by(PIECE_BYTES) {
            let piece = &mut self.buffer[..(data.end - offset).min(PIECE_BYTES as u64) as usize];
            self.client.read(offset, piece).map_err(nbd_failed(self.step))?;
            for run in nonzero_runs(piece) {
                if visit(offset + run.start as u64, &piece[run]).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            self.job.report(self.step, offset + piece.len() as u64, total_bytes)?;
        }
        Ok(ControlFlow::Continue(()))
    }
}
