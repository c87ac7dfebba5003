//! The expected state of the clusters. `None` stands for a value that the cluster chooses. The next comparison fills
//! that value in, and it must not change afterwards.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::vm::settings::Purpose;
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

use crate::settings::{self, QUARANTINED, RESTART, Settings};

pub const MIB: u64 = 1 << 20;
pub const BLOCK_BYTES: usize = 4096;

/// The model's own identifier of a VM or a disk. Unlike the cluster's ID, it is the same in every run of a seed.
pub type Key = u32;

#[derive(Clone, Default, Debug)]
pub struct Model {
    pub vms: Vec<Vm>,
    /// The deleted VMs, in their last state.
    pub deleted: Vec<Vm>,
    pub sites: [Site; 2],
    last_key: Key,
}

#[derive(Clone, Default, Debug)]
pub struct Site {
    /// The disks that are not attached to any VM.
    pub detached: Vec<Disk>,
    /// The disks that stayed at this site when their VMs moved to the other one, as a map from path to name. Their
    /// contents do not matter.
    pub left_behind: BTreeMap<String, String>,
    pub images: BTreeMap<String, Contents>,
    /// The site's backups, oldest first.
    pub backups: Vec<Backup>,
    /// The VMs that the backup policy covers, if there is one.
    pub policy: Option<BTreeSet<Key>>,
    /// The VMs of the recovery plan, if there is one.
    pub plan: Option<BTreeSet<Key>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Power {
    #[default]
    Stopped,
    Running,
    Paused,
    Saved,
}

#[derive(Clone, Default, Debug)]
pub struct Vm {
    pub key: Key,
    pub id: Option<String>,
    pub site: usize,
    pub name: String,
    pub power: Power,
    /// The machine type is `pc-1`, which has a CD drive. The test guest accepts no hotplug there.
    pub is_pc: bool,
    pub settings: Settings,
    /// The hardware settings that the VM will have after its next stop.
    pub next: Settings,
    /// The VM's writable disks. The guest writes to the first.
    pub disks: Vec<Disk>,
    pub nics: Vec<Nic>,
    /// The number of the guest's writes since it booted. The guest keeps this count in memory, so a matching count
    /// proves that its memory was preserved.
    pub writes: Option<u64>,
    pub checkpoints: Vec<Checkpoint>,
    pub replication: Option<Replication>,
}

#[derive(Clone, Default, Debug)]
pub struct Disk {
    pub key: Key,
    pub name: Option<String>,
    pub storage: Option<String>,
    pub path: Option<String>,
    pub contents: Contents,
    pub limits: Limits,
    /// Whether the disk came from a quarantined VM. Attaching such a disk quarantines the VM that receives it.
    pub is_quarantined: bool,
    /// Once this is set, the disk and its copies must stay encrypted.
    pub is_encrypted: bool,
}

/// A disk's I/O limits; 0 means no limit.
#[derive(Clone, Copy, Default, Debug)]
pub struct Limits {
    pub iops: u64,
    pub mib_s: u64,
}

impl Limits {
    pub const NONE: Self = Self { iops: 0, mib_s: 0 };
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Contents {
    pub bytes: u64,
    /// The hash excludes trailing zeros, so that it stays the same when the disk grows.
    pub hash: Option<u64>,
}

#[derive(Clone, Default, Debug)]
pub struct Nic {
    pub mac: Option<String>,
    /// The NIC's `network`, `link`, `mbit_s` and `firewall` settings.
    pub settings: Option<Value>,
}

#[derive(Clone, Debug)]
pub struct Checkpoint {
    pub name: String,
    /// The VM as it was when the checkpoint was taken. The checkpoint stays at the site where it was taken.
    pub vm: Vm,
    /// Whether the VM has been at the other site since the checkpoint was taken. The VM may have got different disk
    /// files there.
    pub has_travelled: bool,
}

#[derive(Clone, Debug)]
pub struct Backup {
    pub id: Option<String>,
    /// The VM as it was when the backup was taken.
    pub vm: Vm,
    /// The VM's current name. For a deleted VM, the name that it had when it was deleted.
    pub last_name: String,
    /// Whether the VM has left the backup's site since the backup. If so, that site may not know the VM's latest name.
    pub has_travelled: bool,
}

#[derive(Clone, Debug)]
pub struct Replication {
    pub group: Option<String>,
    pub home: usize,
    /// The name with which this VM left its stopped copy at the other site, if it has run there before.
    pub standby: Option<String>,
}

impl Model {
    pub fn new_key(&mut self) -> Key {
        self.last_key += 1;
        self.last_key
    }

