//! Matches the disks and NICs in the file given to `bell apply` with those that a VM has.

use bellwether_proto::v1;
use bellwether_schema::compare::{Differences, pair_nics, pair_up, spelled_out};
use bellwether_types::size::describe;
use bellwether_types::vm::{DiskBus, NicSpec};

use super::hardware::is_implied;
use super::ignored::Keys;
use crate::client::{Cluster, Storages};
use crate::commands::disk::volume::{self, Kind};
use crate::commands::vm::resolve;
use crate::commands::{Session, vm};
use crate::exit::{Exit, Failure, Subject};
use crate::parse::{DiskArg, DiskSource, NicArg};
use crate::spec_file::Draft;

/// The networks and volumes that VMs can refer to.
#[derive(Default)]
pub struct Known<'a> {
    networks: &'a [v1::Network],
    /// The names of the networks in the applied file, which may not exist yet.
    planned: Vec<&'a str>,
    volumes: Vec<v1::Volume>,
}

impl<'a> Known<'a> {
    pub async fn load(
        cluster: &Cluster,
        networks: &'a [v1::Network],
        planned: Vec<&'a str>,
        needs_volumes: bool,
    ) -> Result<Self, Failure> {
        let mut volumes = Vec::new();
        for kind in [Kind::Disk, Kind::Image].into_iter().filter(|_| needs_volumes) {
            volumes.extend(volume::all(cluster, kind).await?);
        }
        Ok(Self { networks, planned, volumes })
    }

    pub fn volume(&self, kind: &str, name: &str) -> Result<&v1::Volume, Failure> {
        let found = self.volumes.iter().find(|it| it.kind == kind && it.name == name);
        found.ok_or_else(|| missing(kind, name))
    }

    /// `None` for a network that is still to be created.
    fn network(&self, name: &str) -> Result<Option<&v1::Network>, Failure> {
        match self.networks.iter().find(|network| network.name == name) {
            None if !self.planned.contains(&name) => Err(missing("network", name)),
            found => Ok(found),
        }
    }
}

fn missing(kind: &str, name: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("there is no {kind} `{name}`"))
        .remedy(format!("`bell {kind} list` shows the {kind}s"))
}

/// A device that only one VM can have at a time.
#[derive(Clone, PartialEq, Eq)]
pub enum Device {
    /// By its path.
    Disk(String),
    /// By its MAC address.
    Nic(String),
}

/// A device that a VM is to get, and that another VM may have now.
#[derive(Clone)]
pub struct Claim {
    pub device: Device,
    /// Such as `disk data`.
    pub label: String,
    /// VMs may share a disk that they only read.
    pub is_read_only: bool,
}

#[derive(Clone)]
pub struct Removal {
    pub device: Device,
    pub description: String,
}

/// The changes to a VM's disks and NICs.
#[derive(Default)]
pub struct Devices {
    pub descriptions: Vec<String>,
    pub add_disks: Vec<DiskArg>,
    pub set_disks: Vec<v1::Disk>,
    pub grow_disks: Vec<v1::ResizeVolumeRequest>,
    /// For the existing disks that the VM gets. These grow only once it has them: the cluster may refuse a disk as
    /// another VM's, and a growth cannot be undone.
    pub grow_attached: Vec<v1::ResizeVolumeRequest>,
    add_nics: Vec<NicArg>,
    /// The changed NICs, each with the existing NIC that it replaces.
    set_nics: Vec<(NicArg, v1::Nic)>,
    pub removals: Vec<Removal>,
    pub takes: Vec<Claim>,
    /// The keys of the file that have no effect on a device that exists.
    pub ignored: Keys,
}

impl Devices {
    pub fn compare(
        draft: &Draft,
        vm: &v1::Vm,
        is: &v1::VmSpec,
        known: &Known<'_>,
    ) -> Result<Self, Failure> {
        let (mut devices, is) = (Self::default(), &spelled_out(vm, is));
        devices.compare_disks(draft, vm, is, known)?;
        devices.compare_nics(draft, is, known)?;
        Ok(devices)
    }

    /// Whether a running VM needs a hotplug for these changes.
    pub fn adds_or_removes(&self) -> bool {
        !self.add_disks.is_empty() || !self.add_nics.is_empty() || !self.removals.is_empty()
    }

    /// Whether these changes alter the VM's specification. The size of a disk is not part of that.
    pub fn changes_spec(&self) -> bool {
        self.adds_or_removes() || !self.set_disks.is_empty() || !self.set_nics.is_empty()
    }

