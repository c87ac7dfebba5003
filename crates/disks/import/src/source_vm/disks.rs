//! Finds, checks and reads the disks of another product's VM.
//!
//! ```text
//! lookup (name -> file) -> watch (lock; does the source run?) -> chain::Survey (the names in the file) -> lookup ...
//! ```

mod checkpoints;
mod lookup;
mod running;
mod vmware;
mod warm;
mod watch;

use std::fmt::Write;
use std::iter::successors;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::slice;
use std::sync::{Arc, OnceLock};

use bellwether_image::vhdx::Vhdx;
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use ring::digest::{Context, SHA256};

use self::lookup::Lookup;
pub use self::running::RunningDisk;
use self::warm::Purpose;
pub use self::warm::{Changes, warm_update};
use self::watch::Watched;
use crate::chain::{Layer, Reference, Survey};
use crate::{Companions, Error, Format, Image, Job, Source, for_each_extent_in};

/// How much of a disk is read before its files are dropped from the page cache, which they would otherwise displace.
const CACHED_BYTES_MAX: usize = 32 << 20;

/// The open disks of a VM. Unless they are open for a warm copy, QEMU cannot open them for writing while this exists,
/// if their file system has locks.
pub struct SourceDisks {
    vm_name: String,
    purpose: Purpose,
    disks: Vec<Disk>,
}

struct Disk {
    label: String,
    top: Arc<Image>,
    layer: Layer,
    companions: Companions,
    /// All its files, the top first.
    files: Vec<Watched>,
    warnings: Vec<String>,
    /// Whether `top` is the `SourceDisk.frozen_file`.
    is_frozen: bool,
    is_locked: bool,
    /// The raw copy of a disk that only `qemu-img` can read.
    converted: OnceLock<Source>,
}

impl SourceDisks {
    /// Finds, opens and checks all disks, without copying data or running `qemu-img`. No file outside `directories` is
    /// opened.
    ///
    /// Fails with [`Error::DiskNotFound`] if a file that the description names is not there, and with
    /// [`Error::SourceRuns`] if the source may be running.
    pub fn open(job: &Job, vm: &v1::SourceVm, directories: &[PathBuf]) -> Result<Self, Error> {
        Self::open_for(job, vm, directories, Purpose::Whole)
    }

    fn open_for(
        job: &Job,
        vm: &v1::SourceVm,
        directories: &[PathBuf],
        purpose: Purpose,
    ) -> Result<Self, Error> {
        let mut lookup = Lookup::new(directories);
        let mut tops = Vec::new();
        for disk in &vm.disks {
            let file = if purpose.reads_frozen(disk) { &disk.frozen_file } else { &disk.file };
            tops.push(lookup.find_disk(&disk.label, file)?);
        }
        let mut disks: Vec<Disk> = Vec::new();
        for (described, top) in vm.disks.iter().zip(tops) {
            vmware::check_stopped(&top.path(), &vm.name)?;
            let disk = Disk::open(job, described, top, &mut lookup, purpose)?;
            if !disk.is_frozen {
                checkpoints::check_newest(&disk.files)?;
            }
            for earlier in &disks {
                disk.refuse_shared_file(earlier)?;
            }
            disks.push(disk);
        }
        Ok(Self { vm_name: vm.name.clone(), purpose, disks })
    }

    /// The disks, in the order of the description.
    pub fn found(&self) -> Vec<v1::FoundDisk> {
        self.disks.iter().map(Disk::found).collect()
    }

    /// Whether a disk is on a block device. Its `version` then shows neither writes nor which device it is.
    pub fn has_block_device(&self) -> bool {
        self.disks.iter().any(Disk::has_block_device)
    }

