//! Changes to a VM's hardware: memory, vCPUs, disks and NICs.
//!
//! A VM's hardware is fixed when its VMM is created, and the guest relies on that. `Vm::spec` therefore stays unchanged
//! for as long as anything depends on it: a guest that is or may still be running, memory in a state file, or an
//! attempt that is being prepared. Migration, restore and failover all recreate the hardware that the guest knows.
//! Changes made in the meantime are pending in [`Vm::changes`], until they are hotplugged or the VM is off and its
//! desired state is stopped:
//!
//! ```text
//!   change --> is the VM off? -- yes ------------------------------------> Vm::spec
//!                      \-- no --> pending -- stopped, and desired so ------^
//!                                    \-- a disk or NIC was hotplugged -----^
//! ```
//!
//! A separate task hotplugs disks and NICs into and out of a running VM (`plug.rs`). `Vm::spec` is then updated
//! from the devices that the VMM reports. Inserting or ejecting a CD is hotplug too; SATA and NVRAM disks wait. vCPUs
//! and memory that are added within their maximum change `Vm::spec` at once (`growth.rs`).
//!
//! An automatic restart applies no pending change: a VM that crashed or lost its node restarts with the same
//! hardware, and so fits the capacity that was reserved for it.

pub mod drives;
mod growth;
mod kinds;
pub mod needs;
pub mod plug;
mod revert;
pub mod sharing;
mod text;

pub use kinds::named_settings;
pub use text::in_words;

use std::mem::{Discriminant, discriminant};
use std::path::{Path, PathBuf};

use bellwether_types::vm::settings::{Assignment, Holder, Setting};
use bellwether_types::vm::{
    BootDevice, DiskBus, DiskSpec, Display, Firmware, MachineType, NicSpec, Revision, Spec,
};
use bellwether_types::{Arbiter, CpuModel, DISKS_MAX, Mac, NICS_MAX, VmId};

use crate::command::{Rejection, RejectionKind};
use crate::state::{Desired, Place, State, Vm};

/// One change of a VM's hardware.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HardwareChange {
    MemoryMib(u64),
    Vcpus(u32),
    Kernel(Option<PathBuf>),
    Initrd(Option<PathBuf>),
    Cmdline(String),
    AddDisk(DiskSpec),
    /// New options for a disk, identified by its path.
    SetDisk(DiskSpec),
    RemoveDisk(PathBuf),
    AddNic(NicSpec),
    /// New options for a NIC, identified by its MAC address.
    SetNic(NicSpec),
    RemoveNic(Mac),
    /// Sets the arbiter. It is not hardware, but it too cannot change while the VM is up.
    Arbiter(Arbiter),
    Cpu(CpuModel),
    /// Replaces all OEM strings.
    OemStrings(Vec<String>),
    /// The balloon target. It applies immediately. None: the guest may use all its memory.
    MemoryTarget(Option<u64>),
    Firmware(Firmware),
    Display(Display),
    Tpm(bool),
    Hyperv(bool),
    BootOrder(Vec<BootDevice>),
    Machine(MachineType),
    Revision(Revision),
    SecureBoot(bool),
    /// Has the next boot replace the UEFI firmware that the VM keeps.
    UpdateFirmware,
    MaxVcpus(u32),
    MaxMemoryMib(u64),
    /// Adds a disk with sectors of 4096 bytes.
    AddLargeDisk(DiskSpec),
    /// Sets a named setting.
    Setting(Assignment),
}

/// The disks and NICs that a VMM has, by path and MAC address.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plugged {
    pub disks: Vec<PathBuf>,
    pub nics: Vec<Mac>,
}

impl Plugged {
    /// The devices of a VMM that is built from this VM's specification.
    pub fn of(vm: &Vm) -> Self {
        let disks = vm.spec.disks.iter().map(|disk| disk.path.clone()).collect();
        Self { disks, nics: addresses(vm) }
    }
}

