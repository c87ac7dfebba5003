//! Converts an image to raw, together with the files that it names.
//!
//! The chain is walked one link at a time. Each name is read here and looked up among the allowed files. `qemu-img`
//! then gets a `json:` description with the format and descriptor of every file, and `"backing": null` at the end. So
//! `qemu-img` neither probes a format nor uses a file name from the image.

mod companions;
mod complete;
mod differencing;
mod qcow2;
mod survey;
mod vmdk;

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

use bellwether_image::Source;
use serde_json::{Value, json};

pub use self::companions::Companions;
pub(crate) use self::companions::Package;
pub(crate) use self::survey::{Layer, Reference, Survey};
use crate::job::{length, read_at};
use crate::qemu::Qemu;
use crate::{BYTES_MAX, Error, Format, Job};

/// The most images in a backing chain.
const LINKS_MAX: usize = 64;

/// An open image file.
#[derive(Debug)]
pub struct Image {
    pub(crate) file: File,
    /// The name to use in messages.
    pub(crate) name: String,
    /// The base directory for the file names in the image; `None` for a download or a member of an OVA.
    pub(crate) directory: Option<PathBuf>,
}

impl Image {
    /// Opens a file or block device.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let open = || {
            // Opening a pipe would wait for a writer.
            let kind = path.metadata()?.file_type();
            if kind.is_file() || kind.is_block_device() {
                Source::open_file(path)
            } else {
                Err(io::Error::new(ErrorKind::InvalidInput, "not a file or block device"))
            }
        };
        let file = open().map_err(|source| Error::Open { path: path.to_owned(), source })?;
        Ok(Self::at(path, file))
    }

    /// Wraps the file that was opened at `path`.
    pub(crate) fn at(path: &Path, file: File) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Self { file, name, directory: path.parent().map(Path::to_owned) }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.directory.as_deref().unwrap_or(Path::new("")).join(&self.name)
    }

    /// Wraps an open file that has no directory, such as a download.
    pub const fn unnamed(file: File, name: String) -> Self {
        Self { file, name, directory: None }
    }

    /// Returns the image's contents as a raw disk. If `format` is `None`, the format is detected. A raw image needs no
    /// `qemu-img`.
    pub fn to_raw(
        &self,
        job: &Job,
        format: Option<Format>,
        companions: &Companions,
    ) -> Result<Source, Error> {
        self.to_raw_with(job, format, companions, true)
    }

    /// Like [`Self::to_raw`]. Without `takes_locks`, the caller must check that nothing has written the image.
    pub(crate) fn to_raw_with(
        &self,
        job: &Job,
        format: Option<Format>,
        companions: &Companions,
        takes_locks: bool,
    ) -> Result<Source, Error> {
        let raw = match Format::detect(self, format)? {
            Format::Raw => {
                complete::check(job, self, Format::Raw, None)?;
                self.file.try_clone().map_err(Error::during("reading the image"))?
            }
            format => {
                let mut walk = Walk { job, companions, qemu: Qemu::new(job)? };
                walk.qemu.takes_locks = takes_locks;
                let (node, bytes) = walk.describe(self, format, 1)?;
                let (step, image) = (format!("converting {}", self.name), format!("json:{node}"));
                walk.qemu.convert(&step, format, &image, bytes, &["-O", "raw"])?
            }
        };
        Source::raw(raw).map_err(|error| self.invalid(format!("is not a disk image: {error}")))
    }

    /// Whether the image is raw, and so needs no conversion. A raw disk that ends before the end of its partitions or
    /// its file system is refused.
    pub fn is_raw(&self, job: &Job, format: Option<Format>) -> Result<bool, Error> {
        let is_raw = Format::detect(self, format)? == Format::Raw;
        if is_raw {
            complete::check(job, self, Format::Raw, None).map(|()| true)
        } else {
            Ok(false)
        }
    }

    /// Treats the file as a raw disk, without conversion.
    pub fn into_bytes(self) -> Result<Source, Error> {
        let bytes = length(&self.file).map_err(Error::during("reading the image"))?;
        Ok(Source::Raw { file: self.file, bytes })
    }

    pub(crate) fn invalid(&self, reason: impl Into<String>) -> Error {
        Error::invalid(&self.name, reason)
    }

    fn endless(&self) -> Error {
        self.invalid(format!("is in a backing chain that loops or has over {LINKS_MAX} images"))
    }

    pub(crate) fn is_device(&self) -> bool {
        self.file.metadata().is_ok_and(|it| it.file_type().is_block_device())
    }

    /// Up to `bytes` bytes; fewer at the end of the file.
    pub(crate) fn read(&self, offset: u64, bytes: u64) -> Result<Vec<u8>, Error> {
        read_at(&self.file, offset, bytes).map_err(Error::during(&format!("reading {}", self.name)))
    }
}