    pub fn find(&self, key: Key) -> Option<&Vm> {
        self.vms.iter().find(|vm| vm.key == key)
    }

    pub fn vm(&mut self, key: Key) -> &mut Vm {
        self.vms.iter_mut().find(|vm| vm.key == key).expect("operations choose VMs that exist")
    }

    pub fn vms_at(&self, site: usize) -> impl Iterator<Item = &Vm> {
        self.vms.iter().filter(move |vm| vm.site == site)
    }

    /// Adds a VM to the model, and assigns a new identifier (`Key`) to it and to each of its disks that has none.
    pub fn add(&mut self, mut vm: Vm) {
        vm.key = self.new_key();
        for disk in vm.disks.iter_mut().filter(|disk| disk.key == 0) {
            disk.key = self.new_key();
        }
        self.vms.push(vm);
    }

    pub fn remove(&mut self, key: Key) {
        self.deleted.extend(self.vms.extract_if(.., |vm| vm.key == key));
    }

    /// Replaces a VM's disks. Old disks that are not in `disks` become detached disks.
    pub fn set_disks(&mut self, key: Key, disks: Vec<Disk>) {
        let keys = BTreeSet::from_iter(disks.iter().map(|disk| disk.key));
        let vm = self.vm(key);
        let (site, is_quarantined) = (vm.site, vm.is_quarantined());
        let old = std::mem::replace(&mut vm.disks, disks);
        let detached = &mut self.sites[site].detached;
        detached.retain(|disk| !keys.contains(&disk.key));
        let lost = old.into_iter().filter(|disk| !keys.contains(&disk.key));
        detached.extend(lost.map(|disk| Disk { is_quarantined, limits: Limits::NONE, ..disk }));
    }

    pub fn disks_at(&self, site: usize) -> impl Iterator<Item = &Disk> {
        self.vms_at(site).flat_map(|vm| &vm.disks).chain(&self.sites[site].detached)
    }

    pub fn disk(&mut self, key: Key) -> &mut Disk {
        let attached = self.vms.iter_mut().flat_map(|vm| &mut vm.disks);
        let mut all = attached.chain(self.sites.iter_mut().flat_map(|site| &mut site.detached));
        all.find(|disk| disk.key == key).expect("operations choose disks that exist")
    }

    pub fn is_in_checkpoint(&self, disk: &Disk) -> bool {
        let checkpoints = self.vms.iter().flat_map(|vm| &vm.checkpoints);
        checkpoints.flat_map(|it| &it.vm.disks).any(|it| it.key == disk.key)
    }

    pub fn has_name(&self, name: &str) -> bool {
        self.vms.iter().any(|vm| vm.name == name || vm.standby() == Some(name))
    }

    pub fn has_disk_name(&self, site: usize, name: &str) -> bool {
        self.disks_at(site).any(|disk| disk.name() == name)
            || self.sites[site].left_behind.values().any(|it| it == name)
    }

    /// The VMs that change sites together with this one.
    pub fn group_of(&self, vm: &Vm) -> Vec<Vm> {
        let is_member =
            |it: &&Vm| it.key == vm.key || (vm.group().is_some() && it.group() == vm.group());
        self.vms.iter().filter(is_member).cloned().collect()
    }
}

impl Vm {
    pub fn new(site: usize, name: &str, disks: Vec<Disk>) -> Self {
        let settings = settings::defaults();
        let next = settings::only_hardware(&settings);
        Self { site, name: name.into(), settings, next, disks, ..Self::default() }
    }

    /// Returns a new, stopped VM with this VM's settings and data. Pending changes are not copied.
    pub fn copy(&self, name: &str, purpose: Purpose) -> Self {
        let settings = settings::of_copy(&self.settings, purpose);
        Self {
            disks: self.disks.iter().map(Disk::copy).collect(),
            nics: self.nics.iter().map(|nic| Nic { mac: None, ..nic.clone() }).collect(),
            next: settings::only_hardware(&settings),
            settings,
            is_pc: self.is_pc,
            ..Self::new(self.site, name, Vec::new())
        }
    }

    /// The hardware settings whose change takes effect only at the VM's next stop.
    pub fn pending(&self) -> Vec<&'static str> {
        let differs = |pointer: &&str| self.next.get(pointer) != self.settings.get(pointer);
        self.next.keys().copied().filter(differs).collect()
    }