/// The setting or device that a change affects. A later change of the same subject replaces an earlier one.
#[derive(PartialEq, Eq)]
enum Subject<'a> {
    Disk(&'a Path),
    Nic(Option<Mac>),
    Setting(&'static Setting),
    Other(Discriminant<HardwareChange>),
}

impl HardwareChange {
    pub(crate) fn is_of_device(&self) -> bool {
        matches!(self.subject(), Subject::Disk(_) | Subject::Nic(_))
    }

    fn subject(&self) -> Subject<'_> {
        match self {
            Self::AddDisk(disk) | Self::AddLargeDisk(disk) | Self::SetDisk(disk) => {
                Subject::Disk(&disk.path)
            }
            Self::RemoveDisk(path) => Subject::Disk(path),
            Self::AddNic(nic) | Self::SetNic(nic) => Subject::Nic(nic.mac),
            Self::RemoveNic(mac) => Subject::Nic(Some(*mac)),
            other => other.setting().map_or(Subject::Other(discriminant(other)), Subject::Setting),
        }
    }

    /// Whether the change adds or removes a device that can be hotplugged.
    pub fn is_pluggable(&self, vm: &Vm) -> bool {
        let allows_it = |disk: &DiskSpec| match disk.options.bus {
            DiskBus::Cdrom => drives::has_drive_for(&vm.spec, disk.is_second_cd()),
            bus => bus == DiskBus::Virtio,
        };
        match self {
            Self::AddDisk(disk) | Self::SetDisk(disk) => {
                allows_it(disk) && !has_disk(vm, &disk.path)
            }
            Self::AddNic(nic) | Self::SetNic(nic) => {
                nic.mac.is_none_or(|mac| !addresses(vm).contains(&mac))
            }
            Self::RemoveDisk(path) => {
                vm.spec.disks.iter().all(|it| it.path != *path || allows_it(it))
            }
            Self::RemoveNic(_) => true,
            _ => false,
        }
    }

    /// Whether a hotplug has applied this change. `has` lists the devices that the VMM reports.
    pub(crate) fn is_made(&self, vm: &Vm, has: &Plugged) -> bool {
        let is_there = match self {
            Self::AddDisk(disk) | Self::SetDisk(disk) => has.disks.contains(&disk.path),
            Self::AddNic(nic) | Self::SetNic(nic) => {
                nic.mac.is_some_and(|mac| has.nics.contains(&mac))
            }
            Self::RemoveDisk(path) => !has.disks.contains(path),
            Self::RemoveNic(mac) => !has.nics.contains(mac),
            _ => false,
        };
        is_there && self.is_pluggable(vm)
    }

    /// Whether this change repeats the pending change `waiting`, ignoring the serial number and the slot that `waiting`
    /// was assigned.
    fn is_waiting(&self, waiting: &Self) -> bool {
        match (self, waiting) {
            (Self::AddDisk(disk), Self::AddDisk(known))
            | (Self::AddLargeDisk(disk), Self::AddLargeDisk(known)) => {
                let mut known = known.clone();
                known.options.serial.clone_from(&disk.options.serial);
                known.options.slot = disk.options.slot;
                known == *disk
            }
            (Self::AddNic(nic), Self::AddNic(known)) => {
                let mut known = known.clone();
                known.options.slot = nic.options.slot;
                known == *nic
            }
            _ => self == waiting,
        }
    }

    /// Validates a change, and assigns a new device its slot and its serial number or MAC address. `vm` is the VM with
    /// the earlier pending changes applied, and `now` is the VM without them.
    fn fitted(self, vm: &Vm, now: &Vm) -> Result<Self, Rejection> {
        let name = &vm.spec.name;
        let add = |is_large| if is_large { Self::AddLargeDisk } else { Self::AddDisk };
        let is_large = matches!(self, Self::AddLargeDisk(_));
        match self {
            Self::AddDisk(disk) | Self::AddLargeDisk(disk) if has_disk(vm, &disk.path) => {
                Err(Rejection::new(
                    RejectionKind::AlreadyExists,
                    format!(
                        "VM {name} already has the disk {}; change its options with `bell vm disk set`",
                        disk.path.display()
                    ),
                ))
            }
            Self::AddDisk(disk) | Self::AddLargeDisk(disk) => {
                let mut disk = with_serial(disk, &vm.spec.disks);
                let free = free_slot(disk.path.as_path(), [vm, now].map(disk_slots), DISKS_MAX);
                disk.options.slot = disk.options.slot.or(free);
                Ok(add(is_large)(disk))
            }
            Self::SetDisk(DiskSpec { path, .. }) | Self::RemoveDisk(path)
                if !has_disk(vm, &path) =>
            {
                Err(Rejection::not_found(format!(
                    "VM {name} has no disk {}; `bell vm show {name}` shows its disks",
                    path.display()
                )))
            }
            Self::SetDisk(disk) => {
                drives::check_same_kind(&vm.spec, &disk)?;
                // This replaces a pending addition of the disk, and must keep its sector size.
                let [next, present] = [vm, now].map(|it| it.spec.has_large_sectors(&disk.path));
                Ok(if next == present { Self::SetDisk(disk) } else { add(next)(disk) })
            }
            Self::AddNic(nic) => {
                let mut nic = with_address(nic, vm)?;
                let free = free_slot(nic.mac, [vm, now].map(nic_slots), NICS_MAX);
                nic.options.slot = nic.options.slot.or(free);
                Ok(Self::AddNic(nic))
            }
            Self::SetNic(NicSpec { mac: None, .. }) => Err(Rejection::invalid(format!(
                "VM {name}: to change a NIC, identify it by its MAC address with mac=ADDRESS"
            ))),
            Self::SetNic(NicSpec { mac: Some(mac), .. }) | Self::RemoveNic(mac)
                if !addresses(vm).contains(&mac) =>
            {
                Err(no_such_nic(name, mac))
            }
            fits => Ok(fits),
        }
    }

    /// Applies the change. This must not fail, even if the device has been added or removed since the change was
    /// requested.
    fn make(&self, vm: &mut Vm) {
        let spec = &mut vm.spec;
        match self {
            Self::MemoryMib(memory_mib) => {
                let target = &mut spec.options.memory_target_mib;
                *target = target.filter(|mib| mib < memory_mib);
                if std::mem::replace(&mut spec.memory_mib, *memory_mib) != *memory_mib {
                    spec.ext.added_memory_mib = 0;
                }
            }
            Self::Vcpus(vcpus) => spec.vcpus = *vcpus,
            Self::Kernel(kernel) => spec.kernel.clone_from(kernel),
            Self::Initrd(initrd) => spec.initrd.clone_from(initrd),
            Self::Cmdline(cmdline) => spec.cmdline.clone_from(cmdline),
            Self::AddDisk(disk) => put_sized_disk(spec, disk, false),
            Self::AddLargeDisk(disk) => put_sized_disk(spec, disk, true),
            Self::SetDisk(disk) => put_sized_disk(spec, disk, spec.has_large_sectors(&disk.path)),
            Self::RemoveDisk(path) => {
                spec.ext.keeps_firmware &=
                    spec.disk_on(DiskBus::Nvram).is_none_or(|it| it.path != *path);
                spec.set_large_sectors(path, false);
                remove_disk(&mut spec.disks, path);
            }
            Self::AddNic(nic) | Self::SetNic(nic) => put_nic(vm, nic.clone()),
            Self::RemoveNic(mac) => remove_nic(vm, *mac),
            Self::Arbiter(arbiter) => vm.arbiter = *arbiter,
            Self::Cpu(model) => spec.options.cpu = *model,
            Self::OemStrings(strings) => spec.options.oem_strings.clone_from(strings),
            Self::MemoryTarget(target) => {
                spec.options.memory_target_mib = target.filter(|mib| *mib != spec.memory_mib);
            }
            Self::Firmware(firmware) => {
                spec.options.hardware.firmware = *firmware;
                spec.ext.keeps_firmware &= *firmware == Firmware::Uefi;
            }
            Self::Display(display) => spec.options.hardware.display = *display,
            Self::Tpm(has) => spec.options.hardware.tpm = *has,
            Self::Hyperv(has) => spec.options.hardware.hyperv = *has,
            Self::BootOrder(order) => spec.options.hardware.boot_order.clone_from(order),
            Self::Machine(machine) => spec.options.hardware.machine = *machine,
            Self::Revision(revision) => {
                spec.ext.revision = *revision;
                if !spec.is_revised() {
                    spec.ext.keeps_firmware = false;
                    spec.ext.clock_offset_minutes = 0;
                }
            }
            Self::SecureBoot(is_on) => {
                spec.ext.keeps_firmware &= spec.ext.secure_boot == *is_on;
                spec.ext.secure_boot = *is_on;
            }
            Self::Setting(new) => _ = spec.set_setting(new.setting, &new.value),
            Self::UpdateFirmware => spec.ext.keeps_firmware = false,
            Self::MaxVcpus(vcpus) => spec.ext.max_vcpus = *vcpus,
            Self::MaxMemoryMib(mib) => {
                if std::mem::replace(&mut spec.ext.max_memory_mib, *mib) != *mib {
                    spec.ext.added_memory_mib = 0;
                }
            }
        }
    }

    /// The disk that this change adds or modifies.
    fn disk(&self) -> Option<&DiskSpec> {
        match self {
            Self::AddDisk(disk) | Self::AddLargeDisk(disk) | Self::SetDisk(disk) => Some(disk),
            _ => None,
        }
    }
}