    /// Sentences for `SourceVm.warnings`.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.disks.iter().flat_map(|disk| disk.warnings.clone()));
        // This is no refusal, because a template has overlays too. It looks only for the names that libvirt gives
        // them, so that a directory with many VMs costs no more.
        for disk in &self.disks {
            let path = disk.top.path();
            let checked =
                checkpoints::check_no_overlay(&disk.files, path.file_stem().unwrap_or_default());
            warnings.extend(checked.err().map(|error| error.to_string()));
        }
        for disk in self.disks.iter().filter(|disk| disk.has_block_device()) {
            warnings.push(format!(
                "{} is on a block device, where writes during the import go unnoticed; make sure that the VM is off \
                 on every host",
                excerpt(&disk.label)
            ));
        }
        warnings
    }

    /// Fails if a qcow2 image beside a disk is an overlay of it, and is newer.
    pub fn check_no_overlays(&self) -> Result<(), Error> {
        self.disks
            .iter()
            .try_for_each(|disk| checkpoints::check_no_overlay(&disk.files, "".as_ref()))
    }

    /// Reads a disk as [`crate::for_each_extent`] does. After the last extent, does [`Self::check_unchanged`].
    pub fn read(
        &self,
        job: &Job,
        index: usize,
        visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Error> {
        self.checked(self.disk(index)?.read(job, 0, visit))
    }

    /// Fails with [`Error::SourceRuns`] if a file of any disk has changed since it was opened, or if the source may have
    /// started.
    pub fn check_unchanged(&self) -> Result<(), Error> {
        for disk in &self.disks {
            let checked = disk.check_unchanged(&self.vm_name);
            checked.map_err(|error| self.purpose.with_remedy(error))?;
        }
        Ok(())
    }

    /// The outcome of a read, unless the source has changed. A change also explains a failed read.
    fn checked(&self, outcome: Result<ControlFlow<()>, Error>) -> Result<ControlFlow<()>, Error> {
        if !matches!(outcome, Ok(ControlFlow::Break(())) | Err(Error::Cancelled)) {
            self.check_unchanged()?;
        }
        outcome
    }

    fn disk(&self, index: usize) -> Result<&Disk, Error> {
        let unknown = || Error::invalid(&format!("disk {index}"), "is not a disk of the source");
        self.disks.get(index).ok_or_else(unknown)
    }
}

