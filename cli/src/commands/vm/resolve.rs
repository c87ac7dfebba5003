//! Resolves the names of managed disks, networks and nodes for a VM's specification.

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::vm::NicSpec;
use bellwether_types::vm::settings::{Home, Values};

use super::get_to;
use crate::client::{Cluster, Networks};
use crate::commands::disk::volume;
use crate::commands::{Session, node};
use crate::exit::{Exit, Failure, Subject};
use crate::parse::{DiskArg, DiskSource, NicArg};
use crate::spec_file::{Draft, owner_numbers};

const DEFAULT_NETWORK: &str = "default";

/// Builds the request that creates the VM in `draft`. Disks that are still to be created have an empty path.
pub async fn create_request(
    session: &Session<'_>,
    cluster: &Cluster,
    draft: &Draft,
) -> Result<v1::CreateVmRequest, Failure> {
    let mut spec = v1::VmSpec::from(&draft.spec);
    if !draft.owners.is_empty() {
        spec.possible_owners = owner_numbers(&draft.owners, &node::all(cluster).await?)?;
        spec.possible_owners.sort_unstable();
        spec.possible_owners.dedup();
    }
    for arg in &draft.disks {
        spec.disks.push(disk(cluster, arg).await?);
    }
    for (cd, disk) in draft.cds() {
        let path = if cd.image.is_empty() {
            cd.path.clone()
        } else {
            image_path(cluster, &cd.image).await?
        };
        spec.disks.push(v1::Disk { path, ..(&disk).into() });
    }
    for arg in &draft.nics {
        spec.nics.push(nic(cluster, arg).await?);
    }
    if draft.os.is_some() {
        // The cluster would replace an empty bus or model with that of the operating system.
        for disk in &mut spec.disks {
            if disk.bus.is_empty() {
                disk.bus = "virtio".into();
            }
        }
        for nic in &mut spec.nics {
            if nic.model.is_empty() {
                nic.model = "virtio".into();
            }
        }
        spec.hardware.get_or_insert_default();
    }
    spec.machine_revision = draft.revision.map_or(0, |it| it.number());
    if draft.wants_default_nic {
        match find_network(cluster, DEFAULT_NETWORK).await? {
            Some(network) => spec.nics.push(on_network(&NicSpec::on(""), network)),
            None => session.output.warning(
                "There is no network `default`, so the VM gets no NIC. Add one with `bell vm nic add`; `bell network \
                 list` shows the networks.",
            ),
        }
    }
    let request = v1::CreateVmRequest {
        os: draft.os.map(|it| it.to_string()).unwrap_or_default(),
        spec: Some(spec),
        start: false,
        rules: Some(draft.rules.clone()),
        arbiter: draft.arbiter.map(|arbiter| arbiter.to_string()).unwrap_or_default(),
        pool: draft.pool.clone().unwrap_or_default(),
    };
    require_settings(cluster, &draft.spec.ext.settings).await?;
    let are_used = request.needs_revisions() || draft.edit.as_ref().is_some_and(is_revised);
    require_revisions(cluster, are_used).await.map(|()| request)
}

/// Refuses named settings that the cluster does not have yet. A leader of release 0.3 would silently ignore them.
pub async fn require_settings(cluster: &Cluster, values: &Values) -> Result<(), Failure> {
    let Some(setting) = values.newest().filter(|it| it.home == Home::Named) else { return Ok(()) };
    if crate::commands::access::current_session(cluster).await?.cluster_version < setting.version {
        let message = format!("the {} needs cluster version {}", setting.label, setting.version);
        return Err(Failure::new(Exit::Conflict, message).remedy("upgrade all controllers"));
    }
    Ok(())
}

/// Whether an edit has a setting that release 0.2 lacks.
pub fn is_revised(edit: &v1::EditVmRequest) -> bool {
    edit.monitor.is_some() || !matches!(edit.fault_tolerance(), "" | "off")
}

/// Refuses settings that a leader of release 0.2 would silently ignore.
pub async fn require_revisions(cluster: &Cluster, are_used: bool) -> Result<(), Failure> {
    let features = "--os, Secure Boot, monitors, fault tolerance and machine revisions";
    crate::commands::access::require_version(cluster, 3, features, are_used).await
}

/// Converts a disk argument to the disk in an API request, looking up a managed disk by its name. The path is empty if
/// the disk is still to be created.
pub async fn disk(cluster: &Cluster, arg: &DiskArg) -> Result<v1::Disk, Failure> {
    let DiskSource::Existing(name) = &arg.source else {
        return Ok(arg.at(arg.spec.path.display().to_string()));
    };
    let disks = managed_disks(cluster).await?;
    match disks.into_iter().find(|disk| disk.name == *name && disk.state != "deleting") {
        Some(found) => Ok(arg.at(found.path)),
        None => Err(Failure::new(
            Exit::NotFound,
            format!("there is no managed disk `{}`", excerpt(name)),
        )
        .remedy("`bell disk list` shows the disks; to create one, add size=SIZE")),
    }
}

async fn image_path(cluster: &Cluster, name: &str) -> Result<String, Failure> {
    let images = volume::all(cluster, volume::Kind::Image).await?;
    let found = images.into_iter().find(|image| image.name == name && image.state != "deleting");
    found.map(|image| image.path).ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("there is no image `{}`", excerpt(name)))
            .remedy("`bell image list` shows the images; upload an ISO with `bell image import`")
    })
}

/// Resolves the name or path of one of a VM's disks to its path. An unknown value is returned unchanged, so that the
/// cluster refuses it.
pub async fn disk_path(cluster: &Cluster, vm: &str, disk: String) -> Result<String, Failure> {
    if disk.starts_with('/') {
        return Ok(disk);
    }
    let managed = get_to(cluster, "change", vm).await?.managed_disks;
    Ok(managed.into_iter().find(|(_, name)| *name == disk).map_or(disk, |(path, _)| path))
}

pub async fn managed_disks(cluster: &Cluster) -> Result<Vec<v1::Volume>, Failure> {
    volume::all(cluster, volume::Kind::Disk).await
}

pub async fn delete_disk(cluster: &Cluster, name: &str, path: &str) -> Result<(), Failure> {
    volume::remove(cluster, volume::Kind::Disk, name, Some(path)).await
}

pub async fn nic(cluster: &Cluster, arg: &NicArg) -> Result<v1::Nic, Failure> {
    // A leader of release 0.3 would silently ignore a trunk.
    crate::commands::access::require_version(cluster, 4, "trunk NICs", arg.spec.has_trunk())
        .await?;
    let Some(name) = &arg.network else { return Ok(v1::Nic::from(&arg.spec)) };
    match find_network(cluster, name).await? {
        Some(network) => Ok(on_network(&arg.spec, network)),
        None => {
            Err(Failure::new(Exit::NotFound, format!("there is no network `{}`", excerpt(name)))
                .remedy("`bell network list` shows the networks"))
        }
    }
}

fn on_network(nic: &NicSpec, network: v1::Network) -> v1::Nic {
    v1::Nic { bridge: network.bridge, vlan: network.vlan, ..v1::Nic::from(nic) }
}

async fn find_network(cluster: &Cluster, name: &str) -> Result<Option<v1::Network>, Failure> {
    let call =
        async |mut client: Networks| client.list_networks(v1::ListNetworksRequest::default()).await;
    let reply = cluster.query("list the networks", &Subject::Cluster, call).await?;
    Ok(reply.networks.into_iter().find(|network| network.name == name))
}
