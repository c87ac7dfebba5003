//! The part of `bell setup` and `bell join` that gives this host's disks to managed Ceph.

use std::path::{Path, PathBuf};

use bellwether_ceph::device::Device;
use bellwether_ceph::{Error, host};
use bellwether_member::MemberRole::Agent;
use bellwether_proto::v1;
use bellwether_types::ceph::DEFAULT_DIR;
use bellwether_types::network::Cidr;

use super::checks::Problems;
use super::host::{Host, Layout};
use super::not_ready::NotReady;
use super::run::Run;
use crate::args::{HostArgs, SetupArgs};
use crate::client::Cluster;
use crate::commands::{ceph, storage};
use crate::exit::{Exit, Failure};

fn refused(error: Error) -> Failure {
    Failure::new(Exit::Conflict, error.to_string())
}

fn mount_point(layout: &Layout) -> PathBuf {
    layout.base.join("cephfs")
}

/// Checks that this host can use Ceph, and the given devices.
pub fn check(host: &Host, args: &HostArgs, network: Option<Cidr>, problems: &mut Problems) {
    let dir = host.layout.ceph_dir();
    problems.check(dir.check_host().map_err(refused));
    problems.check(host::address(network, host.address).map_err(refused));
    for name in &args.ceph_disk {
        let checked =
            Device::at(name.as_ref()).and_then(|it| dir.check_device(&it, may_erase(args, name)));
        problems.check(checked.map_err(refused));
    }
    for name in args.erase.iter().filter(|it| !args.ceph_disk.iter().any(|disk| is_same(disk, it)))
    {
        problems.check::<()>(Err(Failure::usage(format!("--erase {name} names no --ceph-disk"))
            .remedy("give the same device twice")));
    }
}

/// Refuses the devices that only the cluster can judge, because they may be one of its OSDs or a disk of a VM.
pub fn check_joining(host: &Host, args: &HostArgs) -> Result<(), Failure> {
    let dir = host.layout.ceph_dir();
    let devices = args.ceph_disk.iter().flat_map(|it| Device::at(it.as_ref()));
    for device in devices.filter(|it| matches!(dir.check_device(it, true), Ok(None))) {
        let why = match device.label().map_err(refused)? {
            Some(label) if label.is_bluestore => "it holds an OSD, which this cluster may need",
            _ if host.is_finished(&[Agent]) => "this host has already joined",
            _ => continue,
        };
        let path = device.path.display();
        let remedy = format!(
            "omit --ceph-disk, and then run `bell storage ceph add-disk {} {path}`",
            host.name
        );
        return Err(super::conflict(format!("`bell join` cannot add {path}: {why}"), remedy));
    }
    Ok(())
}

fn is_same(a: &str, b: &str) -> bool {
    a == b || Device::at(a.as_ref()).is_ok_and(|a| Device::at(b.as_ref()).is_ok_and(|b| a == b))
}

fn may_erase(args: &HostArgs, name: &str) -> bool {
    args.erase.iter().any(|it| is_same(it, name))
}

/// Creates Ceph on the first host, and moves the default storage there. Returns the storage's path.
pub async fn create(
    run: &mut Run<'_>,
    cluster: &Cluster,
    args: &SetupArgs,
    storage: &str,
) -> Result<String, Failure> {
    // Undoing the cluster would lose the keys to Ceph's data.
    run.keep();
    let path = mount_point(&run.host.layout);
    for device in &args.host.ceph_disk {
        run.session.output.note(&format!("Adding {device} to Ceph"));
        let request = v1::AddCephDiskRequest {
            node: run.host.name.clone(),
            device: device.clone(),
            erase: if may_erase(&args.host, device) { device.clone() } else { String::new() },
            network: args.ceph_network.map(|it| it.to_string()).unwrap_or_default(),
            path: path.display().to_string(),
            without_storage: true,
            ..Default::default()
        };
        ceph::add(run.session, cluster, &request).await?;
    }
    let default = path.join(DEFAULT_DIR).display().to_string();
    if storage != default {
        storage::run_move(run.session, cluster, default.clone()).await?;
    }
    Ok(default)
}

/// Refuses `--ceph-disk` on a cluster that was set up with another storage.
pub fn check_is_on_ceph(layout: &Layout, storage: &str) -> Result<(), Failure> {
    if Path::new(storage).starts_with(mount_point(layout)) {
        return Ok(());
    }
    Err(super::conflict(
        "this host is already set up with another storage",
        "add Ceph to it with `bell storage ceph add-disk`",
    ))
}

/// Marks a joining host as one that uses managed Ceph, before its agent starts.
pub fn prepare(layout: &Layout, is_witness: bool) -> Result<(), Failure> {
    let dir = layout.ceph_dir();
    dir.create()
        .and_then(|()| if is_witness { dir.mark_as_witness() } else { Ok(()) })
        .map_err(refused)
}

/// Labels the devices of a host that has joined, and waits until its agent has formatted them.
pub async fn add_disks(run: &mut Run<'_>, args: &HostArgs) -> Result<(), Failure> {
    let dir = run.host.layout.ceph_dir();
    for name in &args.ceph_disk {
        run.keep();
        run.session.output.note(&format!("Adding {name} to Ceph"));
        let uuid = Device::at(name.as_ref())
            .and_then(|it| dir.reserve(&it, may_erase(args, name)))
            .map_err(refused)?;
        run.wait(Agent, async || {
            let disks = dir.disks().map_err(NotReady::CephDisks)?;
            if disks.iter().any(|it| it.uuid == uuid && it.id.is_some()) {
                Ok(())
            } else {
                Err(NotReady::Unformatted { device: name.clone() })
            }
        })
        .await?;
    }
    Ok(())
}