fn has_disk(vm: &Vm, path: &Path) -> bool {
    vm.spec.disks.iter().any(|disk| disk.path == path)
}

/// The serial number of each disk, as the guest reads it.
fn serials(disks: &[DiskSpec]) -> Vec<String> {
    disks.iter().enumerate().map(|(index, disk)| disk.serial_at(index)).collect()
}

/// If a new disk has no serial number, gives it one that no other disk has.
fn with_serial(mut disk: DiskSpec, others: &[DiskSpec]) -> DiskSpec {
    let taken = serials(others);
    if disk.options.serial.is_empty() {
        let mut free = std::iter::once(others.len()).chain(0..others.len());
        let free = free.find(|index| !taken.contains(&disk.serial_at(*index)));
        disk.options.serial = disk.serial_at(free.unwrap_or(others.len()));
    }
    disk
}

/// The slot of each disk, by its path.
fn disk_slots(vm: &Vm) -> Vec<(&Path, usize)> {
    slots_of(&vm.spec.disks)
}

fn slots_of(disks: &[DiskSpec]) -> Vec<(&Path, usize)> {
    let disks = disks.iter().enumerate();
    disks.map(|(index, disk)| (disk.path.as_path(), disk.slot_at(index))).collect()
}

/// The slot of each NIC, by its MAC address.
fn nic_slots(vm: &Vm) -> Vec<(Option<Mac>, usize)> {
    let slots = vm.spec.nics.iter().enumerate().map(|(index, nic)| nic.slot_at(index));
    addresses(vm).into_iter().map(Some).zip(slots).collect()
}