    pub fn removing(removals: Vec<Removal>) -> Self {
        Self { removals, ..Self::default() }
    }

    /// Whether these changes leave the VM only reading a disk that it keeps.
    pub fn makes_read_only(&self, device: &Device) -> bool {
        let Device::Disk(path) = device else { return false };
        self.set_disks.iter().any(|disk| disk.path == *path && disk.read_only)
    }

    /// The changes that leave a VM without any devices.
    pub fn remove_all(vm: &v1::Vm, is: &v1::VmSpec) -> Self {
        let (mut devices, is) = (Self::default(), spelled_out(vm, is));
        for disk in &is.disks {
            let is_implied =
                [DiskBus::Cdrom.as_str(), DiskBus::Nvram.as_str()].contains(&disk.bus.as_str());
            if disk.path != vm.seed && !is_implied {
                devices.remove_disk(disk, vm.managed_disks.get(&disk.path).unwrap_or(&disk.path));
            }
        }
        for nic in &is.nics {
            devices.remove_nic(nic);
        }
        devices
    }

    fn remove_disk(&mut self, disk: &v1::Disk, label: &str) {
        self.remove(
            Device::Disk(disk.path.clone()),
            format!("detach disk {label}, and keep its data"),
        );
    }

    fn remove_nic(&mut self, nic: &v1::Nic) {
        self.remove(Device::Nic(nic.mac.clone()), format!("remove NIC {}", nic.mac));
    }

    fn remove(&mut self, device: Device, description: String) {
        self.descriptions.push(description.clone());
        self.removals.push(Removal { device, description });
    }

    fn compare_disks(
        &mut self,
        draft: &Draft,
        vm: &v1::Vm,
        is: &v1::VmSpec,
        known: &Known<'_>,
    ) -> Result<(), Failure> {
        let volume = |disk: &v1::Disk| known.volumes.iter().find(|it| it.path == disk.path);
        let label = |disk: &v1::Disk| volume(disk).map_or(disk.path.clone(), |it| it.name.clone());
        let is_named = |arg: &DiskArg, disk: &v1::Disk| match arg.name() {
            Some(name) => volume(disk).is_some_and(|it| it.name == name),
            None => arg.spec.path.as_os_str() == disk.path.as_str(),
        };
        let is_next = |arg: &DiskArg, disk: &v1::Disk| {
            matches!(arg.source, DiskSource::New(_))
                && arg.name().is_none()
                && volume(disk).is_some()
        };
        let is_own = |disk: &&v1::Disk| disk.path != vm.seed && !is_implied(draft, &disk.bus);
        let existing = is.disks.iter().filter(is_own).collect();
        let (partners, left) = pair_up(&draft.disks, existing, &[&is_named, &is_next]);
        let unnamed =
            draft.disks.iter().zip(&partners).filter_map(|(arg, partner)| match &arg.source {
                DiskSource::New(new) if new.name.is_empty() => {
                    Some((new, partner.and_then(volume)))
                }
                _ => None,
            });
        let detached = Vec::from_iter(left.iter().copied().filter_map(volume));
        check_unambiguous(&Vec::from_iter(unnamed), &detached)?;
        for (arg, partner) in draft.disks.iter().zip(partners) {
            let Some(disk) = partner else {
                self.add_disk(arg, known)?;
                continue;
            };
            let mut wanted = arg.at(disk.path.clone());
            wanted.slot = wanted.slot.or(disk.slot);
            check_sector_size(&wanted, disk, &label(disk))?;
            wanted.sector_bytes = disk.sector_bytes;
            if wanted.serial.is_empty() {
                wanted.serial.clone_from(&disk.serial);
            }
            let mut differences = Differences::default();
            let prefix = format!("disk {}: ", label(disk));
            if differences.of_messages(&prefix, disk, &wanted) {
                self.set_disks.push(wanted);
            }
            self.descriptions.extend(differences.0);
            if let Some(volume) = volume(disk) {
                let growth = self.compare_volume(arg, volume)?;
                self.grow_disks.extend(growth);
            }
        }
        for disk in left {
            self.remove_disk(disk, &label(disk));
        }
        Ok(())
    }

