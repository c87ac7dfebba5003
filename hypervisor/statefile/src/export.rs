//! Copies a state file to another cluster, byte for byte, while it is being written.
//!
//! Each offset of memory in the file is written only once, so a piece that the writer has announced is final. The other
//! cluster gets the key of this one file, and *adopts* the file: it encrypts that key with its own cluster key, and
//! stores the result in header slot A. A sealed file no longer needs that slot. The slot then contains:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 8 | magic `BWADOPT\n` |
//! | 8 | 8 | the ID of the adopting cluster's key |
//! | 16 | 16 | a salt: 8 random bytes, and a keyed hash of them and the VM's ID |
//! | 32 | 32 | the file's key, XORed with a hash of the cluster's key and that salt |

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use bellwether_broker::fs;
use bellwether_types::VmId;

use crate::buffer::AlignedBuf;
use crate::chunk::PAGE_SIZE;
use crate::cipher::{Encryption, FileKey, StateKey};
use crate::error::{FormatError, StateFileError, invalid};
use crate::header::{Header, SLOT};
use crate::io::DirectFile;
use crate::keys::Derivation;
use crate::layout::Layout;
use crate::reader;
use crate::segment::{SEGMENT_PAGES_MAX, SegmentRef};

const MAGIC: &[u8; 8] = b"BWADOPT\n";
/// The offset of the "pages with data" field in a segment's header.
const DATA_PAGES_AT: usize = 52;

/// A state file, sealed or not, whose bytes are read without being decrypted or verified.
#[derive(Debug)]
pub struct Export {
    file: DirectFile,
    header: Header,
    layout: Layout,
}

impl Export {
    pub fn open(path: &Path) -> Result<Self, StateFileError> {
        let file = reader::open(path)?;
        let header = reader::read_header(&file)?.0.header;
        let layout = Layout::new(&header.regions).map_err(FormatError::from);
        Ok(Self { layout: layout.map_err(invalid(path))?, file, header })
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Whether `path` still names the open file.
    pub fn is_at(&self, path: &Path) -> bool {
        let open = self.file.buffered().metadata().ok().map(|open| open.ino());
        fs::stat(path).is_ok_and(|named| Some(named.inode) == open)
    }

    /// The key of a file that this cluster has written or has received from another. `None` if the file is not
    /// encrypted.
    pub fn key(&self, key: &StateKey) -> Result<Option<FileKey>, StateFileError> {
        let identity = &self.header.identity;
        let of_file = |it: Encryption| {
            let own = it.file_key(Some(key), identity);
            own.or_else(|error| adopted(&self.file, identity.vm_id, key).ok_or(error))
        };
        self.header.encryption.map(of_file).transpose().map_err(invalid(self.file.path()))
    }

    /// The byte range of a segment in the file.
    pub fn segment(&self, segment: &SegmentRef) -> Result<Range<u64>, StateFileError> {
        segment.check_place().map_err(invalid(self.file.path()))?;
        let mut page = AlignedBuf::new(PAGE_SIZE as usize);
        self.read(segment.offset, page.as_mut_slice())?;
        let count = std::array::from_fn(|at| page.as_mut_slice()[DATA_PAGES_AT + at]);
        let pages = u64::from(u32::from_le_bytes(count)).min(SEGMENT_PAGES_MAX as u64);
        let head = segment.head_length(self.header.encryption.is_some()) as u64;
        Ok(segment.offset..segment.offset + head + pages * PAGE_SIZE)
    }

    /// Reads the file's current contents, ignoring any cached data.
    pub fn read(&self, offset: u64, into: &mut [u8]) -> Result<(), StateFileError> {
        self.file.forget_cached(offset, into.len() as u64);
        self.file.read_exact_at("reading", into, offset)
    }
}

/// Adopts a sealed file of another cluster: stores `file_key` in the file, masked with this cluster's `key`, so that
/// this cluster can open it. The caller flushes the file.
pub fn adopt(file: &File, vm: VmId, file_key: &FileKey, key: &StateKey) -> io::Result<()> {
    let (salt, masked) = key.derive(vm, Derivation::Mask(file_key.0))?;
    let mut slot = [&MAGIC[..], &key.id()?, &salt, &masked].concat();
    slot.resize(SLOT, 0);
    file.write_all_at(&slot, 0)
}

/// Recovers the key that [`adopt`] stored in a file from another cluster. `None` if there is none for this cluster.
pub(crate) fn adopted(file: &DirectFile, vm: VmId, key: &StateKey) -> Option<FileKey> {
    let mut slot = [0; 64];
    file.read_exact_at("reading the header", &mut slot, 0).ok()?;
    let rest = slot.strip_prefix(MAGIC)?.strip_prefix(&key.id().ok()?)?;
    let (salt, masked) = rest.split_first_chunk()?;
    let (_, file_key) = key.derive(vm, Derivation::Unmask((*salt, *masked.first_chunk()?))).ok()?;
    Some(FileKey(file_key))
}

/// Whether the file came from another cluster (see [`adopt`]). Also true if header slot A cannot be read.
pub(crate) fn is_adopted(file: &DirectFile) -> bool {
    let mut magic = [0; MAGIC.len()];
    file.read_exact_at("reading the header", &mut magic, 0).is_err() || magic == *MAGIC
}
