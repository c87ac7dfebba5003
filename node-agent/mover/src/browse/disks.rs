//! The disks of a backup, as NBD exports.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock};

use bellwether_backup::{CHUNK_BYTES, Error, Manifest, Reader};
use bellwether_nbd::Exports;
use bellwether_proto::v1;
use parking_lot::Mutex;
use prost::Message;
use tonic::Status;

use super::fstab::DiskNames;
use crate::catalog::Catalog;
use crate::failure::Result;

const CACHED_CHUNKS: usize = 64;

pub struct Disk {
    pub sector_bytes: u32,
    reader: Reader,
    /// A file system reads a few KiB at a time, but the repository reads whole chunks.
    recent: Mutex<VecDeque<(u64, Vec<u8>)>>,
}

/// The name of each export is its position.
pub struct Disks {
    pub all: Vec<Disk>,
    pub names: DiskNames,
    error: OnceLock<Error>,
}

impl Disks {
    pub fn of(catalog: &Catalog, backup: &Manifest) -> Result<Arc<Self>> {
        let vm = v1::BackedUpVm::decode(backup.specification.as_slice()).unwrap_or_default();
        let disks = vm.spec.unwrap_or_default().disks;
        let (mut all, mut attached) = (Vec::new(), Vec::new());
        for (index, (disk, stored)) in disks.iter().zip(&vm.disks).enumerate() {
            if disk.bus != "nvram" && stored.kind != "seed" {
                let reader = catalog.repository.reader(backup.file(&stored.file)?)?;
                attached.push(index);
                all.push(Disk {
                    sector_bytes: disk.sector_bytes.max(512),
                    reader,
                    recent: <_>::default(),
                });
            }
        }
        if all.is_empty() {
            return Err(
                Status::failed_precondition(format!("backup {} has no disk", backup.id)).into()
            );
        }
        Ok(Arc::new(Self { all, names: DiskNames::new(&disks, &attached), error: OnceLock::new() }))
    }

    /// Fails if any read has.
    pub fn check(&self) -> Result<()> {
        self.error.get().map_or(Ok(()), |error| Err(error.clone().into()))
    }
}

impl Disk {
    fn read(&self, mut offset: u64, mut into: &mut [u8]) -> std::result::Result<(), Error> {
        let mut recent = self.recent.lock();
        while !into.is_empty() {
            let skip = offset % CHUNK_BYTES as u64;
            let known = recent.iter().position(|(start, _)| *start == offset - skip);
            let (start, chunk) = match known.and_then(|it| recent.remove(it)) {
                Some(entry) => entry,
                None => (offset - skip, self.reader.read_at(offset - skip, CHUNK_BYTES)?),
            };
            let data = &chunk[skip as usize..];
            let (part, rest) = into.split_at_mut(into.len().min(data.len()));
            part.copy_from_slice(&data[..part.len()]);
            (offset, into) = (offset + part.len() as u64, rest);
            recent.truncate(CACHED_CHUNKS);
            recent.push_front((start, chunk));
        }
        Ok(())
    }
}

impl Exports for Disks {
    fn list(&self) -> Vec<(String, u64)> {
        self.all.iter().enumerate().map(|(n, it)| (n.to_string(), it.reader.bytes())).collect()
    }

    fn read(&self, export: &str, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let disk = export.parse().ok().and_then(|n: usize| self.all.get(n));
        let read = disk.ok_or(io::ErrorKind::NotFound)?.read(offset, into);
        read.map_err(|error| io::Error::other(self.error.get_or_init(|| error).clone()))
    }
}
