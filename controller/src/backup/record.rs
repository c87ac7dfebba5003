//! A [`PortableVm`] in the form that backups and replicas store (the VM's *record*), and the list of the VM's
//! files.

mod pending;
mod read;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use bellwether_core::storage::catalog::{VolumeKind, VolumeState};
use bellwether_core::vm::hardware::drives::{self, is_cd};
use bellwether_core::vm::portable::{Forward, NicSettings, PortableVm};
use bellwether_core::vm::profile::Quarantine;
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::vm::settings::Holder;
use bellwether_types::vm::{DiskSpec, Spec};

use crate::base::error::{Detail, Error};
use crate::base::files::file_ref;
use crate::base::view;

pub use self::read::{Nics, Recorded, quarantine, read, revive};

pub const KERNEL: &str = "kernel";
pub const INITRD: &str = "initrd";
/// The remedy for a NIC that cannot be restored.
pub const WITHOUT_NICS: &str = "restore the VM without its NICs with --no-nics";
/// Firewall rules that are added to a quarantined VM's record. Release 0.2 ignores the record's quarantine, so these
/// rules keep the VM off its networks when that release restores it.
const QUARANTINE_RULES: [&str; 2] = ["in,drop", "out,drop"];

pub fn disk_file(index: usize, disk: &DiskSpec) -> String {
    format!("disk-{}", disk.slot_at(index))
}

pub fn cluster_id(state: &State) -> String {
    state.cluster.as_ref().map(|cluster| cluster.id.to_string()).unwrap_or_default()
}

/// The paths of the VM's kernel, initrd and disks. The CD is left out.
pub fn paths(spec: &mut Spec) -> Vec<&mut PathBuf> {
    let spec = &mut spec.base;
    let disks = spec.disks.iter_mut().filter(|disk| !is_cd(disk)).map(|disk| &mut disk.path);
    disks.chain(&mut spec.kernel).chain(&mut spec.initrd).collect()
}

/// The files to back up: the VM's disks, kernel and initrd. The CD is left out.
pub fn sources(state: &State, vm: &Vm) -> Vec<v1::BackupSource> {
    let source = |name: String, path: &Path, slot| v1::BackupSource {
        name,
        file: Some(file_ref(state, &path.display().to_string())),
        slot,
    };
    let disks = vm.spec.disks.iter().enumerate().filter(|(_, disk)| !is_cd(disk));
    let disks = disks.map(|(index, disk)| {
        let slot = if disk.read_only { None } else { u32::try_from(disk.slot_at(index)).ok() };
        source(disk_file(index, disk), &disk.path, slot)
    });
    let boot = [(KERNEL, &vm.spec.kernel), (INITRD, &vm.spec.initrd)].into_iter();
    let boot = boot.filter_map(|(name, path)| Some(source(name.into(), path.as_deref()?, None)));
    disks.chain(boot).collect()
}

pub fn of(state: &State, vm: &Vm) -> v1::BackedUpVm {
    #[rustfmt::skip]
    let PortableVm {
        mut spec, changes, rules, affinity, arbiter, tags, values, profile_settings, nics, forwards, quarantine,
        generation_seed, monitor,
        // Elsewhere, a pool of this name may be someone else's. The cluster itself remembers a deleted VM's pool.
        pool: _,
    } = PortableVm::of(state, vm);
    let [cdrom, second_cdrom] = [false, true].map(|is_second| {
        let cd = drives::take_cd(&mut spec, is_second)?;
        let image = state.volume_at(&cd.path).filter(|it| it.kind == VolumeKind::Image);
        let (image, bytes) = image.map(|it| (it.name.clone(), it.bytes)).unwrap_or_default();
        Some(v1::BackedUpCd { disk: Some((&cd).into()), image, bytes })
    });
    let disks = spec.disks.iter().enumerate().map(|(index, disk)| {
        let volume = state.volume_at(&disk.path);
        v1::BackedUpDisk {
            file: disk_file(index, disk),
            kind: volume.map(|it| it.kind.as_str().into()).unwrap_or_default(),
            storage: volume.map(|it| it.storage.clone()).unwrap_or_default(),
            name: volume.map(|it| it.name.clone()).unwrap_or_default(),
        }
    });
    let (pending, other_pending) = pending::encode(changes);
    let peer = state.replication_of(vm.id).map(|replication| replication.peer);
    let mut record = v1::BackedUpVm {
        spec: Some((&spec).into()),
        rules: Some(view::rules(state, &rules, &affinity)),
        arbiter: arbiter.to_string(),
        tags,
        values,
        networks: nics.into_iter().map(network).collect(),
        disks: disks.collect(),
        cluster_id: cluster_id(state),
        cdrom,
        second_cdrom,
        monitor: monitor.as_ref().map(crate::vms::monitor::message),
        is_complete: true,
        pending,
        other_pending,
        forwards: forwards.into_iter().map(forward).collect(),
        start_after_ids: rules.start_after.iter().map(ToString::to_string).collect(),
        peer_name: peer.map(|peer| state.site_name(peer)).unwrap_or_default(),
        generation_seed,
        ..Default::default()
    };
    record.take_settings(&mut profile_settings.without_defaults());
    record.guard_named_settings();
    if let Some(quarantine) = &quarantine {
        add_quarantine(&mut record, quarantine);
    }
    record
}

