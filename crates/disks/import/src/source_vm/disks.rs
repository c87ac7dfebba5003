//! Finds, checks and reads the disks of another product's VM.
//!
//! ```text
//! lookup (name -> file) -> watch (lock; does the source run?) -> chain::Survey (the names in the file) -> lookup ...
//! ```

mod checkpoints;
mod lookup;
mod vmware;
mod watch;

use std::fmt::Write;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use ring::digest::{Context, SHA256};

use self::lookup::Lookup;
use self::watch::Watched;
use crate::chain::{Layer, Reference, Survey};
use crate::{Companions, Error, Format, Image, Job, for_each_extent};

/// The open disks of a VM. While this exists, QEMU cannot open them for writing, if their file system has locks.
pub struct SourceDisks {
    vm_name: String,
    disks: Vec<Disk>,
}

struct Disk {
    label: String,
    top: Arc<Image>,
    layer: Layer,
    companions: Companions,
    /// All its files, the top first.
    files: Vec<Watched>,
}

impl SourceDisks {
    /// Finds, opens and checks all disks, without copying data or running `qemu-img`. No file outside `directories` is
    /// opened.
    ///
    /// Fails with [`Error::DiskNotFound`] if a file that the description names is not there, and with
    /// [`Error::SourceRuns`] if the source may be running.
    pub fn open(job: &Job, vm: &v1::SourceVm, directories: &[PathBuf]) -> Result<Self, Error> {
        let mut lookup = Lookup::new(directories);
        let mut tops = Vec::new();
        for disk in &vm.disks {
            let Some(top) = lookup.find(disk.file.as_bytes(), None)? else {
                return Err(Error::DiskNotFound {
                    disk: disk.label.clone(),
                    file: disk.file.clone(),
                    directories: directories.to_vec(),
                });
            };
            tops.push(top);
        }
        let mut disks: Vec<Disk> = Vec::new();
        for (described, top) in vm.disks.iter().zip(tops) {
            vmware::check_stopped(&top.path(), &vm.name)?;
            let disk = Disk::open(job, described, top, &mut lookup)?;
            checkpoints::check_newest(&disk.files)?;
            for earlier in &disks {
                disk.refuse_shared_file(earlier)?;
            }
            disks.push(disk);
        }
        Ok(Self { vm_name: vm.name.clone(), disks })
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
        let mut warnings = Vec::new();
        for disk in self.disks.iter().filter(|disk| disk.has_block_device()) {
            warnings.push(format!(
                "{} is on a block device, where writes during the import go unnoticed; make sure that the VM is off \
                 on every host",
                excerpt(&disk.label)
            ));
        }
        warnings
    }

    /// Reads a disk as [`for_each_extent`] does. After the last extent, fails with [`Error::SourceRuns`] if one of its
    /// files has changed since it was opened.
    pub fn read(
        &self,
        job: &Job,
        index: usize,
        visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Error> {
        let Some(disk) = self.disks.get(index) else {
            return Err(Error::invalid(&format!("disk {index}"), "is not a disk of the source"));
        };
        let outcome = disk.read(job, visit);
        // A change also explains a failed read.
        if !matches!(outcome, Ok(ControlFlow::Break(())) | Err(Error::Cancelled)) {
            for file in &disk.files {
                file.check_unchanged()?;
            }
            vmware::check_stopped(&disk.top.path(), &self.vm_name)?;
        }
        outcome
    }
}

impl Disk {
    fn open(
        job: &Job,
        described: &v1::SourceDisk,
        top: Image,
        lookup: &mut Lookup,
    ) -> Result<Self, Error> {
        let format = match described.format.as_str() {
            "" => None,
            word => Some(
                word.parse::<Format>().map_err(|error| top.invalid(format!("has an {error}")))?,
            ),
        };
        let top = Arc::new(top);
        let mut files = vec![Watched::new(Arc::clone(&top), true)?];
        let mut find = |reference: &Reference<'_>| {
            let image = Arc::new(lookup.follow(reference)?);
            files.push(Watched::new(Arc::clone(&image), reference.is_top)?);
            Ok(image)
        };
        let mut survey = Survey::new(job, &mut find);
        let layer = survey.layer(&top, format)?;
        let companions = survey.companions;
        Ok(Self { label: described.label.clone(), top, layer, companions, files })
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
            ..Default::default()
        };
        match &self.layer.raw_file {
            Ok(path) => found.raw_path = path.display().to_string(),
            Err(reason) => found.why_not_raw.clone_from(reason),
        }
        let mut digest = Context::new(&SHA256);
        for file in &self.files {
            found.stored_bytes = found.stored_bytes.saturating_add(file.stored_bytes());
            digest.update(file.version().as_bytes());
        }
        for byte in &digest.finish().as_ref()[..16] {
            let _infallible = write!(found.version, "{byte:02x}");
        }
        found
    }

    fn read(
        &self,
        job: &Job,
        visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Error> {
        let step = format!("reading {}", self.top.name);
        if let Some(source) = &self.layer.source {
            return for_each_extent(job, &step, source, visit);
        }
        let raw = self.top.to_raw(job, Some(self.layer.format), &self.companions)?;
        if raw.bytes() != self.layer.bytes {
            return Err(self.top.invalid(format!(
                "has {} bytes by its header, but {} for qemu-img; convert it to another format first",
                self.layer.bytes,
                raw.bytes()
            )));
        }
        for_each_extent(job, &step, &raw, visit)
    }
}
