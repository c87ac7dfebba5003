//! The files of a disk that QEMU has open. The data of such a disk comes from QEMU.

use std::path::PathBuf;
use std::sync::Arc;

use bellwether_proto::v1;

use super::lookup::Lookup;
use super::watch::Watched;
use super::{given_format, version};
use crate::chain::{Reference, Survey};
use crate::{Error, Format, Job};

/// A disk whose top file may be locked, and may change.
#[derive(Clone, Debug)]
pub struct RunningDisk {
    /// The top file.
    pub path: PathBuf,
    pub format: Format,
    /// For `CopyMark.base_version`. Only a qcow2 image with a backing file has one.
    pub base_version: String,
    /// Sentences for `SourceVm.warnings`.
    pub warnings: Vec<String>,
}

impl RunningDisk {
    /// Finds a disk as [`super::SourceDisks::open`] does, but neither locks nor checks its top file.
    pub fn find(job: &Job, disk: &v1::SourceDisk, directories: &[PathBuf]) -> Result<Self, Error> {
        let mut lookup = Lookup::new(directories);
        let top = lookup.find_disk(&disk.label, &disk.file)?;
        let mut files = Vec::new();
        let mut find = |reference: &Reference<'_>| {
            let image = Arc::new(lookup.follow(reference)?);
            files.push(Watched::new(Arc::clone(&image), false, false)?);
            Ok(image)
        };
        let mut survey = Survey::new(job, &mut find);
        let format = survey.below_running(&top, given_format(disk, &top)?)?;
        let warnings = survey.warnings;
        Ok(Self { path: top.path(), format, base_version: version(&files, &[]), warnings })
    }
}