/// Marks a VM's backup record as quarantined, and puts the quarantine rules first in each NIC's firewall. Does nothing
/// if the record is already marked.
pub fn add_quarantine(record: &mut v1::BackedUpVm, quarantine: &Quarantine) {
    if std::mem::replace(&mut record.quarantined, true) {
        return;
    }
    record.quarantine_allow = quarantine.allow.iter().map(ToString::to_string).collect();
    for nic in &mut record.networks {
        nic.firewall.splice(..0, QUARANTINE_RULES.map(str::to_owned));
    }
}

fn network(NicSettings { mac, network, address, firewall }: NicSettings) -> v1::NicNetwork {
    v1::NicNetwork {
        mac: mac.to_string(),
        network,
        address: address.map(|it| it.to_string()).unwrap_or_default(),
        firewall: firewall.iter().map(ToString::to_string).collect(),
    }
}

fn forward(Forward { network, is_udp, port, to_port }: Forward) -> v1::BackedUpForward {
    v1::BackedUpForward { network, is_udp, port: port.into(), to_port: to_port.into() }
}

/// The volume kind to use when a backed-up disk is restored.
pub fn volume_kind(disk: &DiskSpec, was: &v1::BackedUpDisk) -> VolumeKind {
    let is_seed = disk.read_only && was.kind == VolumeKind::Seed.as_str();
    if is_seed { VolumeKind::Seed } else { VolumeKind::for_copy_of(disk) }
}

/// The recorded CDs, each with whether it is in the second drive.
pub fn cds(record: &v1::BackedUpVm) -> impl Iterator<Item = (&v1::BackedUpCd, bool)> {
    record.cdrom.iter().zip([false]).chain(record.second_cdrom.iter().zip([true]))
}

/// Inserts a recorded CD into the VM's drive. That needs an image of the same name and size in this cluster, or a
/// file that `may_use` accepts. Otherwise the drive stays empty, and this returns a note that says so.
pub fn insert_cd(
    state: &State,
    spec: &mut Spec,
    cd: &v1::BackedUpCd,
    may_use: impl FnOnce(&Path) -> bool,
) -> Option<String> {
    let disk = cd.disk.clone().and_then(|disk| DiskSpec::try_from(disk).ok()).filter(is_cd);
    let found = disk.and_then(|disk| match cd.image.as_str() {
        "" if may_use(&disk.path) => Some(disk),
        "" => None,
        name => {
            let (path, image) = state.find_volume(VolumeKind::Image, name)?;
            let is_same = (image.state, image.bytes) == (VolumeState::Ready, cd.bytes);
            if is_same { Some(DiskSpec { path: path.into(), ..disk }) } else { None }
        }
    });
    let inserted = found.map(|disk| {
        let mut with_cd = spec.clone();
        drives::append(&mut with_cd, disk);
        with_cd
    });
    let is_valid = |it: &Spec| it.disks.len() > spec.disks.len() && it.validate().is_ok();
    match inserted.filter(is_valid) {
        Some(with_cd) => *spec = with_cd,
        None => return Some(missing_cd(&spec.name, cd)),
    }
    None
}

pub fn missing_cd(vm: &str, cd: &v1::BackedUpCd) -> String {
    let what = match (cd.image.as_str(), &cd.disk) {
        ("", Some(disk)) => format!("file {}", excerpt(&disk.path)),
        (image, _) => format!("image {}", excerpt(image)),
    };
    format!(
        "the CD drive is empty, because the {what} is not available here; insert a CD with `bell vm cdrom insert {vm}`"
    )
}

pub fn unreadable(why: impl std::fmt::Display) -> Error {
    Error::refused(format!(
        "cannot read the VM's specification in the backup: {why}; `bell backup export` can still write its disks"
    )).with_detail(Detail::UnreadableRecord)
}

/// Whether [`unreadable`] has made this error.
pub fn is_unreadable(error: &Error) -> bool {
    error.has(Detail::UnreadableRecord)
}
