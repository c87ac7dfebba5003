//! The values that the state and the commands share.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::spec::{DiskSpec, NicSpec};
use crate::pb;

/// A UUID, written with its length.
pub(super) type Id = Vec<u8>;
pub(super) type Measures = BTreeMap<String, u64>;
pub(super) type Promise = Result<WatchdogBound, String>;

frozen_enum!(MemberRole { Controller, Agent });
frozen_struct!(Ports { api: u16, raft: u16, join: u16, agent: u16 });
frozen_struct!(Member { id: u64, name: String, address: String, ports: Ports });
frozen_enum!(Arbiter { Storage, Lease });
frozen_enum!(RestartPolicy { Restart, Never });
frozen_enum!(CpuModel { Common, Host, V2, V3, V4 });
frozen_struct!(Processor { vendor: String, features: Vec<u32>, address_bits: u32, tsc_khz: u32, scales_tsc: bool });
frozen_enum!(LinkState { Up, Down });
frozen_enum!(HardwareChange in hardware_change {
    MemoryMib(mib: u64),
    Vcpus(count: u32),
    Kernel(path: Option<String>),
    Initrd(path: Option<String>),
    Cmdline(text: String),
    AddDisk(disk: DiskSpec),
    SetDisk(disk: DiskSpec),
    RemoveDisk(path: String),
    AddNic(nic: NicSpec),
    SetNic(nic: NicSpec),
    RemoveNic(mac: [u8; 6]),
    Arbiter(arbiter: Arbiter),
    Cpu(model: CpuModel),
    OemStrings(strings: Vec<String>),
    MemoryTarget(mib: Option<u64>),
});
frozen_enum!(Failback in failback { Never, Immediately, Within { from: u8, to: u8 } });
frozen_enum!(Strength { Soft, Hard });
frozen_enum!(PreCopy { Finish, GiveUp, Never, SlowDown });
frozen_struct!(RestartLimit { times: u32, period_s: u64 });
frozen_struct!(VmRules {
    preferred_owners: Vec<u64>, failback: Failback, anti_affinity: BTreeMap<String, Strength>, start_after: Vec<Id>,
    restart_limit: Option<RestartLimit>, pre_copy: PreCopy, downtime_ms: u32,
});
frozen_enum!(FenceProof in fence_proof {
    Released { node: u64, boot_id: Id },
    HandedOver { node: u64 },
    Rebooted { node: u64, old: Id, new: Id },
    Storage { holder: u64, epoch: u64 },
    Power { device: String },
    Watchdog { waited_ms: u64 },
    Operator { who: String },
});
frozen_struct!(StateFileRef { path: String, hash: [u8; 32], epoch: u64, bytes: u64 });
frozen_struct!(WatchdogBound { watchdog_ms: u64, pet_ms: u64, stop_ms: u64 });
oneof!(Promise => Promise in promise { Ok(bound), Err(reason) });
frozen_struct!(NodeWatchdog { boot_id: Id, nonce: u64, promise: Promise });
frozen_struct!(Dirtying { bytes_per_s: u64, bandwidth_bytes_per_s: u64, at: u64 });
frozen_enum!(TaskKind {
    Start,
    Stop,
    Shutdown,
    Migrate,
    Save,
    Restore,
    Failover,
    Settle,
    Delete,
    Discard,
    SavePacked,
    Plug,
    Checkpoint,
    DeleteCheckpoint,
});

impl VmRules {
    /// The default rules, for a VM that is read from a format older than VM rules.
    pub fn none() -> Self {
        Self {
            preferred_owners: Vec::new(),
            failback: Failback::Never,
            anti_affinity: BTreeMap::new(),
            start_after: Vec::new(),
            restart_limit: None,
            pre_copy: PreCopy::Finish,
            downtime_ms: 0,
        }
    }
}
