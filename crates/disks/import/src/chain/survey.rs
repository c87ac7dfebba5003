//! Opens and checks a whole chain without `qemu-img`, finding its files as it goes.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use bellwether_image::vhdx::{Vhdx, VhdxError};
use bellwether_image::{ImageError, Joined, Qcow2, Source, Vmdk};
use bellwether_types::size::SECTOR_BYTES;
use bellwether_types::text::excerpt;

use super::vmdk::Descriptor;
use super::{
    Backing, Companions, Image, LINKS_MAX, big_endian, complete, differencing, little_endian, qcow2,
};
use crate::format::signature;
use crate::job::length;
use crate::{BYTES_MAX, Error, Format, Job};

const EXTENT: &str = "extent";
const HAS_DELTAS: &str = "has snapshot deltas";

/// An image's reference to another file.
pub(crate) struct Reference<'a> {
    pub from: &'a Image,
    /// Such as `extent`.
    pub role: &'static str,
    /// The file's names, the preferred one first.
    pub names: &'a [&'a [u8]],
    /// Whether the file holds a part of the top image, which its VM writes.
    pub is_top: bool,
}

impl Reference<'_> {
    /// Whether the file can only be in the image's directory. Nothing in an extent shows whose it is, and the extents of
    /// different VMs often have the same name.
    pub fn is_beside(&self) -> bool {
        self.role == EXTENT && !self.names.concat().iter().any(|byte| matches!(byte, b'/' | b'\\'))
    }
}

type Find<'a> = dyn FnMut(&Reference<'_>) -> Result<Arc<Image>, Error> + 'a;

/// An image and everything below it.
pub(crate) struct Layer {
    pub format: Format,
    pub bytes: u64,
    /// 0 if the format does not record it.
    pub sector_bytes: u32,
    /// The file that holds exactly the disk's bytes, or the rest of a sentence that says why there is none.
    pub raw_file: Result<PathBuf, String>,
    /// `None` if only `qemu-img` can read it.
    pub source: Option<Source>,
    /// The ID by which a child recognises this image in this state; empty if the format has no such thing.
    content_id: Vec<u8>,
}

impl Layer {
    fn new(format: Format, bytes: u64) -> Self {
        let raw_file = Err(format!("is in the format {format}"));
        Self { format, bytes, sector_bytes: 0, raw_file, source: None, content_id: Vec::new() }
    }
}

/// A walk down one chain.
pub(crate) struct Survey<'a> {
    job: &'a Job,
    find: &'a mut Find<'a>,
    /// The images from the top down to the current one.
    descent: Vec<PathBuf>,
    /// The files that were found.
    pub companions: Companions,
    /// Sentences about files that may be the wrong ones.
    pub warnings: Vec<String>,
}

impl<'a> Survey<'a> {
    pub fn new(job: &'a Job, find: &'a mut Find<'a>) -> Self {
        Self {
            job,
            find,
            descent: Vec::new(),
            companions: Companions::default(),
            warnings: Vec::new(),
        }
    }

    /// Checks an image and the files below it. An image that is given as raw is not probed, because its guest may have
    /// written any signature.
    pub fn layer(&mut self, image: &Image, given: Option<Format>) -> Result<Layer, Error> {
        if self.descent.contains(&image.path()) || self.descent.len() == LINKS_MAX {
            return Err(image.endless());
        }
        self.descent.push(image.path());
        let format = format_of(image, given)?;
        let layer = match format {
            Format::Raw => self.raw(image)?,
            Format::Qcow2 => self.qcow2(image)?,
            Format::Vmdk => self.vmdk(image)?,
            Format::Vhdx => self.vhdx(image)?,
            Format::Vhd | Format::Vdi => self.single(image, format)?,
        };
        if !(1..=BYTES_MAX).contains(&layer.bytes) || !layer.bytes.is_multiple_of(SECTOR_BYTES) {
            return Err(image.invalid(format!(
                "has {} bytes, but a disk has a multiple of 512 bytes, up to 64 TiB; check that it is the right file",
                layer.bytes
            )));
        }
        Ok(layer)
    }

    /// Checks the files below an image that QEMU is writing, and returns its format. Only its header is read.
    pub fn below_running(&mut self, image: &Image, given: Option<Format>) -> Result<Format, Error> {
        self.descent.push(image.path());
        let format = format_of(image, given)?;
        if format == Format::Qcow2
            && let Some(backing) = &qcow2::names(image)?.backing
        {
            self.backing(image, backing)?;
        }
        Ok(format)
    }

    fn follow(&mut self, reference: &Reference<'_>) -> Result<Arc<Image>, Error> {
        let found = (self.find)(reference)?;
        for name in reference.names {
            self.companions.link(reference.from, name, Arc::clone(&found));
        }
        Ok(found)
    }

    /// Finds a file that holds data of `from` itself.
    fn part(&mut self, from: &Image, role: &'static str, name: &[u8]) -> Result<Arc<Image>, Error> {
        self.follow(&Reference { from, role, names: &[name], is_top: self.descent.len() == 1 })
    }

