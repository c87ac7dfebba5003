//! Compares a VM's disks and NICs with those of its definition.

use std::collections::BTreeSet;

use bellwether_core::storage::catalog::{Volume, VolumeKind};
use bellwether_proto::v1;
use bellwether_schema::compare::{pair_nics, pair_up};
use bellwether_types::encryption::is_encrypted;
use bellwether_types::text::excerpt;

use super::plan::{Plan, compare, or};
use crate::base::controller::Controller;
use crate::scope::Scope;
use crate::storage::volumes::find_volume;

const MIB: u64 = 1 << 20;

type Attached = (v1::Disk, Volume);

impl Plan {
    pub fn compare_disks(
        &mut self,
        controller: &Controller,
        scope: &Scope,
        definition: &v1::VmDefinition,
        is_given: bool,
    ) {
        let wanted = &definition.disks;
        if BTreeSet::from_iter(wanted.iter().map(|it| it.name())).len() < wanted.len()
            || wanted.iter().skip(1).any(|it| it.name().is_empty())
        {
            self.problem = Some(
                "the disks cannot be told apart; give each after the first a name of its own"
                    .into(),
            );
        }
        let volume_at = |path: &str| {
            controller
                .state()
                .volume_at(path.as_ref())
                .filter(|it| it.kind == VolumeKind::Disk)
                .cloned()
        };
        let attached = Vec::from_iter(
            self.spec.disks.iter().filter_map(|it| Some((it.clone(), volume_at(&it.path)?))),
        );
        let is_named = |new: &v1::DiskDefinition, old: &Attached| new.name() == old.1.name;
        let is_first = |new: &v1::DiskDefinition, old: &Attached| {
            new.name().is_empty() && old.0 == attached[0].0
        };
        let (partners, left) = pair_up(wanted, attached.iter().collect(), &[&is_named, &is_first]);
        for (new, partner) in wanted.iter().zip(partners) {
            let mut current = v1::DiskDefinition::default();
            if let Some((old, volume)) = partner {
                self.compare_volume(new, volume, &mut current);
                self.compare_options(new, old, &mut current);
            } else {
                let path = find_volume(controller, scope, VolumeKind::Disk, new.name())
                    .unwrap_or_default()
                    .path;
                match volume_at(&path) {
                    Some(volume) => {
                        if controller
                            .state()
                            .users_of(&path)
                            .any(|vm| vm.id.to_string() != self.vm.id)
                        {
                            self.problem = Some(format!(
                                "disk {} belongs to another VM; choose another name",
                                volume.name
                            ));
                        }
                        if definition.encrypt()
                            && (self.current.encrypt() || self.is_new())
                            && !is_encrypted(&path)
                        {
                            self.moves.push(v1::MoveDiskRequest {
                                disk: volume.name.clone(),
                                encrypt: true,
                                ..Default::default()
                            });
                        }
                        self.found.0.push(format!("attach the existing disk {}", volume.name));
                        self.compare_volume(new, &volume, &mut Default::default());
                    }
                    None => self.create_disk(new, definition.encrypt() || self.current.encrypt()),
                }
                let (format, bus, iops, mib_s) =
                    ("raw".into(), new.bus().into(), new.iops(), new.mib_s());
                self.hardware.add_disks.push(v1::Disk {
                    path,
                    format,
                    bus,
                    iops,
                    mib_s,
                    ..Default::default()
                });
            }
            self.current.disks.push(current);
        }
        for (old, volume) in left {
            let mut current = v1::DiskDefinition::default();
            self.compare_volume(&Default::default(), volume, &mut current);
            self.compare_options(&Default::default(), old, &mut current);
            self.current.disks.push(current);
            if is_given {
                self.found.0.push(format!("detach disk {}, and keep its data", volume.name));
                self.hardware.remove_disks.push(old.path.clone());
            }
        }
    }

