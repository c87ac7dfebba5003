//! The format of a pack: blobs, each encrypted on its own, and then a table of them.

use zstd::bulk::{Compressor, Decompressor};

use crate::keys::{Cipher, Keys, TAG_BYTES, take};
use crate::names::{PACKS, PackId};
use crate::repository::Found;
use crate::{CHUNK_BYTES, Error, ErrorKind, Repository, Result};

/// The size of one row of a pack's table: a blob's ID and its length.
pub const ROW_BYTES: usize = 20;
/// The size of the trailer after the rows: their authentication tag and their count.
pub const TRAILER_BYTES: usize = TAG_BYTES + 4;
pub const ROWS_MAX: usize = 16_384;

const TABLE_CONTEXT: &[u8] = b"table";
/// How much of a pack's end is read first. For most packs, that includes the whole table that lists the pack's blobs.
const TAIL_BYTES: u64 = 16 * 1024;
const RAW: u8 = 0;
const ZSTD: u8 = 1;
const ZSTD_LEVEL: i32 = 3;

/// The keyed hash of a blob's contents. 0 stands for zeros, which are not stored.
pub type BlobId = u128;

/// One stored copy of a chunk, or of a node of a file's map. Sorting puts blobs in the order in which they are stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Blob {
    pub pack: PackId,
    pub offset: u32,
    pub length: u32,
    pub id: BlobId,
}

impl Blob {
    pub const BYTES: usize = 40;

    pub fn is_zero(&self) -> bool {
        self.id == 0
    }

    pub fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.length)
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend(self.id.to_le_bytes());
        out.extend(self.pack.to_le_bytes());
        out.extend(self.offset.to_le_bytes());
        out.extend(self.length.to_le_bytes());
    }

    pub fn parse(mut data: &[u8]) -> Option<Self> {
        let id = u128::from_le_bytes(take(&mut data)?);
        let pack = u128::from_le_bytes(take(&mut data)?);
        let offset = u32::from_le_bytes(take(&mut data)?);
        Some(Self { id, pack, offset, length: u32::from_le_bytes(take(&mut data)?) })
    }
}

/// The list of the blobs in one pack.
pub struct Table {
    pub pack: PackId,
    pub rows: Vec<u8>,
}

impl Table {
    pub fn push(&mut self, id: BlobId, length: u32) {
        self.rows.extend(id.to_le_bytes());
        self.rows.extend(length.to_le_bytes());
    }

    pub fn count(&self) -> usize {
        self.rows.len() / ROW_BYTES
    }

    pub fn blobs(&self) -> impl Iterator<Item = Blob> {
        self.rows.as_chunks::<ROW_BYTES>().0.iter().scan(0u32, |end, row| {
            let mut row = row.as_slice();
            let id = u128::from_le_bytes(take(&mut row)?);
            let (offset, length) = (*end, u32::from_le_bytes(take(&mut row)?));
            *end = offset.checked_add(length)?;
            Some(Blob { pack: self.pack, offset, length, id })
        })
    }

    /// The size that the pack must have.
    pub fn pack_bytes(&self) -> u64 {
        self.blobs().last().map_or(0, |last| last.end()) + (self.rows.len() + TRAILER_BYTES) as u64
    }

    /// Reads the table from the end of a pack of this size.
    pub fn read(repository: &Repository, pack: PackId, bytes: u64) -> Result<Found<Self>> {
        let name = PACKS.object(pack);
        let mut wanted = TAIL_BYTES.min(bytes);
        while wanted >= TRAILER_BYTES as u64 {
            let tail = match Found::of(repository.store.get(&name, Some(bytes - wanted..bytes)))? {
                Found::Intact(tail) if tail.len() as u64 == wanted => tail,
                other => return Ok(other.and_then(|_| None)),
            };
            let Some((rest, count)) = tail.split_last_chunk() else { break };
            let count = u32::from_le_bytes(*count) as usize;
            let length = (count * ROW_BYTES + TRAILER_BYTES) as u64;
            if count > ROWS_MAX || length > bytes {
                break;
            }
            if length <= wanted {
                let mut sealed = rest[(wanted - length) as usize..].to_vec();
                let cipher = repository.keys.cipher(&name, &[]);
                let Some(rows) = cipher.open(bytes - length, TABLE_CONTEXT, &mut sealed) else {
                    break;
                };
                return Ok(Found::Intact(Self { pack, rows: rows.to_vec() }));
            }
            wanted = length;
        }
        Ok(Found::Damaged)
    }
}