/// Chooses a slot for a new device. A device that is added again while its removal is pending keeps its slot. Any other
/// device goes after the existing ones if possible, because a guest numbers devices in slot order. The slots of devices
/// that are being removed are avoided, because the guest may be slow to release them.
fn free_slot<K: PartialEq>(
    device: K,
    [next, now]: [Vec<(K, usize)>; 2],
    slots: usize,
) -> Option<u8> {
    let is_free = |slot: &usize| next.iter().all(|(_, taken)| taken != slot);
    let own = now.iter().find(|(known, _)| *known == device).map(|(_, slot)| *slot);
    let behind = next.iter().map(|(_, last)| last + 1).max().unwrap_or(0);
    let mut free = (behind..slots).chain(0..behind).filter(is_free);
    let unused = free.clone().find(|slot| now.iter().all(|(_, taken)| taken != slot));
    let slot = own.filter(is_free).or(unused).or_else(|| free.next());
    slot.and_then(|slot| u8::try_from(slot).ok())
}

/// The disks, each with an explicit serial number and slot.
fn named_disks(disks: &[DiskSpec]) -> Vec<DiskSpec> {
    disks.iter().cloned().enumerate().map(|(index, disk)| disk.named_at(index)).collect()
}

/// Stores the disks, leaving out serial numbers and slots that are the defaults for their position.
fn set_disks(disks: &mut Vec<DiskSpec>, named: Vec<DiskSpec>) {
    *disks = named;
    for (index, disk) in disks.iter_mut().enumerate() {
        let serial = std::mem::take(&mut disk.options.serial);
        if disk.serial_at(index) != serial {
            disk.options.serial = serial;
        }
        disk.options.slot = disk.options.slot.filter(|slot| usize::from(*slot) != index);
    }
}