    fn raw(&self, image: &Image) -> Result<Layer, Error> {
        complete::check(self.job, image, Format::Raw, None)?;
        let bytes = file_bytes(image)?;
        let source = Some(Source::Raw { file: duplicate(image)?, bytes });
        Ok(Layer { raw_file: regular_file(image), source, ..Layer::new(Format::Raw, bytes) })
    }

    fn qcow2(&mut self, image: &Image) -> Result<Layer, Error> {
        let names = qcow2::names(image)?;
        if names.is_dirty {
            return Err(Error::SourceRuns {
                sign: format!("`{}` is marked as dirty", image.path().display()),
                remedy: "shut the VM down; if it has crashed, repair the image with `qemu-img check -r all`",
            });
        }
        let mut native = match Qcow2::open_layer(duplicate(image)?) {
            Ok(native) => Some(native),
            Err(ImageError::ExternalData | ImageError::Features(_)) => None,
            Err(error) => return Err(image.invalid(format!("cannot be used, because {error}"))),
        };
        let data = match &names.data_file {
            Some(name) => Some(self.part(image, "data file", name)?),
            None => None,
        };
        complete::check(self.job, image, Format::Qcow2, data.as_deref())?;
        // A preallocated file may end within the disk's last cluster, which only `qemu-img` accepts.
        native = native.filter(|native| native.stretch(native.bytes().saturating_sub(1)).is_ok());
        let mut layer = Layer::new(Format::Qcow2, big_endian(&image.read(24, 8)?));
        if let Some(backing) = &names.backing {
            native = match (native, self.backing(image, backing)?.source) {
                (Some(native), Some(below)) => Some(native.with_parent(below)),
                _ => None,
            };
            layer.raw_file = Err("is in the format qcow2, and has a backing file".into());
        }
        layer.source = native.map(Source::Qcow2);
        Ok(layer)
    }

    /// Finds and checks the backing file of a qcow2 image. Unlike a VMDK or a VHDX, the image has no ID of it.
    fn backing(&mut self, image: &Image, backing: &Backing) -> Result<Layer, Error> {
        let (role, name) = ("backing file", backing.name.as_slice());
        let file = self.follow(&Reference { from: image, role, names: &[name], is_top: false })?;
        let named = image.path().with_file_name("").join(OsStr::from_bytes(name));
        if without_parents(&named) == without_parents(&file.path()) {
            return self.layer(&file, backing.format);
        }
        // Here a signature in a file that should be raw more likely shows another file than a guest's data.
        if backing.format == Some(Format::Raw)
            && let Some(found) = signature(&file.file)?
            && Format::of(found).is_some()
        {
            return Err(wrong_parent(image, &file));
        }
        let below = self.layer(&file, backing.format)?;
        let has_same_size = below.bytes == big_endian(&image.read(24, 8)?);
        self.warnings.push(format!(
            "`{}` names the backing file `{}`, and `{}` is used in its place{}; check that it is the same file",
            excerpt(&image.name),
            excerpt(&String::from_utf8_lossy(name)),
            file.path().display(),
            if has_same_size { "" } else { ", although its disk has another size" },
        ));
        Ok(below)
    }

    fn vmdk(&mut self, image: &Image) -> Result<Layer, Error> {
        complete::check(self.job, image, Format::Vmdk, None)?;
        let descriptor = Descriptor::read(image)?;
        let mut layer = self.vmdk_extents(image, &descriptor)?;
        layer.content_id = descriptor.cid.to_le_bytes().to_vec();
        if let Some(Backing { name, format }) = &descriptor.backing() {
            let role = "parent";
            let file =
                self.follow(&Reference { from: image, role, names: &[name], is_top: false })?;
            let below = self.layer(&file, *format)?;
            if below.content_id != descriptor.parent_cid.to_le_bytes() {
                return Err(wrong_parent(image, &file));
            }
            layer.source = match (layer.source, below.source) {
                (Some(Source::Vmdk(own)), Some(below)) => {
                    Some(Source::Vmdk(own.with_parent(below)))
                }
                (Some(Source::Vmdk(_)), None) => None,
                (other, _) => other,
            };
            layer.raw_file = Err(HAS_DELTAS.into());
        } else if descriptor.has_parent_cid() {
            return Err(image.invalid(
                "is a snapshot delta that does not name its parent; consolidate the VM's snapshots",
            ));
        }
        Ok(layer)
    }

    fn vmdk_extents(&mut self, image: &Image, descriptor: &Descriptor) -> Result<Layer, Error> {
        let mut layer = Layer::new(Format::Vmdk, descriptor.bytes());
        let mut files = Vec::new();
        for extent in &descriptor.extents {
            let file = self.part(image, EXTENT, &extent.name)?;
            extent.check(self.job, &file)?;
            files.push(file);
        }
        if !descriptor.is_flat() {
            layer.raw_file = Err("is a sparse VMDK".into());
            layer.source = sparse_vmdk(image, descriptor, &files)?;
            return Ok(layer);
        }
        let mut joined = Joined::default();
        for (extent, file) in descriptor.extents.iter().zip(&files) {
            joined.push(duplicate(file)?, extent.offset(), extent.bytes());
            layer.raw_file = if files.len() > 1 {
                Err("is split into several extents".into())
            } else if extent.bytes() == file_bytes(file)? {
                regular_file(file)
            } else {
                Err("is only a part of its extent's file".into())
            };
        }
        layer.source = Some(Source::Joined(joined));
        Ok(layer)
    }