impl Disk {
    fn open(
        job: &Job,
        described: &v1::SourceDisk,
        top: Image,
        lookup: &mut Lookup,
        purpose: Purpose,
    ) -> Result<Self, Error> {
        let is_locked = matches!(purpose, Purpose::Whole);
        let format = given_format(described, &top)?;
        let top = Arc::new(top);
        let mut files = vec![Watched::new(Arc::clone(&top), true, is_locked)?];
        let mut find = |reference: &Reference<'_>| {
            let image = Arc::new(lookup.follow(reference)?);
            files.push(Watched::new(Arc::clone(&image), reference.is_top, is_locked)?);
            Ok(image)
        };
        let mut survey = Survey::new(job, &mut find);
        let layer = survey.layer(&top, format)?;
        let Survey { companions, warnings, .. } = survey;
        Ok(Self {
            label: described.label.clone(),
            top,
            layer,
            companions,
            files,
            warnings,
            is_frozen: purpose.reads_frozen(described),
            is_locked,
            converted: OnceLock::new(),
        })
    }

    fn check_unchanged(&self, vm_name: &str) -> Result<(), Error> {
        for file in &self.files {
            file.check_unchanged()?;
        }
        vmware::check_stopped(&self.top.path(), vm_name)
    }

    /// The images of a VHDX chain, one for each of `files`. Empty for another format.
    fn vhdx_layers(&self) -> Vec<&Vhdx> {
        match &self.layer.source {
            Some(Source::Vhdx(top)) => successors(Some(top), |image| image.parent()).collect(),
            _ => Vec::new(),
        }
    }

    /// The version of the files from this position on.
    fn version_from(&self, first: usize) -> String {
        let layers = self.vhdx_layers();
        version(&self.files[first..], layers.get(first..).unwrap_or_default())
    }

    /// Two disks may share a base, but no file that one of them writes.
    fn refuse_shared_file(&self, other: &Self) -> Result<(), Error> {
        for file in &self.files {
            if other.files.iter().any(|it| it.is_same_file(file) && (it.is_top || file.is_top)) {
                return Err(file.image.invalid(format!(
                    "in `{}` was found for both the disks `{}` and `{}`; with --disk-dir, give a directory \
                     that is high enough for their paths to differ below it",
                    file.image.path().parent().unwrap_or("/".as_ref()).display(),
                    excerpt(&other.label),
                    excerpt(&self.label),
                )));
            }
        }
        Ok(())
    }

    fn has_block_device(&self) -> bool {
        self.files.iter().any(Watched::is_block_device)
    }

    fn found(&self) -> v1::FoundDisk {
        let mut found = v1::FoundDisk {
            path: self.top.path().display().to_string(),
            format: self.layer.format.to_string(),
            bytes: self.layer.bytes,
            sector_bytes: self.layer.sector_bytes,
            version: self.version_from(0),
            is_on_device: self.has_block_device(),
            ..Default::default()
        };
        match &self.layer.raw_file {
            Ok(path) => found.raw_path = path.display().to_string(),
            Err(reason) => found.why_not_raw.clone_from(reason),
        }
        for file in &self.files {
            found.stored_bytes = found.stored_bytes.saturating_add(file.stored_bytes());
        }
        found
    }

    fn read(
        &self,
        job: &Job,
        from: u64,
        mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Error> {
        let mut cached_bytes = 0;
        let visit = |offset, data: &[u8]| {
            cached_bytes += data.len();
            if cached_bytes >= CACHED_BYTES_MAX {
                cached_bytes = 0;
                self.files.iter().for_each(Watched::drop_from_cache);
            }
            visit(offset, data)
        };
        let (step, rest) = (format!("reading {}", self.top.name), from..self.layer.bytes);
        let rest = slice::from_ref(&rest);
        match &self.layer.source {
            Some(source) => for_each_extent_in(job, &step, source, rest, visit),
            None => for_each_extent_in(job, &step, &self.convert(job)?, rest, visit),
        }
    }

    /// The disk's contents, for more than one read. A converted copy is kept.
    fn source(&self, job: &Job) -> Result<&Source, Error> {
        if let Some(source) = self.layer.source.as_ref().or(self.converted.get()) {
            return Ok(source);
        }
        let raw = self.convert(job)?;
        Ok(self.converted.get_or_init(|| raw))
    }

    fn convert(&self, job: &Job) -> Result<Source, Error> {
        let raw =
            self.top.to_raw_with(job, Some(self.layer.format), &self.companions, self.is_locked)?;
        if raw.bytes() != self.layer.bytes {
            return Err(self.top.invalid(format!(
                "has {} bytes by its header, but {} for qemu-img; convert it to another format first",
                self.layer.bytes,
                raw.bytes()
            )));
        }
        Ok(raw)
    }
}

fn given_format(described: &v1::SourceDisk, top: &Image) -> Result<Option<Format>, Error> {
    if described.format.is_empty() {
        return Ok(None);
    }
    described.format.parse().map(Some).map_err(|error| top.invalid(format!("has an {error}")))
}

/// A digest of the files' sizes and times; empty if there are no files. It includes the IDs that Hyper-V changes when it
/// writes, because Windows updates a file's time late.
fn version(files: &[Watched], layers: &[&Vhdx]) -> String {
    if files.is_empty() {
        return String::new();
    }
    let mut digest = Context::new(&SHA256);
    for file in files {
        digest.update(file.version().as_bytes());
    }
    for layer in layers {
        digest.update(&layer.data_id());
    }
    let mut text = String::new();
    for byte in &digest.finish().as_ref()[..16] {
        let _infallible = write!(text, "{byte:02x}");
    }
    text
}
