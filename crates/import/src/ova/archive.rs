//! Reads and writes the tar archive of an OVA.

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::path::Path;
use std::time::UNIX_EPOCH;

use bellwether_input::has_extension;
use bellwether_types::text::excerpt;
use tar::EntryType;

use super::MEMBERS_MAX;
use crate::extents::PIECE_BYTES;
use crate::job::length;
use crate::{Error, Image, Job};

/// The most bytes in an extended tar header.
const EXTENSION_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    All,
    /// Only the first `.ovf` file, which usually begins the archive.
    Descriptor,
}

/// Copies members into temporary files. No name from the archive is ever used as a path.
pub(super) fn extract(job: &Job, archive: &Image, wanted: Wanted) -> Result<Vec<Image>, Error> {
    let step = format!("extracting {}", archive.name);
    let failed = Error::during(&step);
    let mut tar = tar::Archive::new(job.read(&step, &archive.file)?);
    let (mut members, mut extended) = (Vec::<Image>::new(), Extended::default());
    // Use raw entries, because the library would otherwise read an extended header of any size into memory.
    for entry in tar.entries().map_err(&failed)?.raw(true) {
        let mut entry = entry.map_err(&failed)?;
        let kind = entry.header().entry_type();
        if extended.read(kind, &mut entry).map_err(&failed)? {
            continue;
        }
        let Extended { name, bytes } = std::mem::take(&mut extended);
        let name = name.unwrap_or_else(|| String::from_utf8_lossy(&entry.path_bytes()).into());
        let name = name.trim_start_matches("./");
        let refuse = |why| archive.invalid(format!("has the member `{}`, {why}", excerpt(name)));
        match name {
            "" | "." if kind.is_dir() => continue,
            // The tar of macOS stores each file's extended attributes under such a name.
            _ if name.starts_with("._") => continue,
            _ if !kind.is_file() || name.contains('/') || matches!(name, "" | "." | "..") => {
                return Err(refuse("which is not a regular file at the top level"));
            }
            _ if members.iter().any(|it| it.name == name) => return Err(refuse("twice")),
            _ if members.len() == MEMBERS_MAX => return Err(refuse("beyond the limit of 256")),
            _ if bytes.is_some_and(|bytes| bytes != entry.size()) => {
                return Err(refuse(
                    "whose size is only in a pax header; repack it with `tar -H gnu`",
                ));
            }
            _ if wanted == Wanted::Descriptor && !has_extension(Path::new(name), "ovf") => continue,
            _ => {}
        }
        let file = job.store(&step, &mut entry)?;
        if length(&file).map_err(&failed)? != entry.size() {
            return Err(failed(ErrorKind::UnexpectedEof.into()));
        }
        members.push(Image::unnamed(file, name.to_owned()));
        if wanted == Wanted::Descriptor {
            break;
        }
    }
    Ok(members)
}

/// Writes the members in this order into an empty file.
pub(super) fn write<'a>(
    job: &Job,
    members: impl IntoIterator<Item = &'a Image>,
    target: &File,
) -> Result<(), Error> {
    let mut tar = tar::Builder::new(BufWriter::with_capacity(PIECE_BYTES, target));
    for Image { file, name, .. } in members {
        let step = format!("writing {name}");
        let (mut header, data) =
            (header(file).map_err(Error::during(&step))?, job.read(&step, file)?);
        tar.append_data(&mut header, name, data).map_err(Error::during(&step))?;
    }
    tar.into_inner().and_then(|mut writer| writer.flush()).map_err(Error::during("writing the OVA"))
}

fn header(file: &File) -> io::Result<tar::Header> {
    let mut header = tar::Header::new_ustar();
    header.set_size(length(file)?);
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs()));
    Ok(header)
}

/// The values that GNU and pax extended headers set for the member that follows them.
#[derive(Default)]
struct Extended {
    name: Option<String>,
    bytes: Option<u64>,
}

impl Extended {
    /// Reads an entry if it is an extended header, and returns whether it was one.
    fn read(&mut self, kind: EntryType, entry: impl Read) -> io::Result<bool> {
        if !matches!(kind, EntryType::GNULongName | EntryType::XHeader | EntryType::XGlobalHeader) {
            return Ok(false);
        }
        let mut data = Vec::new();
        entry.take(EXTENSION_BYTES_MAX).read_to_end(&mut data)?;
        if kind == EntryType::GNULongName {
            self.name = Some(String::from_utf8_lossy(&data).trim_end_matches('\0').to_owned());
            return Ok(true);
        }
        for record in tar::PaxExtensions::new(&data).flatten() {
            match (record.key(), record.value()) {
                (Ok("path"), Ok(name)) => self.name = Some(name.to_owned()),
                (Ok("size"), Ok(bytes)) => self.bytes = bytes.parse().ok(),
                _ => {}
            }
        }
        Ok(true)
    }
}
