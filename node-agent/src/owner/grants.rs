//! The resources that a jailed VMM may access. Each grant is written before the command that needs it.
//!
//! Only the leader's commands widen the grants. What a VMM says, in a reply or in a state file, can only narrow them.
//! The grants are kept only in the VMM's `grants.json`, so an agent that adopts the VMM continues from that file.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_agent_steps::{Code, Failure};
use bellwether_broker::tcp::Ports;
use bellwether_broker::{DiskGrant, Grants, NicGrant, RunnerGrant, vmm_files};
use bellwether_claim::claim_path;
use bellwether_proto::v1;
use bellwether_proto::v1::mirror_disk_request::Verb;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::vm::{DiskSpec, NicSpec};
use bellwether_types::{Epoch, Mac, VmId};

use super::files::on_storage;
use super::start::Start;
use super::{Body, VmHost};
use crate::node::Node;

/// The longest that the VM's other commands wait while the target of a disk move is examined.
const TARGET_TIMEOUT: Duration = Duration::from_secs(5);
const KEY_TIMEOUT: Duration = Duration::from_secs(5);

/// Disks and NICs that a VMM is to be granted, such as those that the leader requests in a hotplug.
#[derive(Clone, Debug, Default)]
pub struct Devices {
    pub disks: Vec<DiskSpec>,
    pub nics: Vec<NicSpec>,
}

impl TryFrom<v1::Devices> for Devices {
    type Error = bellwether_proto::ConvertError;

    fn try_from(devices: v1::Devices) -> Result<Self, Self::Error> {
        Ok(Self {
            disks: devices.disks.into_iter().map(DiskSpec::try_from).collect::<Result<_, _>>()?,
            nics: devices.nics.into_iter().map(NicSpec::try_from).collect::<Result<_, _>>()?,
        })
    }
}

/// Fails if any of `paths` is one of the cluster's own files. Call this before a running VMM opens them as disks,
/// whether or not the VMM is jailed.
pub(super) async fn check_disks(host: &VmHost, paths: Vec<PathBuf>) -> Result<(), Failure> {
    let Some(storage) = host.node.session.storage() else {
        return Err(Failure::failed(Code::Unavailable, "the node has not registered yet; retry"));
    };
    let own = host.node.own_files.clone();
    let root = storage.clone();
    let check = move || Ok(paths.iter().try_for_each(|path| own.check("disk", path, &root)));
    let checked = on_storage(&storage, check).await?;
    checked.map_err(|problem| Failure::failed(Code::FailedPrecondition, problem.to_string()))
}

/// Gives the VMM the keys of these disks. Call it before the VMM opens them, whether or not it is jailed.
pub(super) async fn give_keys(host: &VmHost, disks: &[DiskSpec]) -> Result<(), Failure> {
    let refused = |text| Failure::failed(Code::FailedPrecondition, text);
    for disk in disks.iter().filter(|disk| is_encrypted(&disk.path)) {
        let keys = host.node.keys.clone();
        let path = disk.path.clone();
        let loaded = on_storage(&disk.path, move || Ok(keys.load(&path))).await?;
        let Some(key) = loaded.map_err(|error| refused(error.to_string()))? else { continue };
        let mut request = tonic::Request::new(v1::DiskKey { key: key.passphrase() });
        request.set_timeout(host.node.allow(KEY_TIMEOUT));
        let added = host.connection()?.keys_client().add_key(request).await;
        if let Err(status) = added {
            if status.code() == tonic::Code::Unimplemented {
                let text = "its VMM has an earlier release, without encryption; migrate or restart the VM first";
                return Err(refused(text.to_owned()));
            }
            let text = format!("give the VMM a disk's key: {}; try again", status.message());
            return Err(refused(text));
        }
    }
    Ok(())
}