    /// Compares a managed disk that exists with the entry that would have created it, and returns its growth.
    fn compare_volume(
        &mut self,
        arg: &DiskArg,
        volume: &v1::Volume,
    ) -> Result<Option<v1::ResizeVolumeRequest>, Failure> {
        let DiskSource::New(new) = &arg.source else { return Ok(None) };
        // The cluster records a disk's image only for display, so it is named whether it has changed or not.
        if !new.image.is_empty() {
            self.ignored.insert("image");
        }
        if !new.storage.is_empty() && new.storage != volume.storage {
            self.ignored.insert("storage");
        }
        if new.bytes == 0 || new.bytes == volume.bytes {
            return Ok(None);
        }
        let name = volume.name.clone();
        if new.bytes < volume.bytes {
            return Err(Failure::new(Exit::Conflict, format!("disk {name} cannot shrink")).remedy(
                format!("give it a size of at least {}M", volume.bytes.div_ceil(1 << 20)),
            ));
        }
        self.descriptions.push(format!("disk {name}: bytes: {} -> {}", volume.bytes, new.bytes));
        Ok(Some(v1::ResizeVolumeRequest { name, bytes: new.bytes }))
    }

    fn add_disk(&mut self, arg: &DiskArg, known: &Known<'_>) -> Result<(), Failure> {
        let mut arg = arg.clone();
        let is_read_only = arg.spec.read_only;
        // The disk may come from another VM, or an earlier run may have created it and failed to attach it.
        if let Some(volume) = arg.name().and_then(|name| known.volume("disk", name).ok()) {
            let growth = self.compare_volume(&arg, volume)?;
            self.grow_attached.extend(growth);
            let (device, label) =
                (Device::Disk(volume.path.clone()), format!("disk {}", volume.name));
            self.takes.push(Claim { device, label, is_read_only });
            arg.source = DiskSource::Existing(volume.name.clone());
        } else if arg.source == DiskSource::Path {
            let path = arg.spec.path.display().to_string();
            let label = format!("disk {path}");
            self.takes.push(Claim { device: Device::Disk(path), label, is_read_only });
        }
        self.descriptions.push(match &arg.source {
            DiskSource::Path => format!("attach disk {}", arg.spec.path.display()),
            DiskSource::Existing(name) => {
                format!("attach disk {}", known.volume("disk", name)?.name)
            }
            DiskSource::New(new) if new.image.is_empty() => {
                format!("add an empty disk of {} MiB", new.bytes >> 20)
            }
            DiskSource::New(new) => {
                format!("add a disk from image {}", known.volume("image", &new.image)?.name)
            }
        });
        self.add_disks.push(arg);
        Ok(())
    }

    fn compare_nics(
        &mut self,
        draft: &Draft,
        is: &v1::VmSpec,
        known: &Known<'_>,
    ) -> Result<(), Failure> {
        let mut args = draft.nics.clone();
        if draft.wants_default_nic && known.network("default").is_ok() {
            let mut spec = NicSpec::on(NicArg::UNRESOLVED_BRIDGE);
            spec.options.model = draft.os.map(|it| it.devices().1).unwrap_or_default();
            args.push(NicArg { has_model: true, network: Some("default".into()), spec });
        }
        let mut wanted = Vec::new();
        for arg in args {
            let mut nic = v1::Nic::from(&arg.spec);
            if let Some(name) = &arg.network {
                let network = known.network(name)?;
                nic.bridge = network.map_or(format!("that of {name}"), |it| it.bridge.clone());
                nic.vlan = network.map_or(0, |it| it.vlan);
            }
            wanted.push((arg, nic));
        }
        let (partners, left) =
            pair_nics(&Vec::from_iter(wanted.iter().map(|it| it.1.clone())), &is.nics);
        for ((arg, nic), partner) in wanted.into_iter().zip(partners) {
            let Some(old) = partner else {
                if !nic.mac.is_empty() {
                    let label = format!("MAC address {}", nic.mac);
                    self.takes.push(Claim {
                        device: Device::Nic(nic.mac),
                        label,
                        is_read_only: false,
                    });
                }
                let place = arg.network.clone().unwrap_or(nic.bridge + &nic.tap);
                self.descriptions.push(format!("add a NIC on {place}"));
                self.add_nics.push(arg);
                continue;
            };
            if nic.link != old.link {
                self.ignored.insert("link");
            }
            let mut differences = Differences::default();
            if differences.of_messages(&format!("NIC {}: ", old.mac), old, &in_place_of(nic, old)) {
                self.set_nics.push((arg, old.clone()));
            }
            self.descriptions.extend(differences.0);
        }
        for nic in left {
            self.remove_nic(nic);
        }
        Ok(())
    }