    fn create_disk(&mut self, new: &v1::DiskDefinition, encrypt: bool) {
        // Only by its name does a repeat find a disk that was created and not yet attached.
        if new.name().is_empty() && !self.is_new() {
            self.problem = Some("the VM lacks its first disk; give that disk a name".into());
        }
        self.found.0.push(format!("create disk {}", excerpt(or(new.name(), "0"))));
        self.new_disks.push(v1::NewDisk {
            name: new.name().into(),
            image: new.image().into(),
            storage: new.storage().into(),
            bytes: new.size_mib().saturating_mul(MIB),
            encrypt,
            keep_running: true,
            ..Default::default()
        });
    }

    fn compare_volume(
        &mut self,
        new: &v1::DiskDefinition,
        volume: &Volume,
        current: &mut v1::DiskDefinition,
    ) {
        let (name, prefix) = (&volume.name, format!("disk {}: ", volume.name));
        current.name = Some(name.clone());
        if let Some(mib) =
            compare!(self.found, prefix, current, new, size_mib, volume.bytes.div_ceil(MIB))
        {
            if mib < current.size_mib() {
                self.problem = Some(format!(
                    "disk {name} cannot shrink; give it at least {} MiB",
                    current.size_mib()
                ));
            }
            self.growths.push(v1::ResizeVolumeRequest {
                name: name.clone(),
                bytes: mib.saturating_mul(MIB),
            });
        }
        let storage = compare!(self.found, prefix, current, new, storage, volume.storage);
        self.moves.extend(storage.map(|storage| v1::MoveDiskRequest {
            disk: name.clone(),
            storage,
            ..Default::default()
        }));
    }

    fn compare_options(
        &mut self,
        new: &v1::DiskDefinition,
        old: &v1::Disk,
        current: &mut v1::DiskDefinition,
    ) {
        let (found, prefix) = (&mut self.found, format!("disk {}: ", current.name()));
        let disk = v1::Disk {
            bus: compare!(found, prefix, current, new, bus, or(&old.bus, "virtio"))
                .unwrap_or(old.bus.clone()),
            iops: compare!(found, prefix, current, new, iops, old.iops).unwrap_or(old.iops),
            mib_s: compare!(found, prefix, current, new, mib_s, old.mib_s).unwrap_or(old.mib_s),
            ..old.clone()
        };
        self.hardware.set_disks.extend((disk != *old).then_some(disk));
    }

    pub fn compare_nics(&mut self, wanted: &[v1::NicDefinition], is_given: bool) {
        let added = Vec::from_iter(wanted.iter().map(|it| v1::Nic {
            network: it.network().into(),
            mac: it.mac().into(),
            model: it.model().into(),
            mbit_s: it.mbit_s(),
            ..Default::default()
        }));
        let existing = self.spec.nics.clone();
        let (partners, left) = pair_nics(&added, &existing);
        for ((new, added), partner) in wanted.iter().zip(added).zip(partners) {
            if let Some(old) = partner {
                self.compare_nic(new, old);
            } else {
                self.found.0.push(format!("add a NIC on {}", excerpt(new.network())));
                self.hardware.add_nics.push(added);
                self.current.nics.push(Default::default());
            }
        }
        for old in left {
            self.compare_nic(&Default::default(), old);
            if is_given {
                self.found.0.push(format!("remove NIC {}", old.mac));
                self.hardware.remove_nics.push(old.mac.clone());
            }
        }
    }

    fn compare_nic(&mut self, new: &v1::NicDefinition, old: &v1::Nic) {
        let (found, prefix) = (&mut self.found, format!("NIC {}: ", old.mac));
        let mut current =
            v1::NicDefinition { mac: Some(or(new.mac(), &old.mac).into()), ..Default::default() };
        let mut nic = v1::Nic {
            model: compare!(found, prefix, current, new, model, or(&old.model, "virtio"))
                .unwrap_or(old.model.clone()),
            mbit_s: compare!(found, prefix, current, new, mbit_s, old.mbit_s).unwrap_or(old.mbit_s),
            ..old.clone()
        };
        if let Some(network) = compare!(found, prefix, current, new, network, old.network) {
            nic = v1::Nic { network, bridge: String::new(), tap: String::new(), vlan: 0, ..nic };
        }
        self.hardware.set_nics.extend((nic != *old).then_some(nic));
        self.current.nics.push(current);
    }
}
