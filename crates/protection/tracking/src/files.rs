//! The names and the format of a disk's two tracking files, `.marks` and `.bits`. Each holds a magic, a length, a
//! postcard-encoded record and a checksum.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{self, Open, refresh_name};
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

use crate::record::{Bits, Doubt, Marks};

/// The magic of a tracking file. Its last byte is the format's version. A file of any other version is not trusted,
/// which is always safe: the next backup then compares the whole disk.
const MAGIC: &[u8; 8] = b"BWTRACK1";

/// The tracking files of one disk.
#[derive(Clone, Debug)]
pub struct Files {
    marks: PathBuf,
    bits: PathBuf,
}

impl Files {
    pub fn new(claim: &Path, slot: usize) -> Self {
        let named = |kind| claim.with_extension(format!("disk-{slot}.{kind}"));
        Self { marks: named("marks"), bits: named("bits") }
    }

    /// The files in a directory that belong to this disk.
    pub fn of_disk(directory: &Path, disk: &Path) -> impl Iterator<Item = Self> {
        let paths = fs::read_dir(directory)
            .unwrap_or_default()
            .into_iter()
            .map(|it| directory.join(it.name));
        paths
            .filter(|path| path.extension().is_some_and(|it| it == "marks"))
            .filter(move |path| read::<Marks>(path).is_ok_and(|marks| marks.disk == disk))
            .map(|marks| Self { bits: marks.with_extension("bits"), marks })
    }

    pub fn read(&self) -> Result<(Marks, Bits), Doubt> {
        refresh_name(&self.marks);
        Ok((read(&self.marks)?, read(&self.bits)?))
    }

    /// Overwrites the `.marks` file in place, which takes one flush. A torn write fails its checksum.
    pub fn write_marks(&self, marks: &Marks) -> io::Result<()> {
        let file = fs::open(&self.marks, Open::write().create(0o666))?;
        file.write_all_at(&frame(marks)?, 0)?;
        file.sync_data()
    }

    /// Replaces the `.bits` file atomically.
    pub fn write_bits(&self, bits: &Bits) -> io::Result<()> {
        let staged = self.bits.with_extension(format!("bits.{}", bits.serial.0));
        fs::replace(&self.bits, &staged, Open::write().create(0o666).truncate(), |file| {
            file.write_all_at(&frame(bits)?, 0)?;
            file.sync_data()
        })?;
        fs::sync_parent(&self.bits)
    }

    pub fn remove(&self) -> io::Result<()> {
        remove_file(&self.marks)?;
        remove_file(&self.bits)?;
        fs::sync_parent(&self.marks)
    }
}

/// Removes a file. A missing file is not an error.
pub fn remove_file(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
        .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

pub fn create_file(path: &Path) -> io::Result<File> {
    fs::open(path, Open::write().create(0o666).truncate())
}

/// Replaces a file with a new one, which the delayed writes of an earlier runner cannot reach. See
/// [`crate::restoring::take_over`].
///
/// The old file must be closed. An NFS client moves an open one aside first, and a crash would then leave neither.
pub fn replace_own(
    path: &Path,
    staged: &Path,
    content: &[u8],
    confirm: impl FnOnce() -> io::Result<()>,
) -> io::Result<File> {
    remove_file(staged)?;
    let file = fs::open(staged, Open::read_write().create_new(0o666))?;
    file.write_all_at(content, 0)?;
    file.sync_all()?;
    confirm()?;
    fs::rename(staged, path)?;
    fs::sync_parent(path)?;
    if fs::open(path, Open::read())?.metadata()?.ino() != file.metadata()?.ino() {
        let text = format!("another runner replaced {}; start the VM again", path.display());
        return Err(io::Error::other(text));
    }
    Ok(file)
}

fn frame(record: &impl Serialize) -> io::Result<Vec<u8>> {
    let body = postcard::to_vec(record).map_err(io::Error::other)?;
    let (length, checksum) = (body.len() as u64, xxh3_64(&body));
    Ok([&MAGIC[..], &length.to_le_bytes(), &body, &checksum.to_le_bytes()].concat())
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<T, Doubt> {
    let bytes = fs::read(path).map_err(|error| match error.kind() {
        ErrorKind::NotFound => Doubt::NotTracked,
        _ => Doubt::Unreadable,
    })?;
    unframe(&bytes).ok_or(Doubt::Unreadable)
}

fn unframe<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (length, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u64::from_le_bytes(*length).try_into().ok()?)?;
    let is_whole = u64::from_le_bytes(*rest.first_chunk()?) == xxh3_64(body);
    if !is_whole {
        return None;
    }
    postcard::from_bytes(body).ok()
}