    /// Creates managed disks, and adds the other changes to `hardware`. New disks are appended to `created`.
    pub async fn prepare(
        self,
        session: &Session<'_>,
        cluster: &Cluster,
        vm: &str,
        hardware: &mut v1::HardwareChanges,
        created: &mut Vec<v1::Volume>,
    ) -> Result<(), Failure> {
        for arg in &self.add_disks {
            let DiskSource::New(new) = &arg.source else {
                hardware.add_disks.push(resolve::disk(cluster, arg).await?);
                continue;
            };
            let volume = vm::create_disk_for(session, cluster, vm, new).await?;
            hardware.add_disks.push(arg.at(volume.path.clone()));
            created.push(volume);
        }
        for arg in &self.add_nics {
            hardware.add_nics.push(resolve::nic(cluster, arg).await?);
        }
        for (arg, old) in &self.set_nics {
            hardware.set_nics.push(in_place_of(resolve::nic(cluster, arg).await?, old));
        }
        hardware.set_disks = self.set_disks;
        for removal in self.removals {
            match removal.device {
                Device::Disk(path) => hardware.remove_disks.push(path),
                Device::Nic(mac) => hardware.remove_nics.push(mac),
            }
        }
        Ok(())
    }
}

/// Sets `has_changed` once a disk has grown.
pub async fn grow(
    cluster: &Cluster,
    requests: Vec<v1::ResizeVolumeRequest>,
    has_changed: &mut bool,
) -> Result<(), Failure> {
    for request in requests {
        let call = async |mut client: Storages| client.resize_volume(request.clone()).await;
        cluster.change(&format!("grow disk {}", request.name), &Subject::Cluster, call).await?;
        *has_changed = true;
    }
    Ok(())
}

fn check_sector_size(wanted: &v1::Disk, disk: &v1::Disk, name: &str) -> Result<(), Failure> {
    if wanted.sector_bytes == 0 || wanted.has_large_sectors() == disk.has_large_sectors() {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Conflict,
        format!("the partitions on disk {name} depend on its sector size"),
    )
    .remedy("to change it anyway, detach the disk first with `bell vm disk remove`"))
}

/// Fails if it is unsafe to match the unnamed disks of the applied file with the VM's disks by position. It is unsafe
/// if an entry may have been removed from or inserted into the middle of the list. `unnamed` has each unnamed entry,
/// with the existing disk at its position.
fn check_unambiguous(
    unnamed: &[(&v1::NewDisk, Option<&v1::Volume>)],
    detached: &[&v1::Volume],
) -> Result<(), Failure> {
    let paired = Vec::from_iter(unnamed.iter().filter_map(|&(entry, disk)| Some((entry, disk?))));
    let Some((last, _)) = paired.last() else { return Ok(()) };
    let mut resized = paired.iter().filter(|(entry, disk)| ![0, disk.bytes].contains(&entry.bytes));
    let is_ambiguous = if detached.is_empty() {
        let is_displaced = |(entry, disk): &(&v1::NewDisk, &v1::Volume)| {
            unnamed.iter().any(|(other, _)| other.bytes == disk.bytes && other.image == entry.image)
        };
        paired.len() < unnamed.len() && resized.any(is_displaced)
    } else {
        // A name that ends in a number looks generated. An unnamed entry probably refers to such a disk, because the
        // applied file would list a disk by name if an operator had chosen that name.
        let is_numbered = |disk: &v1::Volume| {
            disk.name.rsplit_once('-').is_some_and(|(_, number)| number.parse::<u32>().is_ok())
        };
        let are_numbered = paired.iter().all(|(_, disk)| is_numbered(disk));
        let could_be_last = |disk: &&v1::Volume| {
            let fits =
                if last.bytes == 0 { !disk.source.is_empty() } else { last.bytes == disk.bytes };
            fits && (is_numbered(disk) || !are_numbered)
        };
        resized.next().is_some() || detached.iter().any(could_be_last)
    };
    if !is_ambiguous {
        return Ok(());
    }
    let disks = paired.iter().map(|(_, disk)| disk).chain(detached);
    let disks = Vec::from_iter(disks.map(|it| format!("{} ({})", it.name, describe(it.bytes))));
    let why = format!("the disks without a name are ambiguous; the VM has {}", disks.join(", "));
    Err(Failure::new(Exit::Conflict, why).remedy(
        "give each disk that the VM keeps its `name` in the file, or detach a disk first with `bell vm disk remove`",
    ))
}

