//! The TPM's permanent state on the NVRAM disk (docs/dev/formats.md, "TPM state").
//!
//! There are two copies. A change is written and flushed to one copy, and then to the other, so a crash leaves at most
//! one copy half written. The guest is told that a change is complete only once both copies have it, so damage to one
//! copy loses nothing.

use std::io;

use xxhash_rust::xxh3::xxh3_64;

use crate::devices::nvram::{AREA_BYTES, Area, BLOCK_BYTES, Nvram};
use crate::devices::to_number;

const MAGIC: [u8; 8] = *b"BWTPM2.0";
const VERSION: u32 = 1;
/// The TPM's state is stored twice. This is the size of each copy's header: the magic, the checksum, the version, the
/// state's length and the sequence number.
const HEADER_BYTES: usize = 32;
/// The checksum covers everything from here to the end of the state.
const CHECKED_FROM: usize = 16;
/// The space for each of the two copies of the TPM's state. It is also the offset of the second copy.
pub const COPY_BYTES: u64 = AREA_BYTES / 2;
/// libtpms needs less than 200 KiB. The rest of each copy's space can hold the VM's firmware.
pub const COPY_BYTES_USED: u64 = COPY_BYTES / 2;
pub const STATE_BYTES_MAX: usize = COPY_BYTES_USED as usize - HEADER_BYTES;

/// The TPM's area of the NVRAM disk. A call that fails with `WouldBlock` is repeated when the gate is open.
pub trait Medium: Send {
    fn name(&self) -> String;
    fn read(&self, offset: u64, data: &mut [u8]) -> io::Result<()>;
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()>;
    fn flush(&self) -> io::Result<()>;
}

impl Medium for Nvram {
    fn name(&self) -> String {
        Nvram::name(self)
    }

    fn read(&self, offset: u64, data: &mut [u8]) -> io::Result<()> {
        Nvram::read(self, Area::Tpm, offset, data)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        Nvram::write(self, Area::Tpm, offset, data)
    }

    fn flush(&self) -> io::Result<()> {
        Nvram::flush(self)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "the TPM state on NVRAM disk {0} is damaged; restore the disk from a backup or a checkpoint, \
         or overwrite its last 2 MiB with zeros to get a new TPM, which loses all keys of the old one"
    )]
    Damaged(String),
    #[error(
        "the TPM state on NVRAM disk {name} has version {found}, but this VMM supports version \
         {VERSION}; start the VM on a host with the newer release"
    )]
    Version { name: String, found: u32 },
    #[error("access the TPM state on NVRAM disk {name}: {source}")]
    Io { name: String, source: io::Error },
}

impl StoreError {
    /// Whether the disk access could not run now, and must be repeated once the vCPU gate is open.
    pub fn would_block(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::WouldBlock)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Found {
    Blank,
    /// A corrupt copy. `may_be_first` is set if the damage could come from a crash during the very first write to the
    /// disk.
    Invalid {
        may_be_first: bool,
    },
    Valid {
        sequence: u64,
        state: Vec<u8>,
    },
}

impl Found {
    fn sequence(&self) -> u64 {
        match self {
            Self::Valid { sequence, .. } => *sequence,
            _ => 0,
        }
    }
}

pub struct Store {
    medium: Box<dyn Medium>,
    /// The TPM state that both copies on the NVRAM disk are known to hold, if any.
    stored: Option<Vec<u8>>,
}

impl Store {
    pub fn new(medium: impl Medium + 'static) -> Self {
        Self { medium: Box::new(medium), stored: None }
    }