/// A pack that is being filled. Each pack has a random ID and therefore its own key, so a blob's offset in the pack can
/// serve as a unique nonce.
pub struct OpenPack {
    pub table: Table,
    pub data: Vec<u8>,
    cipher: Cipher,
}

impl OpenPack {
    pub fn new(keys: &Keys, pack: PackId, buffer: Vec<u8>) -> Self {
        let cipher = keys.cipher(&PACKS.object(pack), &[]);
        Self { table: Table { pack, rows: Vec::new() }, data: buffer, cipher }
    }

    pub fn append(&mut self, id: BlobId, encoded: Encoded<'_>) -> Blob {
        let offset = self.data.len();
        self.data.push(encoded.encoding);
        self.data.extend_from_slice(encoded.data);
        self.cipher.seal(offset as u64, &id.to_le_bytes(), &mut self.data, offset);
        let length = (self.data.len() - offset) as u32;
        self.table.push(id, length);
        Blob { pack: self.table.pack, offset: offset as u32, length, id }
    }

    pub fn close(mut self) -> (Table, Vec<u8>) {
        let offset = self.data.len();
        self.data.extend_from_slice(&self.table.rows);
        self.cipher.seal(offset as u64, TABLE_CONTEXT, &mut self.data, offset);
        self.data.extend((self.table.count() as u32).to_le_bytes());
        (self.table, self.data)
    }
}

pub struct Encoded<'a> {
    encoding: u8,
    data: &'a [u8],
}

/// A blob that was read. It dereferences to its data.
pub struct Contents<'a> {
    data: &'a [u8],
    pub encoded: Encoded<'a>,
}

impl std::ops::Deref for Contents<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.data
    }
}

pub struct Encoder {
    compressor: Compressor<'static>,
    buffer: Vec<u8>,
}

impl Encoder {
    pub fn new() -> Result<Self> {
        let compressor = Compressor::new(ZSTD_LEVEL).map_err(no_zstd)?;
        Ok(Self {
            compressor,
            buffer: Vec::with_capacity(zstd::zstd_safe::compress_bound(CHUNK_BYTES)),
        })
    }

    /// Compresses `data` if that saves 3 %. zstd itself skips incompressible data quickly.
    pub fn encode<'a>(&'a mut self, data: &'a [u8]) -> Encoded<'a> {
        self.buffer.clear();
        match self.compressor.compress_to_buffer(data, &mut self.buffer) {
            Ok(length) if length < data.len() - data.len() / 32 => {
                Encoded { encoding: ZSTD, data: &self.buffer }
            }
            _ => Encoded { encoding: RAW, data },
        }
    }
}

pub struct Decoder {
    decompressor: Decompressor<'static>,
    decrypted: Vec<u8>,
    decompressed: Vec<u8>,
}

impl Decoder {
    pub fn new() -> Result<Self> {
        let decompressor = Decompressor::new().map_err(no_zstd)?;
        Ok(Self { decompressor, decrypted: vec![], decompressed: Vec::with_capacity(CHUNK_BYTES) })
    }

    /// The blob's contents, or `None` if they are damaged.
    pub fn decode(
        &mut self,
        keys: &Keys,
        cipher: &Cipher,
        blob: &Blob,
        sealed: &[u8],
    ) -> Option<Contents<'_>> {
        sealed.clone_into(&mut self.decrypted);
        let plain = cipher.open(blob.offset.into(), &blob.id.to_le_bytes(), &mut self.decrypted)?;
        let (&encoding, data) = plain.split_first()?;
        let encoded = Encoded { encoding, data };
        let data = match encoding {
            RAW => data,
            ZSTD => {
                self.decompressed.clear();
                self.decompressor.decompress_to_buffer(data, &mut self.decompressed).ok()?;
                &self.decompressed
            }
            _ => return None,
        };
        // Check the hash too: the tag does not detect corruption in the writer's memory before encryption.
        (keys.blob_id(data) == blob.id).then_some(Contents { data, encoded })
    }
}

fn no_zstd(error: std::io::Error) -> Error {
    Error::new(ErrorKind::Busy, format!("set up zstd: {error}"))
}