/// An image's reference to its backing file.
struct Backing {
    name: Vec<u8>,
    /// The backing file's format; `None` if the image does not record it.
    format: Option<Format>,
}

struct Walk<'a> {
    job: &'a Job,
    companions: &'a Companions,
    qemu: Qemu<'a>,
}

impl Walk<'_> {
    /// Returns QEMU's block options for an image and its backing chain, and the image's virtual size.
    fn describe(
        &mut self,
        image: &Image,
        format: Format,
        depth: usize,
    ) -> Result<(Value, u64), Error> {
        if depth > LINKS_MAX {
            return Err(image.endless());
        }
        let mut node = json!({ "driver": format.driver(), "backing": null });
        differencing::refuse(self.job, image, format)?;
        let (file, backing) = match format {
            Format::Qcow2 => {
                let names = qcow2::names(image)?;
                let find = |name: Vec<u8>| self.companions.find(image, "data file", &name);
                let data = names.data_file.map(find).transpose()?;
                complete::check(self.job, image, format, data)?;
                if let Some(data) = data {
                    node["data-file"] = self.qemu.protocol(data)?;
                }
                (self.qemu.protocol(image)?, names.backing)
            }
            Format::Vmdk => {
                complete::check(self.job, image, format, None)?;
                self.vmdk(image)?
            }
            _ => {
                complete::check(self.job, image, format, None)?;
                (self.qemu.protocol(image)?, None)
            }
        };
        node["file"] = file;
        let bytes = self.qemu.size(format, &format!("json:{node}"))?;
        if !(1..=BYTES_MAX).contains(&bytes) {
            return Err(image.invalid(format!("has {bytes} bytes; a disk has 512 bytes to 64 TiB")));
        }
        if let Some(Backing { name, format }) = backing {
            let below = self.companions.find(image, "backing file", &name)?;
            let format = format.map_or_else(|| Format::detect(below, None), Ok)?;
            node["backing"] = self.describe(below, format, depth + 1)?.0;
        }
        Ok((node, bytes))
    }

    /// Returns QEMU's block options for a VMDK, and its backing file, if any. If the VMDK's descriptor lists extent
    /// files, QEMU gets a rewritten descriptor that names those files as `/proc/self/fd/N`.
    fn vmdk(&mut self, image: &Image) -> Result<(Value, Option<Backing>), Error> {
        let descriptor = vmdk::Descriptor::read(image)?;
        let backing = descriptor.backing();
        if descriptor.extents.is_empty() {
            return Ok((self.qemu.protocol(image)?, backing));
        }
        let mut paths = Vec::new();
        for extent in &descriptor.extents {
            let file = self.companions.find(image, "extent", &extent.name)?;
            extent.check(self.job, file)?;
            paths.push(self.qemu.share(&file.file, &file.name)?);
        }
        let copy = self.job.file()?;
        copy.write_all_at(descriptor.render(&paths).as_bytes(), 0)
            .map_err(self.job.unwritable())?;
        Ok((self.qemu.protocol(&Image::unnamed(copy, image.name.clone()))?, backing))
    }
}

fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte))
}
