//! Opens the disks for a warm copy, and finds out at the cutover what has changed since.

use std::fs::File;
use std::ops::ControlFlow;
use std::path::PathBuf;

use bellwether_proto::v1;
use bellwether_types::text::excerpt;

use super::watch::Watched;
use super::{Disk, SourceDisks};
use crate::changes::{self, Ranges};
use crate::{Error, Job, Visit, for_each_extent_in};

const EXPORT_WARM: &str =
    "describe it with `Export-BellwetherVm.ps1 -Warm`, and keep the checkpoint that this takes";
const MOVE_AND_ADOPT: &str = "the disks of a running VMware VM cannot be read; move them to a storage of the cluster \
                              with Storage vMotion, shut the VM down, and import it with --adopt instead of --warm";
const RUN_ON_HOST: &str = "run `bell` on the source's host, where it reaches QEMU through virsh, Proxmox VE or --qmp; or shut the VM down";

/// Why the disks are opened.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    /// For their present contents.
    Whole,
    /// For a warm copy. `remedy` says how to copy a running VM of this product.
    Warm { remedy: &'static str },
}

impl Purpose {
    pub fn reads_frozen(self, disk: &v1::SourceDisk) -> bool {
        matches!(self, Self::Warm { .. }) && !disk.frozen_file.is_empty()
    }

    pub fn with_remedy(self, error: Error) -> Error {
        match (self, error) {
            (Self::Warm { remedy }, Error::SourceRuns { sign, .. }) => {
                Error::SourceRuns { sign, remedy }
            }
            (_, error) => error,
        }
    }
}

/// The changes of a disk since a warm copy, as far as its files show them.
#[derive(Debug)]
pub struct Changes {
    pub report: v1::DiskChanges,
    /// `None` if the method is `compare`.
    pub ranges: Option<Ranges>,
    /// Whether a sound dirty bitmap may replace the comparison, if the disk still has the size of the copy.
    pub may_use_bitmap: bool,
}

impl Changes {
    /// Those of a disk whose blocks must all be compared.
    pub fn compared(disk: &v1::FoundDisk, why: &str) -> Self {
        let bytes = disk.stored_bytes.min(disk.bytes);
        let report = v1::DiskChanges { method: "compare".into(), bytes, why: why.into() };
        Self { report, ranges: None, may_use_bitmap: false }
    }

    /// Those that `method` has found without reading the disk.
    pub fn listed(method: &str, ranges: Ranges) -> Self {
        let report =
            v1::DiskChanges { method: method.into(), bytes: ranges.bytes(), why: String::new() };
        Self { report, ranges: Some(ranges), may_use_bitmap: false }
    }
}

/// The update of a copy with these marks, to which `revision` earlier cutovers have written. `compares` is the user's
/// wish.
pub fn warm_update(marks: &[v1::CopyMark], revision: u32, compares: bool) -> v1::WarmUpdate {
    let why_compare = if compares {
        "that was asked for"
    } else if revision > 0 {
        "an earlier cutover has written to the copy"
    } else {
        ""
    };
    v1::WarmUpdate {
        marks: marks.to_vec(),
        why_compare: why_compare.into(),
        ignores_base: compares,
    }
}

impl SourceDisks {
    /// Like [`Self::open`], but takes the `frozen_file` of each disk that has one. The file above it is never touched.
    /// It takes no locks, so the source can start at any time.
    pub fn open_warm(job: &Job, vm: &v1::SourceVm, directories: &[PathBuf]) -> Result<Self, Error> {
        let remedy = match vm.product.as_str() {
            "hyperv" => EXPORT_WARM,
            "vmware" => MOVE_AND_ADOPT,
            _ => RUN_ON_HOST,
        };
        if !vm.runs.is_empty()
            && let Some(disk) = vm.disks.iter().find(|disk| disk.frozen_file.is_empty())
        {
            let label = excerpt(&disk.label);
            let sign = format!("its description says so, and names no checkpoint of `{label}`");
            return Err(Error::SourceRuns { sign, remedy });
        }
        let purpose = Purpose::Warm { remedy };
        Self::open_for(job, vm, directories, purpose).map_err(|error| purpose.with_remedy(error))
    }

    /// The state of each disk when it was opened.
    pub fn marks(&self) -> Vec<v1::CopyMark> {
        self.disks.iter().map(Disk::mark).collect()
    }

    /// The open top file of a disk. `FoundDisk` has its path and format.
    pub fn top_file(&self, index: usize) -> Result<&File, Error> {
        Ok(&self.disk(index)?.top.file)
    }

