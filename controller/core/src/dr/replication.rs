//! One replicated VM or consistency group, as one site records it.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::vm::DiskSpec;
use bellwether_types::{ClusterId, VmId};

use super::Encoded;
use crate::storage::catalog::VOLUME_BYTES_MAX;
use crate::vm::profile::Quarantine;

/// A UUID, the same at both sites.
pub type ReplicationId = String;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replication {
    pub id: ReplicationId,
    /// The group's name, or that of the only VM.
    pub name: String,
    pub peer: ClusterId,
    /// Whether replication was enabled at this site. If so, this site owns the odd generations, and the other site the
    /// even ones.
    pub is_home: bool,
    pub generation: u64,
    pub role: Role,
    /// The replicated VMs. A VM has the same ID at both sites. A site has a `Vm` record for it only once that site has
    /// been the owner.
    pub vms: BTreeMap<VmId, ReplicaVm>,
    /// The VMs of `vms` that were added to the group, and are in no recovery point yet. A failover does not take them
    /// over.
    pub joining: BTreeSet<VmId>,
    pub settings: Settings,
    pub automatic: Option<Automatic>,
    pub is_paused: bool,
    /// Whether the other site has been told about the replication.
    pub is_announced: bool,
    /// The backup repository from which the replica is seeded. Empty once seeding is done, or if the replica is not
    /// seeded.
    pub seed_repository: String,
    /// Set after this site was down. The site then starts none of the VMs until the other site or an operator confirms
    /// that this site still owns them.
    pub is_unconfirmed: bool,
    pub is_rpo_missed: bool,
    /// At the replica: the owner site's last answer did not list this replication. That site would not stop its VMs
    /// after a failover, and needs no site lease to run them.
    pub is_forgotten: bool,
    /// The number of the last switchover that either site has begun, as far as this site knows.
    pub attempt: u64,
    /// At the owner: the VMs that must still be started again after an aborted switchover.
    pub to_resume: BTreeSet<VmId>,
    /// At the replica: the final recovery point of a switchover.
    pub prepared: Option<Prepared>,
    /// At the replica: the last switchover attempt of this generation that it has refused, and why.
    pub refused: Option<(u64, String)>,
    /// At the replica: an encoded `RecoveryPlan` whose networks and addresses apply when the VMs next arrive; empty for
    /// none.
    pub arrival_plan: Encoded,
    /// The number of the switchover attempt that gave this site its generation, or 0 for a failover. It is sent to the
    /// other site in [`PeerView`].
    pub by_attempt: u64,
    pub base_tokens: BTreeMap<String, String>,
}

impl Replication {
    /// A replication of generation 1, as yet without a name and VMs.
    pub fn new(id: ReplicationId, peer: ClusterId, is_home: bool) -> Self {
        Self {
            id,
            name: String::new(),
            peer,
            is_home,
            generation: 1,
            role: if is_home { Role::Owner } else { Role::Replica },
            vms: BTreeMap::new(),
            joining: BTreeSet::new(),
            settings: Settings::default(),
            automatic: None,
            is_paused: false,
            is_announced: !is_home,
            seed_repository: String::new(),
            is_unconfirmed: false,
            is_rpo_missed: false,
            is_forgotten: false,
            attempt: 0,
            to_resume: BTreeSet::new(),
            prepared: None,
            refused: None,
            arrival_plan: Vec::new(),
            by_attempt: 0,
            base_tokens: BTreeMap::new(),
        }
    }

    /// This site's view of the replication, to send to the other site.
    pub fn view(&self) -> PeerView {
        let (refused_attempt, refusal) = self.refused.clone().unwrap_or_default();
        let (generation, by_attempt) = (self.generation, self.by_attempt);
        let base_tokens = self.base_tokens.clone();
        // `vms` tells the other site which VMs have finished joining the group. It is left empty for a single VM,
        // because only a group can have had VMs added.
        let vms = if self.vms.len() > 1 { self.joined().collect() } else { Default::default() };
        PeerView { generation, by_attempt, base_tokens, refused_attempt, refusal, vms }
    }

    /// The VMs that a failover would take over.
    pub fn joined(&self) -> impl Iterator<Item = VmId> {
        self.vms.keys().copied().filter(|vm| !self.joining.contains(vm))
    }

    /// The replication without the VMs that are still being added, which a failover would not take over.
    pub fn without_joining(mut self) -> Self {
        self.drop_joining();
        self
    }

    pub(crate) fn drop_joining(&mut self) {
        let joining = std::mem::take(&mut self.joining);
        self.vms.retain(|vm, _| !joining.contains(vm));
    }

    /// Whether this site is the owner, as far as it knows.
    pub fn owns(&self) -> bool {
        matches!(
            self.role,
            Role::Owner | Role::Switching { .. } | Role::Arriving { .. } | Role::Disabling
        )
    }

    /// The generation that this site would take by a switchover or a failover.
    pub fn next_generation(&self) -> u64 {
        self.own_generation_after(self.generation)
    }

    pub(crate) fn own_generation_after(&self, generation: u64) -> u64 {
        generation.saturating_add(if self.is_own_generation(generation) { 2 } else { 1 })
    }

    pub(crate) fn is_own_generation(&self, generation: u64) -> bool {
        generation.is_multiple_of(2) != self.is_home
    }