/// The grants of a VMM that is about to start.
pub(super) fn initial(node: &Node, vm: VmId, epoch: Epoch, start: &Start<'_>) -> Grants {
    let Start { prepare, spec, after_hotplug, by_owner, .. } = start;
    let home = node.runtime.home(vm, epoch);
    let storage = prepare.storage.as_path();
    let runner = RunnerGrant {
        vm_id: vm,
        node: node.id,
        boot_id: node.boot_id,
        claim: claim_path(storage, vm),
        epoch_max: epoch.0,
        pause_ms: prepare.pause_ms,
        lease_page: home.lease_page(),
        by_owner: by_owner.clone(),
    };
    let mut grants = Grants { runner: Some(runner), keys_of: vec![vm], ..Grants::default() };
    grants.tpm = spec.options.hardware.tpm;
    add(&mut grants, vm, &after_hotplug.disks, &after_hotplug.nics);
    add(&mut grants, vm, &spec.disks, &spec.nics);
    let boot_files: Vec<_> = spec.kernel.iter().chain(&spec.initrd).cloned().collect();
    grants.files = vmm_files(storage, home.dir(), vm, &grants.disks, &boot_files);
    grants
}

/// Allows the VMM to take the claim under `epoch`. A claim back needs this, because it raises the epoch.
pub(super) fn allow_epoch(host: &VmHost, epoch: Epoch) -> Result<(), Failure> {
    update(host, |grants| {
        if let Some(runner) = &mut grants.runner {
            runner.epoch_max = runner.epoch_max.max(epoch.0);
        }
    })
}

/// Sets the address and ports on which the VMM may listen for a migration.
pub(super) fn set_listen(host: &VmHost, ports: Option<Ports>) -> Result<(), Failure> {
    update(host, |grants| grants.listen = ports)
}

/// Sets the destination to which the VMM may connect for a migration.
pub(super) fn set_peer(host: &VmHost, peer: Option<SocketAddr>) -> Result<(), Failure> {
    update(host, |grants| grants.peer = peer)
}

/// Withdraws the VMM's permission to connect to `peer`, unless a later migration has already set another destination.
pub(super) fn withdraw_peer(host: &VmHost, peer: SocketAddr) -> Result<(), Failure> {
    update(host, |grants| {
        if grants.peer == Some(peer) {
            grants.peer = None;
        }
    })
}

/// Grants the devices of a hotplug. Devices that are to be removed stay granted, because the guest may not release
/// them.
pub(super) async fn allow_devices(host: &VmHost, wanted: &Devices) -> Result<(), Failure> {
    check_disks(host, wanted.disks.iter().map(|disk| disk.path.clone()).collect()).await?;
    give_keys(host, &wanted.disks).await?;
    update(host, |grants| add(grants, host.vm, &wanted.disks, &wanted.nics))
}

/// After a hotplug, withdraws the grants for the devices that the VMM reports as removed, so that the VMM cannot reopen
/// them. This does not close descriptors: a compromised VMM can keep one until it exits, even if another VM gets the
/// disk.
pub(super) fn withdraw_devices(host: &VmHost, has: &v1::PlugReply) -> Result<(), Failure> {
    update(host, |grants| withdraw(grants, has))
}

/// Grants the VMM access to the target file of a disk move, before the copy starts. Only the move's first request
/// examines the file, so that later requests are not delayed if the storage hangs.
pub(super) async fn allow_target(
    host: &VmHost,
    request: &v1::MirrorDiskRequest,
) -> Result<(), Failure> {
    let mut allowed = host.move_target.lock().await;
    if *allowed == request.to || request.verb() != Verb::Copy {
        return Ok(());
    }
    let target = Devices { disks: vec![DiskSpec::raw(&request.to)], nics: Vec::new() };
    unless_hung(TARGET_TIMEOUT, &request.to, allow_devices(host, &target)).await?;
    allowed.clone_from(&request.to);
    Ok(())
}

/// Runs `check` with a timeout. A timeout is reported as a definite failure of the disk move. Reporting an unknown
/// outcome would make the leader retry for as long as the storage hangs.
async fn unless_hung(
    timeout: Duration,
    target: &str,
    check: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    if let Ok(checked) = tokio::time::timeout(timeout, check).await {
        return checked;
    }
    let text = format!(
        "cannot examine `{target}`: a storage has not answered for {} s; check its mount on this node",
        timeout.as_secs()
    );
    Err(Failure::failed(Code::FailedPrecondition, text))
}

