//! The claim file: two slots of 512 bytes, 4096 bytes apart, so that a torn write can corrupt only one.
//!
//! | offset in slot | size | field |
//! |---|---|---|
//! | 0 | 8 | magic `BWCLAIM1` |
//! | 8 | 8 | serial: the valid slot with the higher serial is current |
//! | 16 | 16 | VM id |
//! | 32 | 8 | epoch |
//! | 40 | 8 | node |
//! | 48 | 16 | boot id |
//! | 64 | 8 | nonce |
//! | 72 | 8 | 1 if the VM has ever been claimed, else 0 |
//! | 80 | 8 | 1 if the rest is a handover, else 0 |
//! | 88 | 8 | handover: the epoch whose runner sealed and released the VM |
//! | 96 | 8 | handover: the generation in the state file's name |
//! | 104 | 8 | handover: bytes of the state file |
//! | 112 | 32 | handover: Blake3 hash that roots the state file's checksums |
//! | 144 | 4 | promise: `pause_ms`, or 0 if there is none |
//! | 148 | 4 | promise: `beyond_lease_ms` |
//! | 152 | 8 | the token of the standby that may resume the VM, or 0 |
//! | 160 | 8 | the last epoch whose guest shut itself down, or 0 |
//! | 168 | 336 | zero |
//! | 504 | 8 | XXH3-64 over the 504 bytes before |
//!
//! A record is written to the slot that is not current, and is durable before it is relied on. The other slot keeps
//! the previous record, so an older epoch is overwritten only after a newer one is durable. The file gets its name
//! only when both slots are written, so a file with no valid slot is corrupt, not new.

use std::fmt;
use std::num::NonZeroU64;

use bellwether_types::{BootId, Epoch, Handover, NodeId, PausePromise, VmId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

pub const SLOT: usize = 512;
/// The offsets of the two slots, which lie in different blocks of the storage.
pub const SLOT_OFFSETS: [u64; 2] = [0, 4096];
pub const FILE_LENGTH: usize = 4096 + SLOT;

const MAGIC: [u8; 8] = *b"BWCLAIM1";
const FIELDS: usize = 168;
const CHECKSUM_AT: usize = SLOT - 8;

/// Why the stored record refuses a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Denied {
    OtherVm,
    /// The stored record has a newer epoch, or belongs to another start command of the same epoch.
    Superseded,
}

/// Identifies the runner that claims a VM.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClaimRecord {
    pub vm_id: VmId,
    /// The epoch of the start command.
    pub epoch: Epoch,
    pub node: NodeId,
    pub boot_id: BootId,
    /// Identifies the start command, so that two commands with the same epoch cannot both succeed.
    pub nonce: u64,
}

impl fmt::Display for ClaimRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { vm_id, epoch, node, boot_id, nonce } = self;
        write!(f, "VM {vm_id} epoch {epoch} on node {node} (boot {boot_id}, nonce {nonce:#x})")
    }
}

/// The decoded contents of one of the claim file's two slots.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slot {
    pub serial: u64,
    /// False in a new file, until the first claim is granted.
    pub claimed: bool,
    pub record: ClaimRecord,
    pub handover: Option<Handover>,
    /// The pause promise: how long the guest may keep running once its runner can neither renew its lease nor write the
    /// claim.
    pub promise: Option<PausePromise>,
    /// The token of the standby that has the state behind all the guest's output.
    pub standby: Option<NonZeroU64>,
    /// The last epoch whose guest shut itself down. A failover of that runner does not boot the VM again.
    pub shut_down: Option<Epoch>,
}

impl Slot {
    /// Checks that the stored record allows a runner to take the claim. `ours` is that runner's record.
    pub fn admit(&self, ours: &ClaimRecord) -> Result<(), Denied> {
        let stored = &self.record;
        if stored.vm_id != ours.vm_id {
            return Err(Denied::OtherVm);
        }
        let same_epoch = stored.epoch == ours.epoch && stored != ours;
        if self.claimed && (stored.epoch > ours.epoch || same_epoch) {
            Err(Denied::Superseded)
        } else {
            Ok(())
        }
    }

    /// Returns the contents of the next write, which hold `record`, and which of the claim file's two slots to write
    /// them to. `index` is the slot that `self` is stored in. All other fields are carried over.
    pub fn succeed(&self, index: usize, record: ClaimRecord) -> (Self, usize) {
        let serial = self.serial.saturating_add(1);
        (Self { serial, claimed: true, record, ..*self }, 1 - index)
    }

    pub fn encode(&self) -> [u8; SLOT] {
        let r = &self.record;
        let (vm_id, boot_id) = (r.vm_id.uuid(), r.boot_id.uuid());
        let none = Handover { epoch: Epoch(0), generation: 0, bytes: 0, hash: [0; 32] };
        let handover = self.handover.unwrap_or(none);
        let promise = self.promise.unwrap_or(PausePromise { pause_ms: 0, beyond_lease_ms: 0 });
        let fields: [&[u8]; 17] = [
            &MAGIC,
            &self.serial.to_le_bytes(),
            vm_id.as_bytes(),
            &r.epoch.0.to_le_bytes(),
            &r.node.0.to_le_bytes(),
            boot_id.as_bytes(),
            &r.nonce.to_le_bytes(),
            &u64::from(self.claimed).to_le_bytes(),
            &u64::from(self.handover.is_some()).to_le_bytes(),
            &handover.epoch.0.to_le_bytes(),
            &handover.generation.to_le_bytes(),
            &handover.bytes.to_le_bytes(),
            &handover.hash,
            &promise.pause_ms.to_le_bytes(),
            &promise.beyond_lease_ms.to_le_bytes(),
            &self.standby.map_or(0, NonZeroU64::get).to_le_bytes(),
            &self.shut_down.map_or(0, |epoch| epoch.0).to_le_bytes(),
        ];
        let mut slot = [0; SLOT];
        slot[..FIELDS].copy_from_slice(&fields.concat());
        let checksum = xxh3_64(&slot[..CHECKSUM_AT]);
        slot[CHECKSUM_AT..].copy_from_slice(&checksum.to_le_bytes());
        slot
    }

