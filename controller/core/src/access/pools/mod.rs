//! Pools: sets of VMs and managed disks with a quota, on which roles can be granted.
//!
//! A VM's pool is stored in its profile, and a volume's pool in the volume's record. If all VMs that use a volume are
//! in the same pool, the volume is in that pool too. If all of them are in no pool, neither is the volume. A VM that
//! has the volume only in a checkpoint does not count as using it.
//!
//! The index tracks each pool's usage. `apply` rejects a command that would raise it beyond the quota, so
//! concurrent requests cannot exceed it together. A pool that is above a lowered quota keeps what it has.

pub(crate) mod apply;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bellwether_types::VmId;
use bellwether_types::size::describe;
use bellwether_types::text::excerpt;
use bellwether_types::vm::Spec;

use crate::command::Rejection;
use crate::state::{State, Vm};
use crate::storage::catalog::{DEFAULT_STORAGE, Volume, VolumeKind};
use crate::vm::hardware::HardwareChange;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pools {
    /// The pools, by name.
    pub all: BTreeMap<String, Pool>,
}

impl Pools {
    pub fn contains(&self, name: &str) -> bool {
        self.all.contains_key(name)
    }

    pub fn get(&self, name: &str) -> Result<&Pool, Rejection> {
        self.all.get(name).ok_or_else(|| no_pool(name))
    }
}

pub fn no_pool(name: &str) -> Rejection {
    Rejection::not_found(format!("there is no pool `{}`; see `bell pool list`", excerpt(name)))
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pool {
    pub description: String,
    /// 0 in a field means no limit.
    pub quota: Amounts,
    /// The networks that the pool's users may give to its VMs. The images and storages below work the same way.
    pub networks: BTreeSet<String>,
    pub images: BTreeSet<String>,
    /// If empty, only the default storage is allowed.
    pub storages: BTreeSet<String>,
}

impl Pool {
    pub fn has_storage(&self, name: &str) -> bool {
        self.storages.contains(name) || (self.storages.is_empty() && name == DEFAULT_STORAGE)
    }

    /// The storage for a new disk whose request names no storage.
    pub fn first_storage(&self) -> &str {
        match self.storages.first() {
            Some(other) if !self.has_storage(DEFAULT_STORAGE) => other,
            _ => DEFAULT_STORAGE,
        }
    }
}

/// The resources that a quota limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Amounts {
    pub vms: u64,
    pub vcpus: u64,
    pub memory_mib: u64,
    pub disk_bytes: u64,
}

impl Amounts {
    pub fn disk(disk_bytes: u64) -> Self {
        Self { disk_bytes, ..Self::default() }
    }

    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    /// Subtracts each field, saturating at 0.
    pub fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    fn combine(self, other: Self, each: fn(u64, u64) -> u64) -> Self {
        Self {
            vms: each(self.vms, other.vms),
            vcpus: each(self.vcpus, other.vcpus),
            memory_mib: each(self.memory_mib, other.memory_mib),
            disk_bytes: each(self.disk_bytes, other.disk_bytes),
        }
    }