    /// The size limit of the journal, for disks of this total size.
    pub fn journal_bytes(&self, disk_bytes: u64) -> u64 {
        match self.settings.journal_bytes {
            0 => (disk_bytes / 5).max(1 << 30),
            bytes => bytes,
        }
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &ReplicaFile> {
        self.vms.values().flat_map(|vm| vm.files.values())
    }

    /// Whether this site's role in the replication lets it run and change the given VM. To start the VM, the site's
    /// ownership must also be confirmed.
    pub(crate) fn may_run(&self, vm: VmId) -> bool {
        match &self.role {
            Role::Owner | Role::Switching { .. } | Role::Disabling => true,
            Role::Arriving { installed, .. } => installed.contains(&vm),
            Role::Removing { keeps_vms } => *keeps_vms,
            Role::Surrendered { .. } | Role::Leaving { .. } | Role::Replica => false,
        }
    }
}

/// A site's role in a replication.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Role {
    Owner,
    /// The owner is copying data for a switchover. `ran` lists the VMs that were meant to be running when the
    /// switchover began.
    Switching {
        ran: BTreeSet<VmId>,
    },
    /// This site has offered the VMs to the other site, and may not run them unless that site refuses.
    Surrendered {
        ran: BTreeSet<VmId>,
    },
    /// The other site owns a newer generation. This site is stopping the VMs, and turning their disks into a replica.
    Leaving {
        unreplicated: bool,
        base_tokens: BTreeMap<String, String>,
    },
    Replica,
    /// This site has become the owner, and is creating the VMs. In a failover, it first reverts the replica to the
    /// recovery point `number` (0 for the newest). It then stores that point in `point`, as an encoded `ReplicaPoint`.
    Arriving {
        number: u64,
        point: Option<Encoded>,
        start: bool,
        installed: BTreeSet<VmId>,
        /// The VM quarantines that began after the recovery point. They still apply, because whatever caused them may
        /// already be on the recovered disks.
        quarantines: BTreeMap<VmId, Quarantine>,
    },
    /// An owner that waits for the other site to drop the replica.
    Disabling,
    /// The replication's files are being deleted. Unless `keeps_vms` is set, its VMs without checkpoints are deleted
    /// too.
    Removing {
        keeps_vms: bool,
    },
}

/// One VM of a replication.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct ReplicaVm {
    /// The VM's name at the owner site.
    pub name: String,
    /// The files that the replica receives, by the name that each has in a recovery point. Empty at the owner site.
    pub files: BTreeMap<String, ReplicaFile>,
    /// At the owner: the disks that the VM had when this site took it over. Only these disks may be replicated onto the
    /// old disks that the other site has kept.
    pub first_disks: Vec<DiskSpec>,
    /// At the replica: the owner's names for the networks or bridges of the VM's NICs.
    pub networks: BTreeSet<String>,
    /// Whether a backup policy of the other site covered the VM in the last point that this site received. It stays set
    /// while this site owns the VM.
    pub has_policy_at_peer: bool,
}

/// Where a replica keeps a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaFile {
    /// The name of the storage; empty for a disk that was given by its path.
    pub storage: String,
    pub path: String,
    pub bytes: u64,
}

/// See `ReplicationSettings` in `dr.proto`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    pub rpo_ms: u64,
    pub bytes_per_s: u64,
    pub journal_s: u64,
    /// The size limit of the journal. 0 means a fifth of the disks' size, but at least 1 GiB.
    pub journal_bytes: u64,
    pub freeze_interval_s: u64,
    /// Whether an operator has accepted that only one of the sites backs the VMs up.
    pub are_backups_optional: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            rpo_ms: 5_000,
            bytes_per_s: 0,
            journal_s: 3_600,
            journal_bytes: 0,
            freeze_interval_s: 0,
            are_backups_optional: false,
        }
    }
}

impl Settings {
    /// Why these settings are invalid.
    pub fn problem(&self) -> Option<String> {
        const DAY_S: u64 = 86_400;
        let problem = if !(2_000..=DAY_S * 1_000).contains(&self.rpo_ms) {
            "the RPO must be from 2 s to a day"
        } else if self.journal_s > 365 * DAY_S {
            "the journal can reach back at most 365 days"
        } else if self.journal_bytes > VOLUME_BYTES_MAX {
            "the journal can take at most 64 TiB"
        } else if self.freeze_interval_s > 365 * DAY_S {
            "the interval of application-consistent points can be at most 365 days"
        } else {
            return None;
        };
        Some(problem.to_owned())
    }
}

/// The settings for automatic failover. The owner site's VMs run only while that site holds a lease from the other site
/// or the witness.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Automatic {
    pub witness: ClusterId,
    /// How long after the site lease has expired the owner's VMs are certain to be stopped.
    pub fence_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Prepared {
    pub attempt: u64,
    /// An encoded `ReplicaPoint`.
    pub point: Encoded,
}

/// The other site's committed state of a replication; see `ReplicationView` in `site_link.proto`.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct PeerView {
    pub generation: u64,
    pub by_attempt: u64,
    pub base_tokens: BTreeMap<String, String>,
    pub refused_attempt: u64,
    pub refusal: String,
    pub vms: BTreeSet<VmId>,
}
