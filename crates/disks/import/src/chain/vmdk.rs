//! Parses VMDK descriptors, both text files and those embedded in a sparse file.

use std::fmt::Write;

use bellwether_types::size::SECTOR_BYTES;
use bellwether_types::text::excerpt;

use super::{Backing, Image, complete};
use crate::{Error, Format, Job};

const DESCRIPTOR_BYTES_MAX: u64 = 1 << 20;
const EXTENTS_MAX: usize = 400;
/// The content ID that stands for no parent.
const NO_CID: u32 = u32::MAX;
const ENCRYPTED: &str = "is encrypted; decrypt the VM in VMware first";
const FLAT_KINDS: [&str; 2] = ["FLAT", "VMFS"];
const SPARSE_KINDS: [&str; 3] = ["SPARSE", "VMFSSPARSE", "SESPARSE"];

pub(super) struct Descriptor {
    pub cid: u32,
    pub parent_cid: u32,
    parent: Vec<u8>,
    /// The capacity of a sparse file that holds its own data.
    own_sectors: u64,
    /// Empty for a sparse file that holds its own data. `qemu-img` ignores the extent lines of such a file.
    pub extents: Vec<Extent>,
}

/// A line like `RW 2048 FLAT "disk-flat.vmdk" 0`.
pub(super) struct Extent {
    sectors: u64,
    kind: &'static str,
    pub name: Vec<u8>,
    offset_sectors: u64,
}

/// The position of the descriptor within a VMDK file.
struct Layout {
    offset: u64,
    holds_data: bool,
    sectors: u64,
}

impl Layout {
    fn of(image: &Image) -> Result<Self, Error> {
        let header = image.read(0, 36)?;
        let number = |at: usize| {
            let field = header.get(at..).and_then(|rest| rest.first_chunk());
            field.map_or(0, |bytes| u64::from_le_bytes(*bytes))
        };
        Ok(match header.get(..4) {
            // A sparse file with a capacity of 0 holds no data. `qemu-img` then opens the extents that the file's
            // embedded descriptor names.
            Some(b"KDMV") => Self {
                offset: number(28).saturating_mul(SECTOR_BYTES),
                holds_data: number(12) != 0,
                sectors: number(12),
            },
            Some(b"COWD") => Self {
                offset: SECTOR_BYTES,
                holds_data: true,
                sectors: number(12) & u64::from(u32::MAX),
            },
            _ => Self { offset: 0, holds_data: false, sectors: 0 },
        })
    }
}