/// Called after a disk move has switched to its target or was aborted. Withdraws the grant for whichever file is no
/// longer needed, unless the VMM still lists that file as a disk.
pub(super) fn withdraw_unused(
    host: &VmHost,
    request: &v1::MirrorDiskRequest,
    reply: &v1::MirrorDiskReply,
) -> Result<(), Failure> {
    let unused = match request.verb() {
        Verb::Copy => return Ok(()),
        Verb::Switch => Path::new(&request.from),
        Verb::Abort => Path::new(&request.to),
    };
    let is_used = reply.disks.iter().any(|path| Path::new(path) == unused);
    update(host, |grants| grants.disks.retain(|disk| is_used || disk.path != unused))
}

fn add(grants: &mut Grants, vm: VmId, disks: &[DiskSpec], nics: &[NicSpec]) {
    for disk in disks {
        let grant = DiskGrant { path: disk.path.clone(), read_only: disk.read_only };
        match grants.disks.iter_mut().find(|known| known.path == grant.path) {
            Some(known) => *known = grant,
            None => grants.disks.push(grant),
        }
    }
    for (index, nic) in (0..=u8::MAX).zip(nics) {
        // The grant must contain the MAC address that the VMM will assign to the NIC.
        let grant = NicGrant::of(&nic.clone().named_at(vm, index));
        if !grants.nics.contains(&grant) {
            grants.nics.push(grant);
        }
    }
}

fn withdraw(grants: &mut Grants, has: &v1::PlugReply) {
    grants.disks.retain(|disk| has.disks.iter().any(|path| disk.path == Path::new(path)));
    grants.nics.retain(|nic| has.nics.iter().any(|mac| mac.parse::<Mac>().ok() == nic.mac));
}

/// Changes the grants file. Does nothing for a VMM that is not jailed.
fn update(host: &VmHost, change: impl FnOnce(&mut Grants)) -> Result<(), Failure> {
    let Some(home) = host.body.as_ref().map(Body::home) else { return Ok(()) };
    if !home.is_jailed() {
        return Ok(());
    }
    let before = Grants::load(&home.grants()).map_err(unwritable)?;
    let mut grants = before.clone();
    change(&mut grants);
    if grants == before {
        return Ok(());
    }
    follow_disks(&mut grants, &before.disks, home.dir());
    grants.save(&home.grants()).map_err(unwritable)
}

/// Replaces the grants for the auxiliary files of the `old` disks with those for the current disks.
fn follow_disks(grants: &mut Grants, old: &[DiskGrant], home: &Path) {
    let Some(runner) = &grants.runner else { return };
    let Some(storage) = runner.claim.parent().and_then(Path::parent) else { return };
    let files = |disks: &[DiskGrant]| vmm_files(storage, home, runner.vm_id, disks, &[]);
    let old = files(old);
    let new = files(&grants.disks);
    grants.files.retain(|file| !old.contains(file));
    grants.files.extend(new);
}

fn unwritable(error: io::Error) -> Failure {
    let text = format!("write the VMM's grants: {error}; check the free space of `runtime_dir`");
    Failure::failed(Code::Unavailable, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm() -> VmId {
        VmId::from_uuid(uuid::Uuid::from_u128(1))
    }

    fn reply(disks: &[&str], nics: u8) -> v1::PlugReply {
        v1::PlugReply {
            disks: disks.iter().map(|path| (*path).to_owned()).collect(),
            nics: (0..nics).map(|index| Mac::of(vm(), index).to_string()).collect(),
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn a_target_that_hangs_is_refused_and_not_retried() {
        let hung = unless_hung(Duration::ZERO, "/s/a", std::future::pending()).await.unwrap_err();
        assert_eq!((hung.status.code, hung.unknown), (Code::FailedPrecondition, false));
    }

    #[test]
    fn vmm_reply_can_withdraw_grants_but_never_adds_any() {
        let mut grants = Grants::default();
        let disks = [DiskSpec::raw("/s/a"), DiskSpec::raw("/s/b")];
        let nics = [NicSpec::on("br0"), NicSpec::on("br1")];
        add(&mut grants, vm(), &disks, &nics);
        let all = grants.clone();
        add(&mut grants, vm(), &disks[..1], &nics[..1]);
        withdraw(&mut grants, &reply(&["/s/a", "/s/b"], 2));
        assert_eq!(grants, all, "the guest has released nothing yet");
        withdraw(&mut grants, &reply(&["/s/a", "/s/other"], 1));
        assert_eq!((&grants.disks[..], &grants.nics[..]), (&all.disks[..1], &all.nics[..1]));
    }
}
