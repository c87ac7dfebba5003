//! Maps the disaster recovery types to the messages of `dr.proto`.

use std::collections::BTreeMap;

use bellwether_core::dr::{
    Automatic, Dr, DrChange, Install, Invitation, Memory, PeerView, Plan, Prepared, ReplicaFile,
    ReplicaVm, Replication, Report, Role, Settings, Site, SiteEdit, SiteKey, Test, Vote,
};
use bellwether_core::vm::profile::Quarantine;
use bellwether_types::{ClusterId, Epoch, VmId};

use crate::{Convert, DecodeError, pb};

/// Converts between a map and a list of key-value messages. It is for key types that a protobuf `map` does not allow.
macro_rules! entries {
    ($key:ty, $value:ty => $wire:ident { $first:ident, $second:ident }) => {
        impl Convert<Vec<pb::$wire>> for BTreeMap<$key, $value> {
            fn to_wire(&self) -> Vec<pb::$wire> {
                let entry = |(key, value): (&$key, &$value)| pb::$wire {
                    $first: Convert::to_wire(key),
                    $second: Convert::to_wire(value),
                };
                self.iter().map(entry).collect()
            }

            fn from_wire(wire: Vec<pb::$wire>) -> Result<Self, DecodeError> {
                let mut map = Self::new();
                for entry in wire {
                    map.insert(
                        Convert::from_wire(entry.$first)?,
                        Convert::from_wire(entry.$second)?,
                    );
                }
                Ok(map)
            }
        }
    };
}

impl Convert<pb::SiteKey> for SiteKey {
    fn to_wire(&self) -> pb::SiteKey {
        pb::SiteKey { pem: self.0.clone() }
    }

    fn from_wire(wire: pb::SiteKey) -> Result<Self, DecodeError> {
        Ok(Self(wire.pem))
    }
}
required!(SiteKey => pb::SiteKey);

impl Convert<Option<pb::ArrivingVm>> for Box<Install> {
    fn to_wire(&self) -> Option<pb::ArrivingVm> {
        <Install as Convert<Option<pb::ArrivingVm>>>::to_wire(self)
    }

    fn from_wire(wire: Option<pb::ArrivingVm>) -> Result<Self, DecodeError> {
        <Install as Convert<Option<pb::ArrivingVm>>>::from_wire(wire).map(Self::new)
    }
}

message!(Dr => Dr { key, invitations, sites, replications, votes, plans, reports, tests });
entries!([u8; 32], Invitation => InvitationEntry { hash, invitation });
message!(Invitation => Invitation { name, quota_bytes, expires_at, addresses, used_by, only_mapped_networks });
entries!(ClusterId, Site => SiteEntry { id, site });
message!(Site => Site {
    id, name, ca_pin, public_key, addresses, has_fixed_addresses, quota_bytes, bytes_per_s, storages,
    networks, only_mapped_networks,
});
message!(SiteEdit => SiteEdit {
    addresses, quota_bytes, bytes_per_s, storages, networks, only_mapped_networks,
});
pair!((Vec<String>, bool) => SiteAddresses { addresses, are_fixed });
message!(Vote => WitnessVote { generation, owner, peer });
message!(Plan => Plan { definition, drilled_at, vms });
message!(Report => PlanReport { number, plan, has_ended, report });
message!(Test => RecoveryTest { vms, networks, expires_at, keep_ms });
message!(Replication => Replication {
    id, name, peer, is_home, generation, role, vms, settings, automatic, is_paused, is_announced,
    seed_repository, is_unconfirmed, is_rpo_missed, attempt, to_resume, prepared, refused, arrival_plan,
    by_attempt, base_tokens, joining, is_forgotten,
});
oneof!(Role => ReplicationRole in replication_role {
    Owner,
    Switching { ran },
    Surrendered { ran },
    Leaving { unreplicated, base_tokens },
    Replica,
    Arriving { number, point, start, installed, quarantines },
    Disabling,
    Removing { keeps_vms },
});
entries!(VmId, Quarantine => QuarantineEntry { vm, quarantine });
entries!(VmId, ReplicaVm => ReplicaVmEntry { id, vm });
message!(ReplicaVm => ReplicaVm { name, files, first_disks, networks, has_policy_at_peer });
message!(ReplicaFile => ReplicaFile { storage, path, bytes });
message!(Settings => ReplicationSettings {
    rpo_ms, bytes_per_s, journal_s, journal_bytes, freeze_interval_s, are_backups_optional,
});
message!(Automatic => Automatic { witness, fence_ms });
message!(Prepared => PreparedPoint { attempt, point });
pair!((u64, String) => RefusedAttempt { attempt, why });
message!(PeerView => PeerView { generation, by_attempt, base_tokens, refused_attempt, refusal, vms });
entries!(VmId, Epoch => EpochEntry { vm, epoch });
message!(Install => ArrivingVm { id, spec, changes, rules, arbiter, profile, volumes, epoch, memory, start });
message!(Memory => ArrivingMemory { file, shown, needs });
oneof!(DrChange => DrChange in dr_change {
    SetKey { key },
    Invite { hash, invitation },
    Pair { site, invitation },
    EditSite { site, edit },
    RemoveSite { site },
    Create { id, name, peer, is_home, vms, settings, seed_repository },
    Announced { id },
    Seeded { id },
    Configure { id, generation, name, settings, is_paused },
    SetAutomatic { id, generation, automatic },
    SetFiles { id, generation, vms },
    NoteRpo { id, is_missed, why },
    Disable { id },
    Remove { id, generation },
    Removed { id },
    Doubt,
    Confirm { id, by },
    Learn { id, view, is_fresh },
    BeginSwitchover { id, attempt, by },
    AbortSwitchover { id, attempt, why },
    Surrender { id, attempt, epochs },
    Prepare { id, generation, prepared },
    Accept { id, generation, attempt, objection },
    Failover { id, generation, number, start, by, quarantines, vms },
    SetArrivalPlan { id, plan },
    Promoted { id, generation, point, base_tokens },
    Install { id, generation, vm },
    Arrived { id, generation },
    Resume { id, vm },
    Left { id, generation, vms },
    Vote { id, vote },
    SetPlan { name, definition },
    DeletePlan { name },
    Report { number, plan, is_drill, has_ended, error, report },
    SetTest { name, test },
    EndTest { name },
    AddVms { id, generation, vms },
    Joined { id, generation, vms },
    Withdraw { id, generation, vms, why },
    NoteForgotten { id, generation, is_forgotten },
    CompareSite { site, unknown },
});
