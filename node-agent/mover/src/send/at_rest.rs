//! Reads the files of a recovery point that no VMM is writing. They are read without a lock, so that replication never
//! keeps a VM from starting. The leader rejects the point if the VM has run meanwhile.

use std::path::PathBuf;

use bellwether_claim::identity::DiskVersion;
use bellwether_proto::v1;
use bellwether_replica::wire::{BLOCK_BYTES, DATA_BYTES_MAX, unpack_blocks};
use bellwether_tracking::{Bitmap, changes_at_rest};
use bellwether_volume::Source;
use tonic::Status;

use super::{Offer, Sender, all_blocks, base_of, describe, malformed, path_of};
use crate::at_rest::{data_blocks, last_epoch, version};
use crate::failure::{Result, parse_vm};

pub struct AtRest {
    source: Source,
    seen: Seen,
}

/// The state of a file as a point recorded it.
pub struct Seen {
    state: FileState,
    content_hash: Vec<u8>,
}

#[derive(PartialEq, Eq)]
struct FileState {
    path: PathBuf,
    bytes: u64,
    version: Option<DiskVersion>,
    /// For a writable disk, the epoch of the VM's last runner; 0 for any other file.
    epoch: u64,
}

impl Sender<'_> {
    pub(super) fn offer_at_rest(
        &self,
        request: &v1::CutRequest,
        of: &v1::FileSource,
    ) -> Result<Offer> {
        let vm = parse_vm(&self.job.vm_id)?;
        let source = Source::open(path_of(of))?;
        let (path, bytes) = (source.path.clone(), source.bytes);
        let epoch = last_epoch(&self.storage, vm, of.slot);
        let state = FileState { path, bytes, version: version(&source)?, epoch };
        let before = self.seen.get(&of.name).filter(|it| it.state == state && !request.compare);
        let (mut file, mut candidates) = (describe(of, bytes), all_blocks(bytes));
        if let Some(slot) = of.slot {
            let Source { path, file: disk, .. } = &source;
            let tracked = base_of(request, of).and_then(|base| {
                let changed =
                    changes_at_rest(&self.storage, vm, slot as usize, path, disk, &base.token);
                Some((base, changed.ok()?))
            });
            // Give this recovery point the same changed-block tracking token as `base`, the replica's current version.
            // The next recovery point will then get all changes since `base`, rather than since this point. That is
            // safe, because the former include the latter.
            if let Some((base, mut changed)) = tracked {
                file.token.clone_from(&base.token);
                changed.add(&unpack_blocks(&base.also, bytes).map_err(malformed)?);
                candidates = if request.compare { candidates } else { changed };
            }
            if before.is_some() && request.follows {
                candidates = Bitmap::new(BLOCK_BYTES);
            }
        } else {
            let known = before.map(|it| Ok(it.content_hash.clone()));
            file.content_hash = known.unwrap_or_else(|| self.hash(&source))?;
        }
        // Searching for holes is slow in a fragmented file, so do it only if the whole file has to be read.
        let data = if candidates.bytes() >= bytes && before.is_none() {
            data_blocks(&source, BLOCK_BYTES)?
        } else {
            candidates.clone()
        };
        let seen = Seen { state, content_hash: file.content_hash.clone() };
        Ok(Offer { file, candidates, data, at_rest: Some(AtRest { source, seen }) })
    }

    fn hash(&self, source: &Source) -> Result<Vec<u8>> {
        let (mut hasher, mut buffer) = (blake3::Hasher::new(), vec![0; DATA_BYTES_MAX]);
        for offset in (0..source.bytes).step_by(DATA_BYTES_MAX) {
            self.link.check()?;
            let part = &mut buffer[..(source.bytes - offset).min(DATA_BYTES_MAX as u64) as usize];
            source.read_into(offset, part)?;
            hasher.update(part);
        }
        Ok(hasher.finalize().as_bytes().to_vec())
    }
}

impl AtRest {
    pub fn read(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        Ok(self.source.read_into(offset, into)?)
    }

    /// Checks that the file did not change while it was read.
    pub fn finish(self) -> Result<Seen> {
        if version(&self.source)? == self.seen.state.version {
            return Ok(self.seen);
        }
        let path = self.source.path.display();
        Err(Status::aborted(format!("`{path}` was modified while it was replicated")).into())
    }
}
