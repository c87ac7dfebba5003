//! An administrator who creates and deletes networks, volumes and VMs while the faults happen, in every fourth seed.
//!
//! Its requests are random and often wrong, and their outcomes may be unknown. The oracle checks that a refusal has
//! no effect, that no address is assigned twice, and that no VM refers to an unfinished or deleted volume. When the
//! faults have ended, every network must have a gateway on an online node.

use bellwether_core::access::auth::Secret;
use bellwether_core::command::Change;
use bellwether_core::network::address_filter::AddressException;
use bellwether_core::network::{Network, Overlay, PortForward};
use bellwether_core::recovery::RecoveryChange;
use bellwether_core::storage::catalog::{
    CatalogChange, CopiedAt, Finished, Volume, VolumeKind, VolumeState,
};
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::vm::profile::{DiskCheckpoint, Profile, ProfileChange};
use bellwether_core::{Outcome, State, TaskKind, Vm, version};
use bellwether_types::vm::{DiskSpec, NicSpec, Spec, VmOptions, VmSpec};
use bellwether_types::{Arbiter, RestartPolicy, VmId, VmRules};

use crate::admin::{self, AdminReply, HOST};
use crate::kernel::MS;
use crate::rng::Rng;
use crate::wire::ApiCall;
use crate::world::Shared;

/// The name prefix of the VMs that this module creates. They are never started.
const PREFIX: &str = "provisioned-";
const NETWORKS: [&str; 2] = ["front", "back"];
pub const VOLUME_BYTES: u64 = 1 << 20;

pub fn takes_part(seed: u64) -> bool {
    seed % 4 == 3
}

/// Sends requests until `until_ms`, on a cluster whose hosts all have the current release.
pub async fn run(world: Shared, until_ms: u64) {
    let hosts = 1..=world.cluster.nodes.max(world.cluster.controllers);
    world.installed.borrow_mut().extend(hosts.map(|host| (host, version::LATEST)));
    send(world, until_ms, "provisioning", request).await;
}

/// Sends the requests that `request` generates. Each one that changes the state is counted in the coverage table, under
/// `group`.
pub async fn send(
    world: Shared,
    until_ms: u64,
    group: &'static str,
    request: fn(&State, &mut Rng) -> Option<(&'static str, Change)>,
) {
    let mut rng = world.rng(group);
    while world.kernel.now() < until_ms * MS {
        let next = world.committed(|state| {
            (state.version >= version::CATALOG).then(|| request(state, &mut rng))
        });
        if let Some((name, change)) = next.flatten() {
            let reply = admin::ask(&world, ApiCall::Change(change)).await;
            if matches!(reply, AdminReply::Done(outcome) if outcome != Outcome::Unchanged) {
                world.hit(group, name);
            }
        }
        world.sleep(HOST, rng.within(50, 600) * MS).await;
    }
}

/// Describes a network or disk that has not converged, if any.
pub fn why_not_converged(state: &State) -> Option<String> {
    let is_served = |overlay: &Overlay| {
        overlay.gateway.and_then(|node| state.nodes.get(&node)).is_some_and(|node| node.is_online())
    };
    let mut networks = state.catalog.networks.iter();
    let unserved = networks.find(|(_, network)| !network.overlay.as_ref().is_none_or(is_served));
    unserved
        .map(|(name, _)| format!("network {name} has no gateway"))
        .or_else(|| crate::disk_move::why_not_converged(state))
}

pub fn any_volume(state: &State, rng: &mut Rng) -> Option<String> {
    rng.pick(&Vec::from_iter(state.catalog.volumes.keys())).copied().cloned()
}

/// Picks a random VM among those that this module has created.
pub fn any_vm<'a>(state: &'a State, rng: &mut Rng) -> Option<&'a Vm> {
    let vms = Vec::from_iter(state.vms.values().filter(|vm| vm.spec.name.starts_with(PREFIX)));
    rng.pick(&vms).copied()
}