    /// The permanent state, or `None` if no TPM command has ever completed.
    pub fn load(&mut self) -> Result<Option<Vec<u8>>, StoreError> {
        self.stored = None;
        let [first, second] = self.read_both()?;
        let are_equal = first == second;
        let newest = match (first, second) {
            (Found::Blank | Found::Invalid { may_be_first: true }, Found::Blank) => {
                return Ok(None);
            }
            (first, second) if second.sequence() > first.sequence() => second,
            (first, _) => first,
        };
        let Found::Valid { state, .. } = newest else {
            return Err(StoreError::Damaged(self.medium.name()));
        };
        if are_equal {
            self.stored = Some(state.clone())
        } else {
            tracing::warn!("one copy of the TPM state is damaged or old; using the other")
        }
        Ok(Some(state))
    }

    /// Writes `state` durably to both of its copies on the NVRAM disk, unless they already hold it.
    pub fn save(&mut self, state: &[u8]) -> Result<(), StoreError> {
        if self.stored.as_deref() == Some(state) {
            return Ok(());
        }
        self.stored = None;
        // Flush first. If an earlier call was interrupted, one of the two copies of the state may read back correctly
        // without being durable.
        self.medium.flush().map_err(|error| self.failed(error))?;
        let copies = self.read_both()?;
        if copies.iter().any(|copy| matches!(copy, Found::Invalid { .. })) {
            tracing::warn!(
                "replacing a damaged copy of the TPM state with the running TPM's state"
            );
        }
        let is_current =
            |copy: &Found| matches!(copy, Found::Valid { state: it, .. } if it == state);
        if !copies.iter().all(is_current) {
            let [first, second] = copies.each_ref().map(Found::sequence);
            let bytes = encode(first.max(second).saturating_add(1), state);
            // The newest copy is overwritten last.
            for offset in if first > second { [COPY_BYTES, 0] } else { [0, COPY_BYTES] } {
                let written = self.medium.write(offset, &bytes).and_then(|()| self.medium.flush());
                written.map_err(|error| self.failed(error))?;
            }
        }
        self.stored = Some(state.to_vec());
        Ok(())
    }

    fn read_both(&self) -> Result<[Found; 2], StoreError> {
        Ok([self.read(0)?, self.read(COPY_BYTES)?])
    }

    fn read(&self, offset: u64) -> Result<Found, StoreError> {
        let mut bytes = vec![0; BLOCK_BYTES];
        self.medium.read(offset, &mut bytes).map_err(|error| self.failed(error))?;
        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(Found::Blank);
        }
        let [checksum, version, length, sequence] =
            [8..16, 16..20, 20..24, 24..32].map(|field| to_number(&bytes[field]));
        let has_magic = bytes.starts_with(&MAGIC);
        let has_no_header = bytes[..HEADER_BYTES] == [0; HEADER_BYTES];
        let invalid = Found::Invalid { may_be_first: has_no_header || has_magic && sequence == 1 };
        if !has_magic || length as usize > STATE_BYTES_MAX {
            return Ok(invalid);
        }
        let end = HEADER_BYTES + length as usize;
        if end > BLOCK_BYTES {
            bytes.resize(end.next_multiple_of(BLOCK_BYTES), 0);
            self.medium.read(offset, &mut bytes).map_err(|error| self.failed(error))?;
        }
        if xxh3_64(&bytes[CHECKED_FROM..end]) != checksum || sequence == 0 || length == 0 {
            return Ok(invalid);
        }
        match version as u32 {
            VERSION => Ok(Found::Valid { sequence, state: bytes[HEADER_BYTES..end].to_vec() }),
            found => Err(StoreError::Version { name: self.medium.name(), found }),
        }
    }

    fn failed(&self, source: io::Error) -> StoreError {
        StoreError::Io { name: self.medium.name(), source }
    }
}

fn encode(sequence: u64, state: &[u8]) -> Vec<u8> {
    let length = (state.len() as u32).to_le_bytes();
    let checked = [&VERSION.to_le_bytes()[..], &length, &sequence.to_le_bytes(), state].concat();
    let mut bytes = [&MAGIC[..], &xxh3_64(&checked).to_le_bytes(), &checked].concat();
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    bytes
}
