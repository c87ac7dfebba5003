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

const BLOCK_BYTES: u64 = 512;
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
    let mut input = job.read(&step, &archive.file)?;
    let mut members = Vec::<Image>::new();
    while let Some(entry) = Entry::next(&mut input).map_err(&failed)? {
        let mut data = input.by_ref().take(entry.bytes);
        let is_taken = entry.is_member(&members).map_err(|why| {
            archive.invalid(format!("has the member `{}`, {why}", excerpt(&entry.name)))
        })?;
        if is_taken && (wanted == Wanted::All || has_extension(Path::new(&entry.name), "ovf")) {
            let file = job.store(&step, &mut data)?;
            if length(&file).map_err(&failed)? != entry.bytes {
                return Err(failed(ErrorKind::UnexpectedEof.into()));
            }
            members.push(Image::unnamed(file, entry.name));
            if wanted == Wanted::Descriptor {
                break;
            }
        }
        finish(data, entry.bytes).map_err(&failed)?;
    }
    Ok(members)
}

/// The header of a file in the archive, with the values of its extended headers.
struct Entry {
    name: String,
    kind: EntryType,
    bytes: u64,
}

impl Entry {
    /// Reads up to the data of the next file. Returns `None` at the end of the archive.
    fn next(input: &mut impl Read) -> io::Result<Option<Self>> {
        let mut extended = Extended::default();
        while let Some(header) = read_header(input)? {
            let (kind, bytes) = (header.entry_type(), header.entry_size()?);
            let mut data = input.by_ref().take(bytes);
            if extended.read(kind, &mut data)? {
                finish(data, bytes)?;
                continue;
            }
            let name = extended
                .name
                .unwrap_or_else(|| String::from_utf8_lossy(&header.path_bytes()).into_owned());
            let name = name.trim_start_matches("./").to_owned();
            // A plain header cannot hold a size of 8 GiB or more.
            return Ok(Some(Self { name, kind, bytes: extended.bytes.unwrap_or(bytes) }));
        }
        Ok(None)
    }

    /// Whether this belongs to the appliance, or is to be skipped. An error says why it is refused.
    fn is_member(&self, earlier: &[Image]) -> Result<bool, &'static str> {
        let is_repeated = earlier.iter().any(|it| it.name == self.name);
        match self.name.as_str() {
            "" | "." if self.kind.is_dir() => Ok(false),
            // The tar of macOS stores each file's extended attributes under such a name.
            name if name.starts_with("._") => Ok(false),
            name if !self.kind.is_file()
                || name.contains('/')
                || matches!(name, "" | "." | "..") =>
            {
                Err("which is not a regular file at the top level")
            }
            // oVirt aligns each disk with a member of this name.
            "pad" if is_repeated => Ok(false),
            _ if is_repeated => Err("twice"),
            _ if earlier.len() == MEMBERS_MAX => Err("beyond the limit of 256"),
            _ => Ok(true),
        }
    }
}

/// Reads one header, and nothing after it. The library cannot read the rest: it would hold an extended header of any
/// size in memory, and ignores the size in such a header if it is asked for raw entries.
fn read_header(input: &mut impl Read) -> io::Result<Option<tar::Header>> {
    let mut tar = tar::Archive::new(input);
    let entry = tar.entries()?.raw(true).next().transpose()?;
    Ok(entry.map(|it| it.header().clone()))
}

/// Skips the rest of an entry's data, which has `bytes` in all, and its padding.
fn finish(data: io::Take<impl Read>, bytes: u64) -> io::Result<()> {
    let padding = (BLOCK_BYTES - bytes % BLOCK_BYTES) % BLOCK_BYTES;
    let rest = data.limit().saturating_add(padding);
    if io::copy(&mut data.into_inner().take(rest), &mut io::sink())? < rest {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(())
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
                (Ok("size"), Ok(bytes)) if kind == EntryType::XHeader => {
                    self.bytes = bytes.parse().ok()
                }
                _ => {}
            }
        }
        Ok(true)
    }
}
