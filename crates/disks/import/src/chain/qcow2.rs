//! Reads the file names in a qcow2 header (QEMU's docs/interop/qcow2.rst).

use bellwether_types::text::excerpt;

use super::{Backing, Image};
use crate::{Error, Format};

/// The largest cluster size. The header, its extensions and the backing file's name are all in the first cluster.
const CLUSTER_BYTES_MAX: u64 = 2 << 20;
const HEADER_BYTES_V2: usize = 72;
const FEATURE_DIRTY: usize = 1;
const FEATURE_EXTERNAL_DATA: usize = 1 << 2;
const EXTENSION_END: usize = 0;
const EXTENSION_BACKING_FORMAT: usize = 0xe279_2aca;
const EXTENSION_DATA_FILE: usize = 0x4441_5441;

pub(super) struct Names {
    pub backing: Option<Backing>,
    pub data_file: Option<Vec<u8>>,
    /// With lazy refcounts, QEMU sets this mark from the first allocation until it closes the image.
    pub is_dirty: bool,
}

pub(super) fn names(image: &Image) -> Result<Names, Error> {
    let cluster = image.read(0, CLUSTER_BYTES_MAX)?;
    if !cluster.starts_with(b"QFI\xfb") {
        return Err(image.invalid("is not a qcow2 image"));
    }
    let header = Header::parse(&cluster).ok_or_else(|| image.invalid("has a damaged header"))?;
    if header.is_encrypted {
        return Err(
            image.invalid("is encrypted; decrypt it first (`qemu-img convert` with its key)")
        );
    }
    let format = header.backing_format.map(String::from_utf8_lossy).map(|word| {
        word.parse::<Format>().map_err(|_| {
            image.invalid(format!(
                "has a backing file in the unsupported format `{}`",
                excerpt(&word)
            ))
        })
    });
    let backing = match header.backing {
        [] => None,
        name => Some(Backing { name: name.to_vec(), format: format.transpose()? }),
    };
    Ok(Names {
        backing,
        data_file: header.data_file.map(<[u8]>::to_vec),
        is_dirty: header.is_dirty,
    })
}

struct Header<'a> {
    is_encrypted: bool,
    is_dirty: bool,
    /// The name of the backing file; empty if there is none.
    backing: &'a [u8],
    backing_format: Option<&'a [u8]>,
    /// The name of the external data file; empty if the image needs one but does not name it.
    data_file: Option<&'a [u8]>,
}

impl<'a> Header<'a> {
    fn parse(cluster: &'a [u8]) -> Option<Self> {
        let slice = |at: usize, bytes: usize| cluster.get(at..at.checked_add(bytes)?);
        let number = |at, bytes| {
            Some(slice(at, bytes)?.iter().fold(0, |all: usize, byte| all << 8 | usize::from(*byte)))
        };
        let (features, mut at) = match number(4, 4)? {
            2 => (0, HEADER_BYTES_V2),
            _ => (number(72, 8)?, number(100, 4)?),
        };
        let (backing, end) = match number(8, 8)? {
            0 => (&[][..], cluster.len()),
            offset => (slice(offset, number(16, 4)?)?, offset),
        };
        let (mut backing_format, mut data_file) = (None, &[][..]);
        while at < end && number(at, 4)? != EXTENSION_END {
            let data = slice(at + 8, number(at + 4, 4)?)?;
            match number(at, 4)? {
                EXTENSION_BACKING_FORMAT => backing_format = Some(data),
                EXTENSION_DATA_FILE => data_file = data,
                _ => {}
            }
            at += 8 + data.len().next_multiple_of(8);
        }
        Some(Self {
            is_encrypted: number(32, 4)? != 0,
            is_dirty: features & FEATURE_DIRTY != 0,
            backing,
            backing_format,
            data_file: (features & FEATURE_EXTERNAL_DATA != 0).then_some(data_file),
        })
    }
}