    pub fn boot(&mut self) {
        (self.power, self.writes) = (Power::Running, Some(0));
    }

    pub fn stop(&mut self) {
        self.power = Power::Stopped;
        self.settings.extend(self.next.clone());
    }

    pub fn reboot(&mut self) {
        self.stop();
        self.boot();
    }

    pub fn is_running(&self) -> bool {
        self.power == Power::Running
    }

    pub fn is_stopped(&self) -> bool {
        self.power == Power::Stopped
    }

    pub fn is_running_or_stopped(&self) -> bool {
        self.is_running() || self.is_stopped()
    }

    /// Whether adding or removing a disk or NIC takes effect immediately, and not only at the next stop.
    pub fn takes_devices(&self) -> bool {
        self.is_stopped() || (self.is_running() && !self.is_pc)
    }

    pub fn is_quarantined(&self) -> bool {
        self.settings.get(QUARANTINED) == Some(&json!(true))
    }

    /// Whether the VM can be started in this test. The agents share one kernel, so they cannot manage networks. They
    /// therefore refuse any VM that needs a packet filter: one that is quarantined or has firewall rules.
    pub fn can_run(&self) -> bool {
        !self.is_quarantined() && !self.nics.iter().any(Nic::has_rules)
    }

    /// Whether the VM returns to its current power state after any host crashes.
    pub fn recovers_from_crash(&self) -> bool {
        let restarts = self.settings.get(RESTART) == Some(&json!("restart"));
        self.power != Power::Paused && (restarts || !self.is_running())
    }

    pub fn is_replicated(&self) -> bool {
        self.replication.is_some()
    }

    pub fn group(&self) -> Option<&str> {
        self.replication.as_ref()?.group.as_deref()
    }

    pub fn standby(&self) -> Option<&str> {
        self.replication.as_ref()?.standby.as_deref()
    }

    /// The name by which disaster recovery commands refer to the VM: that of its consistency group, or else its own.
    pub fn replication_name(&self) -> &str {
        self.group().unwrap_or(&self.name)
    }

    pub fn other_site(&self) -> usize {
        1 - self.site
    }

    /// The checkpoints that were taken at the VM's current site.
    pub fn local_checkpoints(&self) -> impl Iterator<Item = &Checkpoint> {
        self.checkpoints.iter().filter(|it| it.vm.site == self.site)
    }
}

impl Disk {
    pub fn new(name: Option<&str>, contents: Contents) -> Self {
        Self { name: name.map(String::from), contents, ..Self::default() }
    }

    /// Returns a copy of the disk. The copy has no identifier in the model ([`Key`]) yet.
    pub fn copy(&self) -> Self {
        Self {
            limits: self.limits,
            is_encrypted: self.is_encrypted,
            ..Self::new(None, self.contents)
        }
    }

    pub fn move_to(&mut self, storage: &str) {
        (self.storage, self.path) = (Some(storage.into()), None);
    }

    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }
}

impl Backup {
    pub fn of(vm: Vm) -> Self {
        Self { id: None, last_name: vm.name.clone(), vm, has_travelled: false }
    }

    pub fn id(&self) -> &str {
        self.id.as_deref().unwrap_or_default()
    }
}

impl Contents {
    pub fn of(data: &[u8]) -> Self {
        let is_used = |block: &[u8]| *block != [0; BLOCK_BYTES][..block.len()];
        let blocks = data.chunks(BLOCK_BYTES).rposition(is_used).map_or(0, |last| last + 1);
        let used = &data[..data.len().min(blocks * BLOCK_BYTES)];
        Self { bytes: data.len() as u64, hash: Some(xxh3_64(used)) }
    }

    pub fn zeros(bytes: u64) -> Self {
        Self { bytes, ..Self::of(&[]) }
    }
}

impl Nic {
    pub fn new(mac: Option<String>) -> Self {
        let settings = json!({"network": "lan", "link": "up", "mbit_s": 0, "firewall": []});
        Self { mac, settings: Some(settings) }
    }

    pub fn mac(&self) -> &str {
        self.mac.as_deref().unwrap_or_default()
    }

    pub fn set(&mut self, key: &str, value: Value) {
        if let Some(settings) = &mut self.settings {
            settings[key] = value;
        }
    }

    pub fn has_rules(&self) -> bool {
        self.settings.as_ref().is_some_and(|it| it["firewall"] != json!([]))
    }
}