/// Adds or replaces a disk. A replaced disk keeps its slot.
fn put_disk(disks: &mut Vec<DiskSpec>, mut disk: DiskSpec) {
    let mut all = named_disks(disks);
    let index = all.iter().position(|known| known.path == disk.path).unwrap_or(all.len());
    disk.options.serial = disk.serial_at(index);
    let slot = all.get(index).map_or_else(|| u8::try_from(index).ok(), |known| known.options.slot);
    disk.options.slot = disk.options.slot.or(slot);
    all.splice(index..all.len().min(index + 1), [disk]);
    set_disks(disks, all);
}

fn put_sized_disk(spec: &mut Spec, disk: &DiskSpec, has_large_sectors: bool) {
    // The disk may move to another slot.
    spec.set_large_sectors(&disk.path, false);
    put_disk(&mut spec.disks, disk.clone());
    spec.set_large_sectors(&disk.path, has_large_sectors);
}

/// Removes a disk. The others keep their slots and serial numbers.
fn remove_disk(disks: &mut Vec<DiskSpec>, path: &Path) {
    let mut all = named_disks(disks);
    all.retain(|disk| disk.path != path);
    set_disks(disks, all);
}

pub(crate) fn no_such_nic(vm: &str, mac: Mac) -> Rejection {
    Rejection::not_found(format!(
        "VM {vm} has no NIC {mac}; `bell vm show {vm}` shows its MAC addresses"
    ))
}

/// The MAC address of each NIC.
pub(crate) fn addresses(vm: &Vm) -> Vec<Mac> {
    let address = |(index, nic): (u8, &NicSpec)| nic.mac.unwrap_or_else(|| Mac::of(vm.id, index));
    (0..).zip(&vm.spec.nics).map(address).collect()
}

/// Gives a new NIC a MAC address that no other NIC of the VM has.
fn with_address(nic: NicSpec, vm: &Vm) -> Result<NicSpec, Rejection> {
    let taken = addresses(vm);
    match nic.mac {
        Some(mac) if taken.contains(&mac) => Err(Rejection::new(
            RejectionKind::AlreadyExists,
            format!(
                "VM {} already has a NIC {mac}; change its options with `bell vm nic set`",
                vm.spec.name
            ),
        )),
        Some(_) => Ok(nic),
        None => {
            let mut all = (0..=u8::MAX).map(|index| Mac::of(vm.id, index));
            Ok(NicSpec { mac: all.find(|mac| !taken.contains(mac)), ..nic })
        }
    }
}

/// Whether `spec` has the VM's disks and NICs, no matter which of their defaults it spells out.
pub(crate) fn has_devices_of(vm: &Vm, spec: &Spec) -> bool {
    let devices = |spec: &Spec| (named_disks(&spec.disks), named_nics(vm.id, &spec.nics));
    devices(spec) == devices(&vm.spec)
}

/// The NICs, each with an explicit MAC address and slot.
fn named_nics(vm: VmId, nics: &[NicSpec]) -> Vec<NicSpec> {
    (0..).zip(nics).map(|(index, nic)| nic.clone().named_at(vm, index)).collect()
}

/// Stores the NICs, leaving out MAC addresses and slots that are the defaults for their position.
fn set_nics(vm: &mut Vm, named: Vec<NicSpec>) {
    vm.spec.nics = named;
    for (index, nic) in (0..).zip(&mut vm.spec.nics) {
        nic.mac = nic.mac.filter(|mac| *mac != Mac::of(vm.id, index));
        nic.options.slot = nic.options.slot.filter(|slot| *slot != index);
    }
}

/// Adds or replaces a NIC. A replaced NIC keeps its slot.
fn put_nic(vm: &mut Vm, mut nic: NicSpec) {
    let mut all = named_nics(vm.id, &vm.spec.nics);
    match all.iter_mut().find(|known| known.mac == nic.mac) {
        // Keep the link state, which a separate command can change at any time.
        Some(known) => {
            nic.options.link = known.options.link;
            nic.options.slot = nic.options.slot.or(known.options.slot);
            *known = nic;
        }
        None => {
            nic.options.slot = nic.options.slot.or(u8::try_from(all.len()).ok());
            all.push(nic);
        }
    }
    set_nics(vm, all);
}

/// Removes a NIC. The others keep their MAC addresses and slots.
fn remove_nic(vm: &mut Vm, mac: Mac) {
    let mut all = named_nics(vm.id, &vm.spec.nics);
    all.retain(|nic| nic.mac != Some(mac));
    set_nics(vm, all);
}

