//! Maps the content of a disk to the bytes of its file, which may be plain or encrypted.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bellwether_types::encryption::{HEADER_BYTES, KeyId};

use crate::header::USED_BYTES;
use crate::key::{DiskKey, KeyError};
use crate::xts::SECTOR;

/// The alignment that direct I/O needs.
const PAGE: usize = 4096;

/// How a file stores a disk. The default is a plain file.
#[derive(Clone, Default, Debug)]
pub struct Codec(Option<DiskKey>);

impl Codec {
    /// The codec that a file's name calls for. The file need not exist.
    pub fn of(path: &Path) -> io::Result<Self> {
        Ok(Self(KeyId::of(path).map(DiskKey::from_keyring).transpose()?))
    }

    /// Like [`Self::of`], and checks the header of the open file.
    pub fn open(path: &Path, file: &File) -> io::Result<Self> {
        let codec = Self::of(path)?;
        let Some(key) = &codec.0 else { return Ok(codec) };
        with_buffer(USED_BYTES, |header| match file.read_exact_at(header, 0) {
            Ok(()) if key.has_header(header) => Ok(codec.clone()),
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => Err(KeyError::Header.into()),
        })
    }

    pub fn write_header(&self, file: &File) -> io::Result<()> {
        let Some(key) = &self.0 else { return Ok(()) };
        with_buffer(USED_BYTES, |header| {
            header.copy_from_slice(&key.header());
            file.write_all_at(header, 0)
        })
    }

    pub fn key_id(&self) -> Option<KeyId> {
        self.0.as_ref().map(DiskKey::id)
    }

    /// The offset in the file at which the disk begins.
    pub fn start(&self) -> u64 {
        if self.0.is_some() { HEADER_BYTES } else { 0 }
    }

    /// The length of the file for a disk of `bytes`. An empty disk has no header, because managed Ceph chooses a
    /// file's layout by its first length.
    pub fn file_bytes(&self, bytes: u64) -> u64 {
        if bytes == 0 { 0 } else { bytes.saturating_add(self.start()) }
    }

    pub fn to_file(&self, range: &Range<u64>) -> Range<u64> {
        range.start.saturating_add(self.start())..range.end.saturating_add(self.start())
    }

    pub fn to_disk(&self, range: &Range<u64>) -> Range<u64> {
        range.start.saturating_sub(self.start())..range.end.saturating_sub(self.start())
    }

    /// Encrypts whole sectors, which belong at `offset` of the disk.
    pub fn encrypt(&self, offset: u64, data: &mut [u8]) {
        self.0.iter().for_each(|key| key.xts().encrypt(offset, data));
    }

    /// Decrypts whole sectors. A sector of zeros is a hole, and stays as it is.
    pub fn decrypt(&self, mut offset: u64, mut data: &mut [u8]) {
        let Some(key) = &self.0 else { return };
        let is_hole = |sector: &[u8]| sector[0] == 0 && sector == [0; SECTOR];
        while let Some(are_holes) = data.chunks(SECTOR).next().map(is_hole) {
            // Short runs stay in the CPU's cache between the search and the decryption.
            let alike = data.chunks(SECTOR).take(32).take_while(|it| is_hole(it) == are_holes);
            let (run, rest) = data.split_at_mut(alike.map(<[u8]>::len).sum());
            if !are_holes {
                key.xts().decrypt(offset, run);
            }
            (offset, data) = (offset + run.len() as u64, rest);
        }
    }

    pub fn content<'a>(&'a self, file: &'a File) -> Content<'a> {
        Content { codec: self, file }
    }
}

/// The disk in a file, as its guest sees it. Concurrent writes must not share a sector.
#[derive(Clone, Copy)]
pub struct Content<'a> {
    codec: &'a Codec,
    file: &'a File,
}

impl FileExt for Content<'_> {
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        if self.codec.0.is_none() {
            return self.file.read_at(into, offset);
        }
        let (first, bytes, wanted) = sectors_around(offset, into.len());
        if bytes == into.len() {
            self.file.read_exact_at(into, HEADER_BYTES + offset)?;
            self.codec.decrypt(offset, into);
            return Ok(bytes);
        }
        with_buffer(bytes, |sectors| {
            self.read_exact_at(sectors, first)?;
            into.copy_from_slice(&sectors[wanted]);
            Ok(into.len())
        })
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<usize> {
        if self.codec.0.is_none() {
            return self.file.write_at(data, offset);
        }
        let (first, bytes, changed) = sectors_around(offset, data.len());
        with_buffer(bytes, |sectors| {
            if bytes != data.len() {
                self.read_exact_at(sectors, first)?;
            }
            sectors[changed].copy_from_slice(data);
            self.codec.encrypt(first, sectors);
            self.file.write_all_at(sectors, HEADER_BYTES + first).map(|()| data.len())
        })
    }
}

/// The offset and length of the sectors that hold a range, and the range's place in them.
fn sectors_around(offset: u64, bytes: usize) -> (u64, usize, Range<usize>) {
    let before = offset as usize % SECTOR;
    (offset - before as u64, (before + bytes).next_multiple_of(SECTOR), before..before + bytes)
}

fn with_buffer<T>(bytes: usize, work: impl FnOnce(&mut [u8]) -> T) -> T {
    let mut memory = vec![0; bytes + PAGE];
    let start = memory.as_ptr().align_offset(PAGE);
    work(&mut memory[start..][..bytes])
}