/// Builds the NIC that replaces `old`. It keeps the address, slot and link state of `old`.
fn in_place_of(new: v1::Nic, old: &v1::Nic) -> v1::Nic {
    v1::Nic { mac: old.mac.clone(), slot: new.slot.or(old.slot), link: old.link.clone(), ..new }
}

#[cfg(test)]
mod tests {
    use bellwether_types::vm::DiskSpec;

    use super::super::file::from_text;
    use super::*;

    /// The changes needed to give a VM the NICs in `nics`. Before the changes, the VM has NICs with default MAC
    /// addresses on the networks `a` and `b`.
    fn changes(nics: &str) -> Vec<String> {
        let network = |name: &str| v1::Network {
            name: name.into(),
            bridge: name.into(),
            ..Default::default()
        };
        let networks = ["a", "b", "c"].map(network);
        let known = Known { networks: &networks, ..Known::default() };
        let nics_now = ["a", "b"].map(|bridge| v1::Nic::from(&NicSpec::on(bridge))).into();
        let is = v1::VmSpec { nics: nics_now, ..Default::default() };
        let vm = v1::Vm { id: "00000000-0000-7000-8000-000000000009".into(), ..Default::default() };
        let wanted = from_text(&format!(
            "[[vms]]\nname = \"web\"\nmemory = 64\nkernel = \"/k\"\nnics = [{nics}]"
        ));
        Devices::compare(&wanted.unwrap().vms[0].0, &vm, &is, &known).unwrap().descriptions
    }

    /// The changes needed to give a VM disks of these `sizes`, or `None` if that is refused. `now` has the names and
    /// sizes in MiB of its managed disks.
    fn disk_changes(now: &[(&str, u64)], sizes: &[u64]) -> Option<Vec<String>> {
        let volume = |&(name, mib): &(&str, u64)| {
            let (name, path) = (name.into(), format!("/{name}"));
            v1::Volume { name, path, bytes: mib << 20, ..Default::default() }
        };
        let known = Known { volumes: now.iter().map(volume).collect(), ..Known::default() };
        let disk = |it: &v1::Volume| v1::Disk::from(&DiskSpec::raw(&it.path));
        let is =
            v1::VmSpec { disks: known.volumes.iter().map(disk).collect(), ..Default::default() };
        let disks =
            Vec::from_iter(sizes.iter().map(|mib| format!("{{ size = {mib} }}"))).join(", ");
        let wanted = from_text(&format!(
            "[[vms]]\nname = \"a\"\nmemory = 64\nkernel = \"/k\"\ndisks = [{disks}]"
        ));
        let devices = Devices::compare(&wanted.unwrap().vms[0].0, &v1::Vm::default(), &is, &known);
        devices.ok().map(|it| it.descriptions)
    }

    #[test]
    fn unnamed_disks_are_not_guessed_when_the_middle_of_their_list_changes() {
        let growing = [("a-0", 8), ("a-1", 16), ("a-2", 32)];
        assert_eq!(disk_changes(&growing, &[8, 32]), None);
        assert_eq!(disk_changes(&growing[..2], &[8, 32, 16]), None);
        assert_eq!(disk_changes(&[("a-0", 8), ("a-1", 8), ("a-2", 8)], &[8, 8]), None);
        assert_eq!(disk_changes(&[("data", 8), ("a-0", 8)], &[8]), None);

        assert_eq!(
            disk_changes(&growing, &[8, 16]).unwrap(),
            ["detach disk a-2, and keep its data"]
        );
        assert_eq!(
            disk_changes(&[("a-0", 8), ("data", 8)], &[8]).unwrap(),
            ["detach disk data, and keep its data"]
        );
        assert_eq!(disk_changes(&growing, &[8, 32, 32]).unwrap().len(), 1);
        assert_eq!(
            disk_changes(&growing[..2], &[8, 16, 4]).unwrap(),
            ["add an empty disk of 4 MiB"]
        );
    }

    #[test]
    fn a_nic_is_recognised_by_its_network_before_its_position() {
        assert!(changes(r#"{ network = "b" }, { network = "a" }"#).is_empty());
        assert_eq!(changes(r#"{ network = "b" }"#), ["remove NIC 02:00:00:00:09:00"]);
        assert_eq!(
            changes(r#"{ network = "c" }, { network = "a", mbit_s = 10 }"#),
            ["NIC 02:00:00:00:09:01: bridge: b -> c", "NIC 02:00:00:00:09:00: mbit_s: 0 -> 10"]
        );
    }
}