/// A copy of the VM with these changes applied.
pub fn changed(vm: &Vm, changes: &[HardwareChange]) -> Vm {
    let mut next = vm.clone();
    for change in changes {
        change.make(&mut next);
    }
    next
}

/// Merges new changes into the pending ones. Changes without an effect are dropped, so setting the current value
/// cancels a pending change.
pub(crate) fn merged(
    vm: &Vm,
    waiting: &[HardwareChange],
    wanted: Vec<HardwareChange>,
) -> Result<Vec<HardwareChange>, Rejection> {
    let mut all = waiting.to_vec();
    for change in wanted {
        let change = change.fitted(&changed(vm, &all), vm)?;
        all.retain(|old| old.subject() != change.subject());
        all.push(change);
    }
    all.retain(|change| changed(vm, std::slice::from_ref(change)) != *vm);
    Ok(all)
}

impl Vm {
    /// The specification that results from applying `wanted` after the pending changes.
    pub fn spec_with(&self, wanted: &[HardwareChange]) -> Result<Spec, Rejection> {
        let all = merged(self, &self.changes, self.not_yet_pending(wanted))?;
        Ok(changed(self, &all).spec)
    }

    /// Those of the changes that are not pending already.
    pub(crate) fn not_yet_pending(&self, wanted: &[HardwareChange]) -> Vec<HardwareChange> {
        let is_new =
            |change: &&HardwareChange| !self.changes.iter().any(|it| change.is_waiting(it));
        wanted.iter().filter(is_new).cloned().collect()
    }

    /// A copy of the VM in which the pending hotplug changes are applied. Other pending changes are not applied.
    pub fn to_plug(&self) -> Self {
        let changes = self.changes.iter().filter(|change| change.is_pluggable(self));
        changed(self, &changes.cloned().collect::<Vec<_>>())
    }

    /// Whether any pending change can be hotplugged.
    pub fn has_to_plug(&self) -> bool {
        self.changes.iter().any(|change| change.is_pluggable(self))
    }

    /// All disks that the VM has or will have, and those that it keeps if a checkpoint restore is undone.
    pub fn all_disks(&self) -> impl Iterator<Item = &DiskSpec> {
        let coming = self.changes.iter().filter_map(HardwareChange::disk);
        let before = self.untouched.iter().flat_map(|spec| &spec.disks);
        self.spec.disks.iter().chain(coming).chain(before)
    }
}

impl State {
    /// Whether nothing depends on a VM's specification: it has no guest, no saved memory and no attempt.
    pub(crate) fn is_off(&self, vm: &Vm) -> bool {
        let task = vm.task.and_then(|id| self.tasks.get(&id));
        vm.place == Place::Stopped && task.is_none_or(|task| task.step.attempt().is_none())
    }

    /// Records the sector sizes of a VM's managed disks, so that each keeps its own when it is attached again.
    pub(crate) fn note_sector_sizes(&mut self, id: VmId) {
        let Some(Vm { spec, .. }) = self.vms.get(&id) else { return };
        let mut changed = Vec::new();
        for disk in spec.disks.iter().filter(|disk| !disk.read_only) {
            let Some(volume) = self.volume_at(&disk.path) else { continue };
            let are_large = spec.has_large_sectors(&disk.path);
            if volume.has_large_sectors != are_large {
                changed.push((disk.path.display().to_string(), are_large));
            }
        }
        for (path, are_large) in changed {
            self.edit_volume(&path, |volume| volume.has_large_sectors = are_large);
        }
    }

    /// Applies the pending changes of a VM that has been stopped, and returns them.
    pub(crate) fn make_changes(&mut self, id: VmId) -> Option<Vec<HardwareChange>> {
        let vm = self.vms.get(&id).filter(|vm| !vm.changes.is_empty())?;
        // The disks of a VM that the other site owns are a replica, and must stay as they are.
        if vm.desired != Desired::Stopped || !self.is_off(vm) || !self.is_owned(id) {
            return None;
        }
        let mut changed = changed(vm, &vm.changes);
        let changes = std::mem::take(&mut changed.changes);
        self.vms.insert(id, changed);
        Some(changes)
    }
}