    /// Decides how to find the changes of each disk, from the tables of its files alone.
    ///
    /// Fails with [`Error::BaseChanged`], and if the source has gained or lost a disk.
    pub fn changes(&self, job: &Job, update: &v1::WarmUpdate) -> Result<Vec<Changes>, Error> {
        if update.marks.len() != self.disks.len() {
            let reason = format!(
                "has {} disks, but its warm copy has {}; cancel the warm import, and import the VM again",
                self.disks.len(),
                update.marks.len()
            );
            return Err(Error::invalid(&self.vm_name, reason));
        }
        self.check_no_overlays()?;
        let mut changes = Vec::new();
        for (disk, mark) in self.disks.iter().zip(&update.marks) {
            changes.push(disk.changes(job, mark, update)?);
        }
        Ok(changes)
    }

    /// Like [`Self::read`], but only within `ranges`.
    pub fn read_ranges(
        &self,
        job: &Job,
        index: usize,
        ranges: &Ranges,
        visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Error> {
        let disk = self.disk(index)?;
        if ranges.disk_bytes() != disk.layer.bytes {
            return Err(disk.top.invalid("has another size than its list of changes"));
        }
        let step = format!("reading the changes of {}", disk.top.name);
        let source = disk.source(job);
        self.checked(source.and_then(|it| for_each_extent_in(job, &step, it, ranges.all(), visit)))
    }

    /// Like [`Self::read`], from the offset `from` on, for a source that may start meanwhile. It visits only data that
    /// was read before the start, so the caller can continue after that from the source's QEMU.
    pub fn read_until_started(
        &self,
        job: &Job,
        index: usize,
        from: u64,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, Error> {
        let disk = self.disk(index)?;
        let mut is_stopped = Ok(());
        let flow = disk.read(job, from, |offset, data| {
            is_stopped = disk.files.iter().try_for_each(Watched::check_unchanged);
            if is_stopped.is_ok() { visit(offset, data) } else { ControlFlow::Break(()) }
        });
        is_stopped.map_err(|error| self.purpose.with_remedy(error))?;
        self.checked(flow)
    }

    /// The blocks in which a disk differs from a copy with these hashes. Everything after the last hash counts as
    /// different. Ends with [`Self::check_unchanged`].
    pub fn compare(
        &self,
        job: &Job,
        index: usize,
        hashes: impl IntoIterator<Item = v1::BlockHashes>,
    ) -> Result<Ranges, Error> {
        let disk = self.disk(index)?;
        let step = format!("comparing {}", disk.top.name);
        let ranges = changes::compare(job, &step, disk.source(job)?, hashes)?;
        self.check_unchanged()?;
        Ok(ranges)
    }
}

impl Disk {
    fn mark(&self) -> v1::CopyMark {
        let written_files =
            if self.is_frozen { 0 } else { self.files.iter().filter(|it| it.is_top).count() };
        v1::CopyMark {
            base_version: self.version_from(written_files),
            version: self.version_from(0),
            bitmap: String::new(),
        }
    }

    /// How many files lie above those that have this version.
    fn files_above(&self, version: &str) -> Option<usize> {
        (0..self.files.len()).find(|first| self.version_from(*first) == version)
    }

    fn changes(
        &self,
        job: &Job,
        mark: &v1::CopyMark,
        update: &v1::WarmUpdate,
    ) -> Result<Changes, Error> {
        let has_base =
            mark.base_version.is_empty() || self.files_above(&mark.base_version).is_some();
        if !has_base && !update.ignores_base {
            return Err(Error::BaseChanged { disk: self.label.clone() });
        }
        if !update.why_compare.is_empty() {
            return Ok(self.comparison(&update.why_compare));
        }
        if !has_base {
            return Ok(self.comparison("its base has changed"));
        }
        let why = match self.files_above(&mark.version) {
            _ if self.has_block_device() => "it is on a block device",
            None if mark.version.is_empty() => "nothing has recorded its changes",
            None => "it was written since the copy",
            Some(0) => return Ok(Changes::listed("unchanged", Ranges::new(self.layer.bytes))),
            Some(count) => return self.changes_in_layers(job, count),
        };
        Ok(Changes { may_use_bitmap: !mark.bitmap.is_empty(), ..self.comparison(why) })
    }

    /// The changes that the top `count` files hold.
    fn changes_in_layers(&self, job: &Job, count: usize) -> Result<Changes, Error> {
        let layers = self.vhdx_layers();
        let Some(with_base) = layers.get(..=count) else {
            return Ok(self.comparison("it has a new snapshot"));
        };
        if with_base.iter().any(|layer| layer.bytes() != self.layer.bytes) {
            return Ok(self.comparison("its size has changed"));
        }
        let step = format!("finding the changes of {}", self.top.name);
        let mut ranges = Ranges::new(self.layer.bytes);
        for layer in &layers[..count] {
            let own = Ranges::of_data(job, &step, layer.bytes(), |from| layer.own_stretch(from))?;
            ranges = ranges.union(&own);
        }
        Ok(Changes::listed("differencing", ranges))
    }

    fn comparison(&self, why: &str) -> Changes {
        Changes::compared(&self.found(), why)
    }
}
