//! Reads an OVA: a tar archive with an OVF descriptor, an optional manifest, and disk images (DMTF DSP0243).

mod export;
mod hardware;
mod ovf;

use std::io::{self, ErrorKind, Read};
use std::path::Path;

use bellwether_image::{Foreign, Source};
use bellwether_input::{has_extension, read_text};
use bellwether_types::text::excerpt;
use tar::EntryType;

pub use self::export::Export;
pub use self::hardware::Devices;
pub use self::ovf::Machine;
use crate::format::signature;
use crate::job::length;
use crate::qemu::descriptor_path;
use crate::unpack::unpack;
use crate::{Checksum, Companions, Error, Image, Job};

const MEMBERS_MAX: usize = 256;
/// The most bytes in an extended tar header.
const EXTENSION_BYTES_MAX: u64 = 64 << 10;

/// Whether the file is a tar archive. Some exporters do not put the descriptor first, so any may be an OVA.
pub fn is_ova(image: &Image) -> Result<bool, Error> {
    Ok(matches!(signature(&image.file)?, Some(Foreign::Ova | Foreign::Tar)))
}

/// An unpacked and verified OVA.
#[derive(Debug)]
pub struct Appliance {
    pub machine: Machine,
    disks: Vec<ovf::Disk>,
    members: Companions,
}

impl Appliance {
    pub fn open(job: &Job, archive: Image) -> Result<Self, Error> {
        if !is_ova(&archive)? {
            return Err(
                archive.invalid("is not an OVA; import a disk image with `bell image import`")
            );
        }
        let files = extract(job, &archive)?;
        let texts = |extension| {
            let matching = files.iter().filter(|it| has_extension(Path::new(&it.name), extension));
            matching.map(|it| Ok((it.name.clone(), text(it)?))).collect::<Result<Vec<_>, Error>>()
        };
        let (descriptors, manifests) = (texts("ovf")?, texts("mf")?);
        let [(name, descriptor)] = &descriptors[..] else {
            let count = descriptors.len();
            return Err(archive.invalid(format!("has {count} .ovf files, but an OVA has one")));
        };
        let members = Companions::archive(files);
        for (name, manifest) in &manifests {
            verify(job, name, manifest, &members)?;
        }
        let (machine, disks) = ovf::parse(descriptor).map_err(|why| Error::invalid(name, why))?;
        for file in disks.iter().filter_map(|disk| disk.file.as_deref()) {
            member(&members, name, file)?;
        }
        Ok(Self { machine, disks, members })
    }

    pub fn disk_count(&self) -> usize {
        self.disks.len()
    }

    /// The contents and size of a disk. The disks are in the order of their controllers, and the size may exceed
    /// that of the contents.
    pub fn disk(&self, job: &Job, index: usize) -> Result<(Source, u64), Error> {
        let ovf::Disk { file, format, bytes } = &self.disks[index];
        let Some(name) = file else {
            return Ok((Source::Raw { file: job.file()?, bytes: 0 }, *bytes));
        };
        let packed = member(&self.members, "the descriptor", name)?.file.try_clone();
        let file = unpack(job, name, packed.map_err(Error::during("reading the OVA"))?)?;
        let raw = Image::unnamed(file, name.clone()).to_raw(job, *format, &self.members)?;
        let bytes = raw.bytes().max(*bytes);
        Ok((raw, bytes))
    }
}

/// Copies each member into a temporary file. No name from the archive is ever used as a path.
fn extract(job: &Job, archive: &Image) -> Result<Vec<Image>, Error> {
    let step = format!("extracting {}", archive.name);
    let failed = Error::during(&step);
    let mut tar = tar::Archive::new(job.read(&step, &archive.file)?);
    let (mut members, mut extended) = (Vec::<Image>::new(), Extended::default());
    // The library would read an extended header of any size into memory.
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
            _ => {}
        }
        let file = job.store(&step, &mut entry)?;
        if length(&file).map_err(&failed)? != entry.size() {
            return Err(failed(ErrorKind::UnexpectedEof.into()));
        }
        members.push(Image::unnamed(file, name.to_owned()));
    }
    Ok(members)
}

/// What GNU and pax headers say about the member that follows them.
#[derive(Default)]
struct Extended {
    name: Option<String>,
    bytes: Option<u64>,
}

impl Extended {
    /// Reads an entry if it is such a header.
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

fn text(member: &Image) -> Result<String, Error> {
    read_text(Path::new(&descriptor_path(&member.file)))
        .map_err(|error| member.invalid(format!("cannot be read: {error}")))
}

fn member<'a>(members: &'a Companions, referrer: &str, name: &str) -> Result<&'a Image, Error> {
    members.named(name).ok_or_else(|| {
        Error::invalid(referrer, format!("names `{}`, which is not in the OVA", excerpt(name)))
    })
}

/// Checks each line of a manifest, such as `SHA256(web.ovf)= 1f…`.
fn verify(job: &Job, name: &str, manifest: &str, members: &Companions) -> Result<(), Error> {
    for line in manifest.lines().filter(|line| !line.trim().is_empty()) {
        let parsed = line.split_once('(').and_then(|(algorithm, rest)| {
            let (file, hex) = rest.rsplit_once(')')?;
            let hex = hex.trim().strip_prefix('=')?.trim();
            Some((file, Checksum::new(Some(&algorithm.trim().replace("SHA2-", "SHA")), hex)?))
        });
        let (file, checksum) = parsed.ok_or_else(|| {
            Error::invalid(name, format!("has an invalid line: {}", excerpt(line)))
        })?;
        checksum.verify(job, file, &member(members, name, file)?.file)?;
    }
    Ok(())
}