    fn vhdx(&mut self, image: &Image) -> Result<Layer, Error> {
        let mut vhdx = Vhdx::open(duplicate(image)?).map_err(|error| vhdx_error(image, &error))?;
        vhdx.check_complete().map_err(|error| vhdx_error(image, &error))?;
        let mut layer = Layer::new(Format::Vhdx, vhdx.bytes());
        layer.sector_bytes = vhdx.sector_bytes();
        layer.content_id = vhdx.data_id().to_vec();
        if let Some(locator) = vhdx.locator() {
            let names = Vec::from_iter(locator.paths.iter().map(String::as_bytes));
            let file = self.follow(&Reference {
                from: image,
                role: "parent",
                names: &names,
                is_top: false,
            })?;
            let below = self.layer(&file, Some(Format::Vhdx))?;
            let is_linked = locator.linkages.iter().any(|id| below.content_id == id);
            match below.source {
                Some(parent) if is_linked => vhdx = vhdx.with_parent(parent),
                _ => return Err(wrong_parent(image, &file)),
            }
            layer.raw_file = Err("is in the format vhdx, and has checkpoints".into());
        }
        layer.source = Some(Source::Vhdx(vhdx));
        Ok(layer)
    }

    /// Checks a VHD or a VDI, which may have no parent.
    fn single(&self, image: &Image, format: Format) -> Result<Layer, Error> {
        differencing::refuse(self.job, image, format)?;
        complete::check(self.job, image, format, None)?;
        if format == Format::Vdi {
            return Ok(Layer::new(format, little_endian(&image.read(368, 8)?)));
        }
        // A dynamic VHD begins with a copy of its footer. A fixed one is the disk, followed by the footer.
        if image.read(0, 8)? == b"conectix" {
            return Ok(Layer::new(format, big_endian(&image.read(48, 8)?)));
        }
        let footer = file_bytes(image)?.saturating_sub(1) / SECTOR_BYTES * SECTOR_BYTES;
        let bytes = big_endian(&image.read(footer + 48, 8)?);
        if bytes > footer {
            return Err(Error::Incomplete { file: image.name.clone(), bytes: file_bytes(image)? });
        }
        let source = Some(Source::Raw { file: duplicate(image)?, bytes });
        Ok(Layer { source, ..Layer::new(format, bytes) })
    }
}

/// A VMDK whose extents are in `files`, or in `image` itself. `None` if only `qemu-img` can read one of them.
fn sparse_vmdk(
    image: &Image,
    descriptor: &Descriptor,
    files: &[Arc<Image>],
) -> Result<Option<Source>, Error> {
    let mut vmdk = Vmdk::default();
    let mut push = |file: &Image, bytes: u64| {
        vmdk.push(duplicate(file)?, bytes).map_err(Error::during("reading the image"))
    };
    if files.is_empty() && !push(image, descriptor.bytes())? {
        return Ok(None);
    }
    for (extent, file) in descriptor.extents.iter().zip(files) {
        if !extent.is_hosted_sparse() || !push(file, extent.bytes())? {
            return Ok(None);
        }
    }
    Ok(Some(Source::Vmdk(vmdk)))
}

fn format_of(image: &Image, given: Option<Format>) -> Result<Format, Error> {
    match given {
        Some(Format::Raw) => Ok(Format::Raw),
        _ => Format::detect(image, given),
    }
}

/// Resolves each `..` without looking at the file system.
fn without_parents(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
        }
    }
    resolved
}

fn file_bytes(image: &Image) -> Result<u64, Error> {
    length(&image.file).map_err(Error::during("reading the image"))
}

fn duplicate(image: &Image) -> Result<File, Error> {
    image.file.try_clone().map_err(|source| Error::Open { path: image.path(), source })
}

fn regular_file(image: &Image) -> Result<PathBuf, String> {
    if image.is_device() { Err("is on a block device".into()) } else { Ok(image.path()) }
}

fn wrong_parent(child: &Image, parent: &Image) -> Error {
    child.invalid(format!(
        "does not belong to the parent `{}`, which is another disk or has been written since the snapshot; \
         provide the right parent, or repair the chain with the source's tools",
        parent.path().display()
    ))
}

fn vhdx_error(image: &Image, error: &VhdxError) -> Error {
    match error {
        VhdxError::Log => Error::SourceRuns {
            sign: format!("`{}` {error}", image.path().display()),
            remedy: "shut the VM down; if it is off, replay the log with `Mount-VHD` and `Dismount-VHD`",
        },
        _ => image.invalid(error.to_string()),
    }
}
