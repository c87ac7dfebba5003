//! The changes that `bell apply` makes to a VM's disks and NICs.

use bellwether_planner::{AddedDisk, Plan};
use bellwether_proto::v1;
use bellwether_types::vm::NicSpec;

use crate::client::{Cluster, Storages};
use crate::commands::disk::volume::{self, Kind};
use crate::commands::vm::resolve;
use crate::commands::{Session, vm};
use crate::exit::{Exit, Failure, Subject};
use crate::parse::{DiskArg, DiskSource, NicArg};
use crate::spec_file::Draft;

/// The nodes, networks and volumes that VMs can refer to.
#[derive(Default)]
pub struct Known<'a> {
    /// Empty unless the file names a node.
    pub nodes: Vec<v1::Node>,
    networks: &'a [v1::Network],
    /// The names of the networks in the applied file, which may not exist yet.
    planned: Vec<&'a str>,
    volumes: Vec<v1::Volume>,
}

impl<'a> Known<'a> {
    pub async fn load(
        cluster: &Cluster,
        nodes: Vec<v1::Node>,
        networks: &'a [v1::Network],
        planned: Vec<&'a str>,
        needs_volumes: bool,
    ) -> Result<Self, Failure> {
        let mut volumes = Vec::new();
        if needs_volumes {
            volumes.extend(volume::all(cluster, Kind::Disk).await?);
            volumes.extend(volume::all(cluster, Kind::Image).await?);
        }
        Ok(Self { nodes, networks, planned, volumes })
    }

    pub fn volume_at(&self, path: &str) -> Option<&v1::Volume> {
        self.volumes.iter().find(|it| it.path == path)
    }

    pub fn volume(&self, kind: &str, name: &str) -> Result<&v1::Volume, Failure> {
        let found = self.volumes.iter().find(|it| it.kind == kind && it.name == name);
        found.ok_or_else(|| missing(kind, name))
    }

    /// `None` for a network that is still to be created.
    pub fn network(&self, name: &str) -> Result<Option<&v1::Network>, Failure> {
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

struct NicChange {
    arg: NicArg,
    /// Its network may not have existed when this was planned.
    nic: v1::Nic,
}

/// The planned changes to a VM's disks and NICs, with the entries of the file that carrying them out needs.
#[derive(Default)]
pub struct Devices {
    pub add_disks: Vec<DiskArg>,
    pub set_disks: Vec<v1::Disk>,
    pub grow_disks: Vec<v1::ResizeVolumeRequest>,
    /// For the existing disks that the VM gets. These grow only once it has them: the cluster may refuse a disk as
    /// another VM's, and a growth cannot be undone.
    pub grow_attached: Vec<v1::ResizeVolumeRequest>,
    add_nics: Vec<NicArg>,
    set_nics: Vec<NicChange>,
    pub removals: Vec<Removal>,
    pub takes: Vec<Claim>,
}

impl Devices {
    /// Fails if a disk that the VM is to get, or its image, does not exist.
    pub fn of(plan: &Plan, draft: &Draft, known: &Known<'_>) -> Result<Self, Failure> {
        let mut devices = Self {
            set_disks: plan.disks.change.clone(),
            grow_disks: plan.disks.grow.clone(),
            grow_attached: plan.disks.grow_added.clone(),
            ..Self::removing(removals(plan))
        };
        for added in &plan.disks.add {
            devices.add_disk(added, draft, known)?;
        }
        let args = nic_args(draft, known);
        for &position in &plan.nics.add {
            devices.add_nic(args[position].clone());
        }
        for changed in &plan.nics.change {
            let arg = args[changed.position].clone();
            devices.set_nics.push(NicChange { arg, nic: changed.nic.clone() });
        }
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

    fn add_disk(
        &mut self,
        added: &AddedDisk,
        draft: &Draft,
        known: &Known<'_>,
    ) -> Result<(), Failure> {
        let mut arg = draft.disks[added.position].clone();
        let is_read_only = arg.spec.read_only;
        if let Some(volume) = &added.existing {
            let label = format!("disk {}", volume.name);
            self.takes.push(Claim {
                device: Device::Disk(volume.path.clone()),
                label,
                is_read_only,
            });
            arg.source = DiskSource::Existing(volume.name.clone());
        } else {
            match &arg.source {
                DiskSource::Path => {
                    let path = arg.spec.path.display().to_string();
                    let label = format!("disk {path}");
                    self.takes.push(Claim { device: Device::Disk(path), label, is_read_only });
                }
                DiskSource::Existing(name) => return Err(missing("disk", name)),
                DiskSource::New(new) if new.image.is_empty() => {}
                DiskSource::New(new) => {
                    known.volume("image", &new.image)?;
                }
            }
        }
        self.add_disks.push(arg);
        Ok(())
    }

    fn add_nic(&mut self, arg: NicArg) {
        if let Some(mac) = arg.spec.mac {
            let label = format!("MAC address {mac}");
            self.takes.push(Claim {
                device: Device::Nic(mac.to_string()),
                label,
                is_read_only: false,
            });
        }
        self.add_nics.push(arg);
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
        for NicChange { arg, nic } in self.set_nics {
            let v1::Nic { bridge, vlan, .. } = resolve::nic(cluster, &arg).await?;
            hardware.set_nics.push(v1::Nic { bridge, vlan, ..nic });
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

pub fn removals(plan: &Plan) -> Vec<Removal> {
    let mut removals = Vec::new();
    for disk in &plan.disks.remove {
        removals.push(Removal {
            device: Device::Disk(disk.id.clone()),
            description: disk.line.clone(),
        });
    }
    for nic in &plan.nics.remove {
        removals
            .push(Removal { device: Device::Nic(nic.id.clone()), description: nic.line.clone() });
    }
    removals
}

/// The NICs of the file, or the one that a VM gets by default.
pub fn nic_args(draft: &Draft, known: &Known<'_>) -> Vec<NicArg> {
    let mut args = draft.nics.clone();
    if draft.wants_default_nic && known.network("default").is_ok() {
        let mut spec = NicSpec::on(NicArg::UNRESOLVED_BRIDGE);
        spec.options.model = draft.os.map(|it| it.devices().1).unwrap_or_default();
        args.push(NicArg { has_model: true, network: Some("default".into()), spec });
    }
    args
}

#[cfg(test)]
mod tests {
    use bellwether_types::vm::DiskSpec;

    use super::super::file::from_text;
    use super::super::translate;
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
        let id = "00000000-0000-7000-8000-000000000009".into();
        let vm = v1::Vm { id, spec: Some(is), ..Default::default() };
        let wanted = from_text(&format!(
            "[[vms]]\nname = \"web\"\nmemory = 64\nkernel = \"/k\"\nnics = [{nics}]"
        ));
        translate::plan(&wanted.unwrap().vms[0].0, None, &vm, &known).unwrap().lines.devices.0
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
        let vm = v1::Vm { spec: Some(is), ..Default::default() };
        let plan = translate::plan(&wanted.unwrap().vms[0].0, None, &vm, &known);
        plan.ok().map(|it| it.lines.devices.0)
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