fn request(state: &State, rng: &mut Rng) -> Option<(&'static str, Change)> {
    let index = rng.index(NETWORKS.len());
    let name = NETWORKS[index].to_owned();
    let (path, vm) = (any_volume(state, rng), any_vm(state, rng));
    let catalog = |name, change| Some((name, Change::Catalog(change)));
    let can_encrypt = state.version >= version::ENCRYPTION;
    match rng.below(14) {
        0 => catalog(
            "create-network",
            CatalogChange::CreateNetwork { name, network: network(index)? },
        ),
        1 => catalog("delete-network", CatalogChange::DeleteNetwork { name }),
        2 | 3 => catalog("add-volume", new_volume(rng)),
        4 => catalog("delete-volume", CatalogChange::DeleteVolume { path: path? }),
        5 => catalog("forget-volume", CatalogChange::ForgetVolume { path: path? }),
        6 => {
            let port = 8_000 + u16::try_from(rng.below(4)).ok()?;
            if port == 8_000 && state.version >= version::ADDRESS_FILTER {
                let addresses = format!("10.88.{index}.4").parse().ok()?;
                let exceptions = vec![AddressException { vm: vm?.id, addresses }];
                let change = CatalogChange::SetAddressFilter { name, is_on: true, exceptions };
                return catalog("filter-addresses", change);
            }
            let forward = PortForward { is_udp: false, port, vm: vm?.id, to_port: 80 };
            catalog("forward", CatalogChange::AddForward { name, forward })
        }
        7 | 8 => Some(("provision", provision(rng, state.network(&name).ok()?, path?, vm))),
        9 => {
            let request =
                TaskRequest { vm: vm?.id, kind: TaskKind::Delete, node: None, by: "admin".into() };
            // A VM with checkpoints refuses a plain deletion.
            if vm?.profile.checkpoints.is_empty() {
                return Some(("delete-vm", Change::BeginTask(request)));
            }
            let disks = vm?.spec.disks.iter().map(|it| it.path.display().to_string()).collect();
            Some(("delete-vm", Change::Purge { request, disks }))
        }
        10 if can_encrypt => {
            let key = Secret(rng.below(3).to_le_bytes().repeat(4));
            Some((
                "recovery-key",
                Change::Recovery(RecoveryChange::SetKey { key, by: "admin".into() }),
            ))
        }
        11 if can_encrypt => {
            let encrypt = state.catalog.encrypting.is_empty();
            catalog("encrypt", CatalogChange::SetEncryption { name: "default".into(), encrypt })
        }
        _ => checkpoint(rng, vm?, path?),
    }
}

/// A network with a small subnet, so that its addresses run out.
fn network(index: usize) -> Option<Network> {
    let overlay = Overlay::new(true, format!("10.88.{index}.0/29").parse().ok()?, None, 1_450).ok();
    Some(Network { overlay, ..Default::default() })
}

fn new_volume(rng: &mut Rng) -> CatalogChange {
    let name = format!("volume-{:x}", rng.next());
    let kind = if rng.permille(600) { VolumeKind::Disk } else { VolumeKind::Snapshot };
    let path = format!("/s/disks/{name}.raw");
    let (storage, state, source) = ("default".into(), VolumeState::Creating, String::new());
    let (bytes, pool) = (VOLUME_BYTES, String::new());
    let volume = Volume {
        name,
        kind,
        storage,
        bytes,
        state,
        created_at: 0,
        source,
        pool,
        peak_bytes: 0,
        is_from_host: false,
        exported_vm: None,
        has_large_sectors: false,
        export_number: None,
    };
    CatalogChange::AddVolume { path, volume }
}

fn provision(rng: &mut Rng, network: &Network, path: String, source: Option<&Vm>) -> Change {
    let spec = Spec::from(VmSpec {
        name: format!("{PREFIX}{:x}", rng.next()),
        vcpus: 1,
        memory_mib: 64,
        kernel: None,
        initrd: None,
        cmdline: String::new(),
        disks: vec![DiskSpec::raw(&path)],
        nics: vec![NicSpec::on(&network.bridge)],
        possible_owners: Default::default(),
        priority: 0,
        restart: RestartPolicy::Restart,
        options: VmOptions::default(),
    });
    Change::Provision {
        id: VmId::from_uuid(rng.uuid()),
        spec,
        rules: VmRules::default(),
        arbiter: Arbiter::Storage,
        profile: Profile::default(),
        volumes: Finished::from([(path, VOLUME_BYTES)]),
        copied: source.map(|vm| CopiedAt { vm: vm.id, epoch: vm.epoch }),
    }
}

/// The next step in the life of a checkpoint of a stopped VM.
fn checkpoint(rng: &mut Rng, vm: &Vm, copy: String) -> Option<(&'static str, Change)> {
    let name = "before".to_owned();
    let (step, change) = match (vm.profile.checkpoint(&name), &vm.profile.reverting) {
        (None, _) => {
            let copies = [(vm.spec.disks.first()?.path.display().to_string(), copy.clone())].into();
            let checkpoint =
                DiskCheckpoint { name, at: 0, by: "admin".into(), copies, ..Default::default() };
            let volumes = Finished::from([(copy, VOLUME_BYTES)]);
            ("checkpoint", ProfileChange::AddCheckpoint { checkpoint, epoch: vm.epoch, volumes })
        }
        (Some(_), Some(_)) => ("end-revert", ProfileChange::EndRevert { name }),
        (Some(_), None) if rng.permille(500) => {
            ("begin-revert", ProfileChange::BeginRevert { name })
        }
        (Some(_), None) => ("delete-checkpoint", ProfileChange::DeleteCheckpoint { name }),
    };
    Some((step, Change::Profile { vm: vm.id, change }))
}
