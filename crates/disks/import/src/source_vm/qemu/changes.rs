//! Reads the dirty bitmap of a disk whose VM is off.

use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use bellwether_nbd::{Client, STATE_DIRTY, dirty_bitmap_context};
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use serde_json::json;

use super::bitmap::Bitmap;
use super::{Host, TopFile};
use crate::changes::Ranges;
use crate::qemu::Qemu;
use crate::source_vm::SourceDisks;
use crate::{Error, Format, Job};

const STEP: &str = "reading the dirty bitmap";
/// How much of the disk one request covers.
const STATUS_BYTES: u32 = 1 << 30;
/// The byte of a qcow2 header of version 3 that has the first incompatible features, and the one of an external data file.
const FEATURES_OFFSET: usize = 79;
const FEATURE_EXTERNAL_DATA: u8 = 1 << 2;

/// The changes of a disk since its mark.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BitmapChanges {
    /// At most these ranges.
    Dirty(Ranges),
    /// Every block must be compared. The text is the `DiskChanges.why`.
    Compare(String),
}

fn compare(why: &str) -> BitmapChanges {
    BitmapChanges::Compare(why.into())
}

impl Host {
    /// Reads the bitmap of `mark` from the file. A bitmap that cannot be read is no error, but a reason to compare.
    pub fn read_bitmap(
        &self,
        job: &Job,
        disks: &SourceDisks,
        index: usize,
        mark: &v1::CopyMark,
    ) -> Result<BitmapChanges, Error> {
        match self.try_read_bitmap(job, &TopFile::of(disks, index)?, mark) {
            Err(Error::Cancelled) => Err(Error::Cancelled),
            Err(_) if self.lacks_qemu_nbd() => Ok(compare("qemu-nbd is not installed")),
            Err(error) => {
                let cause = excerpt(&error.to_string());
                Ok(BitmapChanges::Compare(format!("its dirty bitmap cannot be read ({cause})")))
            }
            changes => changes,
        }
    }

    fn lacks_qemu_nbd(&self) -> bool {
        let version = Command::new(&self.qemu_nbd).arg("--version").stdout(Stdio::null()).status();
        version.is_err_and(|error| error.kind() == ErrorKind::NotFound)
    }

    fn try_read_bitmap(
        &self,
        job: &Job,
        disk: &TopFile,
        mark: &v1::CopyMark,
    ) -> Result<BitmapChanges, Error> {
        let Some(bitmap) = Bitmap::parse(&mark.bitmap) else {
            return Ok(compare("it has no dirty bitmap"));
        };
        if !bitmap.is_for(disk)? {
            return Ok(compare("it has moved to another file"));
        }
        if mark.base_version != disk.base_version {
            return Ok(compare("its backing files have changed"));
        }
        if !is_plain_qcow2(disk)? {
            return Ok(compare("its dirty bitmap is lost"));
        }
        let mut qemu = Qemu::new(job)?;
        let file = qemu.protocol(&disk.image)?;
        let image = format!("json:{}", json!({ "driver": "qcow2", "backing": null, "file": file }));
        if let Some(why) = why_unusable(&qemu, &image, &bitmap)? {
            return Ok(compare(why));
        }
        let options = ["--read-only", "--format=qcow2", "--bitmap", &bitmap.name, &image];
        let changes = qemu.with_nbd(&self.qemu_nbd, &options, |stream| {
            read_ranges(job, stream, &bitmap, disk.bytes)
        })?;
        match changes {
            BitmapChanges::Dirty(ranges) if !bitmap.has_watermark(disk.bytes, ranges.all()) => {
                Ok(compare("it was resized, or its dirty bitmap was cleared or recreated"))
            }
            changes => Ok(changes),
        }
    }
}

/// Whether the file is a qcow2 image of version 3 without an external data file, which QEMU would open by its name.
fn is_plain_qcow2(disk: &TopFile) -> Result<bool, Error> {
    let header = disk.image.read(0, 104)?;
    Ok(disk.format == Format::Qcow2
        && header.starts_with(b"QFI\xfb\0\0\0\x03")
        && header.get(FEATURES_OFFSET).is_some_and(|it| it & FEATURE_EXTERNAL_DATA == 0))
}

/// Checks the bitmap's flags. `qemu-nbd` would serve a disabled bitmap without a word.
fn why_unusable(
    qemu: &Qemu<'_>,
    image: &str,
    bitmap: &Bitmap,
) -> Result<Option<&'static str>, Error> {
    let info = qemu.info(Format::Qcow2, image)?;
    let mut stored = info["format-specific"]["data"]["bitmaps"].as_array().into_iter().flatten();
    let Some(stored) = stored.find(|it| it["name"] == bitmap.name.as_str()) else {
        return Ok(Some("its dirty bitmap is lost"));
    };
    let has_flag =
        |flag: &str| stored["flags"].as_array().is_some_and(|it| it.contains(&json!(flag)));
    if has_flag("in-use") {
        Ok(Some("its dirty bitmap is inconsistent, as after a crash"))
    } else if has_flag("auto") {
        Ok(None)
    } else {
        Ok(Some("its dirty bitmap is disabled"))
    }
}

fn read_ranges(
    job: &Job,
    stream: &UnixStream,
    bitmap: &Bitmap,
    bytes: u64,
) -> Result<BitmapChanges, Error> {
    let context = dirty_bitmap_context(&bitmap.name);
    let mut client = Client::with_context(stream, "", &context).map_err(Error::during(STEP))?;
    if client.bytes() != bytes {
        return Err(Error::during(STEP)(io::Error::other("qemu-nbd reports another size")));
    }
    let (mut ranges, mut offset) = (Ranges::new(bytes), 0);
    while offset < bytes {
        job.report(STEP, offset, bytes)?;
        for extent in client.block_status(offset, STATUS_BYTES).map_err(Error::during(STEP))? {
            offset = extent.range.end;
            if extent.flags & STATE_DIRTY != 0 {
                ranges.push(extent.range);
            }
        }
    }
    // A bitmap that was recreated could then have the watermark by chance.
    if ranges.bytes() > bytes / 2 {
        return Ok(compare("over half of it has changed"));
    }
    Ok(BitmapChanges::Dirty(ranges))
}