    /// Returns `None` if the slot is truncated or corrupt. Never panics.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let covered = bytes.get(..CHECKSUM_AT)?;
        if covered.get(..8)? != MAGIC || word(bytes, CHECKSUM_AT)? != xxh3_64(covered) {
            return None;
        }
        let (pause_ms, beyond_lease_ms) = (half_word(covered, 144)?, half_word(covered, 148)?);
        Some(Self {
            promise: (pause_ms != 0).then_some(PausePromise { pause_ms, beyond_lease_ms }),
            standby: NonZeroU64::new(word(covered, 152)?),
            shut_down: NonZeroU64::new(word(covered, 160)?).map(|epoch| Epoch(epoch.get())),
            serial: word(covered, 8)?,
            claimed: word(covered, 72)? != 0,
            record: ClaimRecord {
                vm_id: VmId::from_uuid(uuid_at(covered, 16)?),
                epoch: Epoch(word(covered, 32)?),
                node: NodeId(word(covered, 40)?),
                boot_id: BootId::from_uuid(uuid_at(covered, 48)?),
                nonce: word(covered, 64)?,
            },
            handover: match word(covered, 80)? {
                0 => None,
                _ => Some(Handover {
                    epoch: Epoch(word(covered, 88)?),
                    generation: word(covered, 96)?,
                    bytes: word(covered, 104)?,
                    hash: covered.get(112..144)?.try_into().ok()?,
                }),
            },
        })
    }
}

fn word(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

fn half_word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn uuid_at(bytes: &[u8], at: usize) -> Option<Uuid> {
    Uuid::from_slice(bytes.get(at..at + 16)?).ok()
}

/// A claim file has two slots for its record. Returns the valid slot with the higher serial number, and its index, or
/// `None` if neither slot is valid.
pub fn current(file: &[u8]) -> Option<(Slot, usize)> {
    let slot = |index: usize| {
        let start = SLOT_OFFSETS[index] as usize;
        Some((Slot::decode(file.get(start..start + SLOT)?)?, index))
    };
    [slot(0), slot(1)].into_iter().flatten().max_by_key(|(slot, _)| slot.serial)
}

/// The contents of a new claim file, before any claim is granted.
pub fn unclaimed_file(record: &ClaimRecord) -> Vec<u8> {
    let record = ClaimRecord { epoch: Epoch(0), node: NodeId(0), nonce: 0, ..*record };
    let mut file = vec![0; FILE_LENGTH];
    for (serial, offset) in SLOT_OFFSETS.into_iter().enumerate() {
        let serial = serial as u64 + 1;
        let slot = Slot {
            serial,
            claimed: false,
            record,
            handover: None,
            promise: None,
            standby: None,
            shut_down: None,
        };
        file[offset as usize..offset as usize + SLOT].copy_from_slice(&slot.encode());
    }
    file
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(epoch: u64) -> ClaimRecord {
        ClaimRecord {
            vm_id: VmId::from_uuid(Uuid::from_u128(5)),
            epoch: Epoch(epoch),
            node: NodeId(2),
            boot_id: BootId::from_uuid(Uuid::from_u128(6)),
            nonce: 77,
        }
    }

    #[test]
    fn newer_slot_is_current_unless_it_is_torn() {
        let mut file = unclaimed_file(&record(9));
        let (fresh, index) = current(&file).unwrap();
        assert_eq!((fresh.claimed, fresh.record.epoch, index), (false, Epoch(0), 1));
        let newer = Slot {
            serial: 3,
            claimed: true,
            record: record(9),
            handover: Some(Handover { epoch: Epoch(9), generation: 2, bytes: 3, hash: [4; 32] }),
            promise: Some(PausePromise { pause_ms: 2000, beyond_lease_ms: u32::MAX }),
            standby: NonZeroU64::new(5),
            shut_down: Some(Epoch(8)),
        };
        file[..SLOT].copy_from_slice(&newer.encode());
        assert_eq!(current(&file), Some((newer, 0)));
        for torn in 0..SLOT {
            let mut file = file.clone();
            file[torn] ^= 0x10;
            assert_eq!(current(&file), Some((fresh, 1)), "byte {torn}");
        }
    }

    /// Releases 0.1 to 0.3 check the magic and the checksum, and read nothing beyond the first 160 bytes.
    #[test]
    fn a_shutdown_changes_only_bytes_that_earlier_releases_ignore() {
        let (without, _) = current(&unclaimed_file(&record(9))).unwrap();
        let [old, new] =
            [without, Slot { shut_down: Some(Epoch(9)), ..without }].map(|it| it.encode());
        assert_eq!(old[..160], new[..160]);
        assert_eq!(old[160..CHECKSUM_AT], [0; CHECKSUM_AT - 160]);
        assert_eq!(word(&new, CHECKSUM_AT), Some(xxh3_64(&new[..CHECKSUM_AT])));
    }

    #[test]
    fn empty_zeroed_or_truncated_file_has_no_valid_slot() {
        assert_eq!(current(b""), None);
        assert_eq!(current(&[0; FILE_LENGTH]), None);
        assert_eq!(current(&unclaimed_file(&record(1))[..100]), None);
    }
}