impl Descriptor {
    pub fn read(image: &Image) -> Result<Self, Error> {
        let Layout { offset, holds_data, sectors } = Layout::of(image)?;
        let bytes = image.read(offset.min(i64::MAX as u64), DESCRIPTOR_BYTES_MAX)?;
        let text = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
        let mut found = Self {
            cid: NO_CID,
            parent_cid: NO_CID,
            parent: Vec::new(),
            own_sectors: sectors,
            extents: Vec::new(),
        };
        for line in text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii) {
            let words = String::from_utf8_lossy(line);
            let (key, value) = words.split_once(['=', ' ', '\t']).unwrap_or_default();
            let cid =
                u32::from_str_radix(value.trim_matches([' ', '\t', '=']), 16).unwrap_or(NO_CID);
            match key {
                "CID" => found.cid = cid,
                "parentCID" => found.parent_cid = cid,
                "parentFileNameHint" => found.parent = quoted(line).unwrap_or_default().to_vec(),
                "encryption.keySafe" | "encryption.data" => return Err(image.invalid(ENCRYPTED)),
                "ddb.iofilters" if value.contains("vmwarevmcrypt") => {
                    return Err(image.invalid(ENCRYPTED));
                }
                // Refuse an extent line that cannot be parsed. `qemu-img` would skip it, which would shift the data of
                // all later extents.
                "RW" | "RDONLY" | "NOACCESS" if !holds_data => {
                    found.extents.push(Extent::parse(line).ok_or_else(|| {
                        image.invalid(format!("has an unsupported extent: {}", excerpt(&words)))
                    })?);
                }
                _ => {}
            }
        }
        if !holds_data && !(1..=EXTENTS_MAX).contains(&found.extents.len()) {
            let reason =
                format!("is not a VMDK image or a descriptor of 1 to {EXTENTS_MAX} extents");
            return Err(image.invalid(reason));
        }
        Ok(found)
    }

    /// The size of the disk.
    pub fn bytes(&self) -> u64 {
        let own_bytes = self.own_sectors.saturating_mul(SECTOR_BYTES);
        self.extents.iter().map(Extent::bytes).fold(own_bytes, u64::saturating_add)
    }

    /// Whether the disk consists only of ranges of raw files.
    pub fn is_flat(&self) -> bool {
        !self.extents.is_empty() && self.extents.iter().all(|it| FLAT_KINDS.contains(&it.kind))
    }

    pub fn has_parent_cid(&self) -> bool {
        self.parent_cid != NO_CID
    }

    pub fn backing(&self) -> Option<Backing> {
        let name = Some(self.parent.clone()).filter(|name| !name.is_empty())?;
        Some(Backing { name, format: Some(Format::Vmdk) })
    }

    /// Renders a new descriptor with these paths for the extents. It copies no text from the original.
    pub fn render(&self, paths: &[String]) -> String {
        let Self { cid, parent_cid, .. } = self;
        // `qemu-img` requires a `createType` that it knows, but reads each extent according to the extent's own kind.
        let mut text = format!(
            "# Disk DescriptorFile\nversion=1\nCID={cid:08x}\nparentCID={parent_cid:08x}\n\
             createType=\"monolithicFlat\"\n"
        );
        for (Extent { sectors, kind, offset_sectors, .. }, path) in self.extents.iter().zip(paths) {
            let offset = if *kind == "FLAT" { format!(" {offset_sectors}") } else { String::new() };
            let _infallible = writeln!(text, "RW {sectors} {kind} \"{path}\"{offset}");
        }
        text
    }
}

impl Extent {
    fn parse(line: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(line);
        let words: Vec<_> = text.split_once('"')?.0.split_whitespace().collect();
        let ["RW" | "RDONLY", sectors, kind] = words[..] else { return None };
        Some(Self {
            sectors: sectors.parse().ok().filter(|sectors| *sectors > 0)?,
            kind: FLAT_KINDS.into_iter().chain(SPARSE_KINDS).find(|known| *known == kind)?,
            name: quoted(line)?.to_vec(),
            offset_sectors: match text.rsplit_once('"')?.1.trim() {
                "" => 0,
                offset => offset.parse().ok()?,
            },
        })
    }

    pub fn bytes(&self) -> u64 {
        self.sectors.saturating_mul(SECTOR_BYTES)
    }

    pub fn is_hosted_sparse(&self) -> bool {
        self.kind == "SPARSE"
    }

    /// Where a flat extent begins in its file.
    pub fn offset(&self) -> u64 {
        self.offset_sectors.saturating_mul(SECTOR_BYTES)
    }

    /// Checks the file of this extent. Refuses a sparse file that refers to further files. Also refuses a file that is
    /// too short, because `qemu-img` would pad it with zeros.
    pub fn check(&self, job: &Job, file: &Image) -> Result<(), Error> {
        if FLAT_KINDS.contains(&self.kind) {
            let end = self.offset().saturating_add(self.bytes());
            if file.read((end - 1).min(i64::MAX as u64), 1)?.is_empty() {
                return Err(file.invalid("is shorter than its descriptor says; copy it again"));
            }
            return Ok(());
        }
        if self.kind != "SESPARSE" && !Layout::of(file)?.holds_data {
            return Err(file.invalid("is not a sparse extent that holds its own data"));
        }
        complete::check(job, file, Format::Vmdk, None)
    }
}

/// The text between the first two quotation marks.
fn quoted(line: &[u8]) -> Option<&[u8]> {
    let mut parts = line.split(|byte| *byte == b'"');
    let text = parts.nth(1)?;
    let _after_the_closing_mark = parts.next()?;
    Some(text)
}