    /// Each resource's name, its amount, and that amount formatted for messages.
    fn parts(self) -> [(&'static str, u64, String); 4] {
        [
            ("VMs", self.vms, self.vms.to_string()),
            ("vCPUs", self.vcpus, self.vcpus.to_string()),
            ("memory", self.memory_mib, format!("{} MiB", self.memory_mib)),
            ("disk space", self.disk_bytes, describe(self.disk_bytes)),
        ]
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PoolChange {
    /// Creates a pool, or replaces its settings.
    Set {
        name: String,
        pool: Pool,
    },
    Delete {
        name: String,
    },
    /// Moves a VM into a pool, or with an empty name out of its pool.
    Assign {
        vm: VmId,
        pool: String,
    },
    /// Sets [`Volume::peak_bytes`]. This reserves quota before a disk is grown, or releases that quota if growing the
    /// disk has failed.
    Reserve {
        path: String,
        bytes: u64,
    },
}

impl PoolChange {
    pub(crate) fn vm(&self) -> Option<VmId> {
        match self {
            Self::Assign { vm, .. } => Some(*vm),
            Self::Set { .. } | Self::Delete { .. } | Self::Reserve { .. } => None,
        }
    }
}

impl Vm {
    /// The VM's quota usage, without its volumes. The largest of three sizes counts: the current one, the one after the
    /// pending changes, and the one that the VM gets back if a checkpoint restore is undone. A standby counts too.
    pub fn share(&self) -> Amounts {
        let mut vcpus = self.spec.vcpus;
        let mut memory_mib = self.spec.memory_mib;
        if let Some(before) = &self.untouched {
            vcpus = vcpus.max(before.vcpus);
            memory_mib = memory_mib.max(before.memory_mib);
        }
        for change in &self.changes {
            match change {
                HardwareChange::Vcpus(next) => vcpus = vcpus.max(*next),
                HardwareChange::MemoryMib(next) => memory_mib = memory_mib.max(*next),
                _ => {}
            }
        }
        let taken = self.checkpoints.iter().map(crate::Checkpoint::quota_bytes);
        let disk_bytes = taken.fold(self.profile.checkpoint_reserve_bytes, u64::saturating_add);
        let vmms = 1 + u64::from(self.profile.fault_tolerance.is_on());
        let vcpus = u64::from(vcpus) * vmms;
        let memory_mib = memory_mib.saturating_mul(vmms);
        Amounts { vms: 1, vcpus, memory_mib, disk_bytes }
    }

    /// Whether the VM has this disk now or after its pending changes. Checkpoints do not count.
    fn has_disk_at(&self, path: &Path) -> bool {
        self.all_disks().any(|disk| disk.path == path)
    }
}

impl Volume {
    /// The volume's quota usage. Seeds, kernels and NVRAM disks are too small to matter, and uploads
    /// and exports are temporary.
    pub fn share(&self) -> Amounts {
        match self.kind {
            VolumeKind::Disk | VolumeKind::Snapshot => {
                Amounts::disk(self.bytes.max(self.peak_bytes))
            }
            VolumeKind::Image
            | VolumeKind::Seed
            | VolumeKind::Kernel
            | VolumeKind::Nvram
            | VolumeKind::Upload
            | VolumeKind::Export => Amounts::default(),
        }
    }
}

impl State {
    pub fn used_by_pool(&self, pool: &str) -> Amounts {
        self.index.pools.used(pool)
    }

    /// Checks that a pool exists, and that its quota allows this growth. An empty name means no pool.
    pub fn check_quota(&self, pool: &str, growth: Amounts) -> Result<(), Rejection> {
        if pool.is_empty() {
            return Ok(());
        }
        let quota = self.pools.get(pool)?.quota;
        let used = self.used_by_pool(pool);
        let [quota, used, growth, excess] =
            [quota, used, growth, used.plus(growth).minus(quota)].map(Amounts::parts);
        let is_exceeded =
            |index: &usize| [&quota, &growth, &excess].iter().all(|it| it[*index].1 != 0);
        let Some(index) = (0..quota.len()).find(is_exceeded) else { return Ok(()) };
        let [limit, used, more, excess] = [&quota, &used, &growth, &excess].map(|it| &it[index].2);
        Err(Rejection::conflict(format!(
            "the quota of pool {pool} for {} is {limit}; the pool uses {used}, and this needs {more} more. Free \
             {excess}, or have the quota raised with `bell pool set {pool}`",
            quota[index].0
        )))
    }

    /// Checks the quota for a VM that is to be created, changed or moved to another pool.
    pub fn check_vm_quota(&self, vm: &Vm) -> Result<(), Rejection> {
        let pool = &vm.profile.pool;
        if pool.is_empty() {
            return Ok(());
        }
        let before = self.vms.get(&vm.id).filter(|before| before.profile.pool == *pool);
        let own = vm.share().minus(before.map(Vm::share).unwrap_or_default());
        let joining = self.volumes_joining(vm).into_iter();
        self.check_quota(pool, joining.fold(own, |sum, (_, volume)| sum.plus(volume.share())))
    }

    /// The sizes of a VM's writable managed disks, which a clone or a checkpoint copies.
    pub fn writable_bytes(&self, vm: &Vm) -> u64 {
        let writable = vm.spec.disks.iter().filter(|disk| !disk.read_only);
        let volumes = writable.filter_map(|disk| self.volume_at(&disk.path));
        volumes.map(|volume| volume.bytes).fold(0, u64::saturating_add)
    }

    /// The volumes that must move into the VM's pool, with their paths.
    pub(crate) fn volumes_joining(&self, vm: &Vm) -> Vec<(&String, &Volume)> {
        let pool = &vm.profile.pool;
        let files = vm.referenced_files().into_iter();
        let volumes = files.filter_map(|path| self.catalog.volumes.get_key_value(path.to_str()?));
        let joins = |(path, volume): &(&String, &Volume)| {
            let counts =
                |user: &Vm| volume.kind != VolumeKind::Disk || user.has_disk_at(Path::new(path));
            let agrees =
                |user: &Vm| user.id == vm.id || user.profile.pool == *pool || !counts(user);
            volume.kind != VolumeKind::Image
                && volume.pool != *pool
                && counts(vm)
                && self.users_of(path).all(agrees)
        };
        volumes.filter(joins).collect()
    }

    /// Refuses a revert to a checkpoint's `spec` if that would reattach a disk that is now outside the VM's pool.
    pub(crate) fn check_disks_in_pool(&self, vm: &Vm, spec: &Spec) -> Result<(), Rejection> {
        let returning = spec.disks.iter().filter(|disk| !vm.has_disk_at(&disk.path));
        let mut volumes = returning.filter_map(|disk| self.volume_at(&disk.path));
        match volumes.find(|it| it.kind == VolumeKind::Disk && it.pool != vm.profile.pool) {
            None => Ok(()),
            Some(volume) => Err(Rejection::conflict(format!(
                "the checkpoint has the disk {0}, which is no longer in the same pool as VM {1}; have an \
                 administrator add it again with `bell vm disk add {1}`",
                volume.name, vm.spec.name
            ))),
        }
    }
}

/// How much of its quota each pool uses. While a command changes a VM, the other parts of the state's index omit that
/// VM. This part still counts it, and is updated after the change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Usage(BTreeMap<String, Amounts>);

impl Usage {
    pub fn of(state: &State) -> Self {
        let mut usage = Self::default();
        for vm in state.vms.values() {
            usage.add(&vm.profile.pool, vm.share());
        }
        for volume in state.catalog.volumes.values() {
            usage.add(&volume.pool, volume.share());
        }
        usage
    }

    pub fn used(&self, pool: &str) -> Amounts {
        self.0.get(pool).copied().unwrap_or_default()
    }

    pub fn add(&mut self, pool: &str, share: Amounts) {
        self.set(pool, self.used(pool).plus(share));
    }

    pub fn remove(&mut self, pool: &str, share: Amounts) {
        self.set(pool, self.used(pool).minus(share));
    }

    fn set(&mut self, pool: &str, used: Amounts) {
        if used == Amounts::default() {
            self.0.remove(pool);
        } else if !pool.is_empty() {
            self.0.insert(pool.to_owned(), used);
        }
    }
}
