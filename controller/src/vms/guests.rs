//! Sends each running VM its guest settings and its CPU weight and limit, collects what the guests report, and logs
//! lost heartbeats and overdue thaws. It also records what a VMM says of its application and its machine, and tells a
//! VMM that is smaller than its specification to grow.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::vm::monitor::Verdict;
use bellwether_core::vm::profile::ProfileChange;
use bellwether_core::{Node, State, Vm, version};
use bellwether_proto::v1;
use bellwether_proto::v1::host_guests_client::HostGuestsClient;
use bellwether_types::capability::GUEST_SERVICES;
use bellwether_types::text::shorten;
use bellwether_types::{Epoch, NodeId, RestartPolicy, VmId};
use sha2::{Digest, Sha256};

use crate::base::agents::{self, within};
use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::jobs::BackgroundJobs;
use crate::base::links::Use;

const INTERVAL: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(10);
/// Keeps a call below gRPC's limit of 4 MiB, even if each VM has the maximum number of key-value pairs for its guest.
const VMS_PER_CALL: usize = 32;

pub async fn reconcile_guests(controller: Arc<Controller>) {
    let mut jobs = BackgroundJobs::default();
    loop {
        jobs.run(nodes_with_guests(&controller), |node| {
            let controller = Arc::clone(&controller);
            async move { try_sync(&controller, node, None).await }
        });
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Sends one VM its guest settings and CPU share at once, without waiting for the periodic update. If this fails, the
/// next periodic update sends them.
pub async fn sync_now(controller: &Controller, id: VmId) {
    let node = controller.state().vms.get(&id).and_then(|vm| Some(vm.place.runner()?.node));
    if let Some(node) = node {
        try_sync(controller, node, Some(id)).await;
    }
}

pub fn cpu_share(vm: &Vm) -> v1::CpuShare {
    v1::CpuShare { weight: vm.profile.cpu_weight, limit_percent: vm.profile.cpu_limit_percent }
}

/// The VM generation ID that the guest sees. `None` while the cluster does not record rollbacks: each VMM then takes a
/// random ID, so that the guest misses none. Every release must compute the same ID.
pub fn generation_id(state: &State, vm: &Vm) -> Option<Vec<u8>> {
    let seed = vm.profile.generation_seed.to_le_bytes();
    let hash = Sha256::new().chain_update(vm.id.to_string()).chain_update(seed).finalize();
    if state.version >= version::GUESTS { Some(hash[..16].to_vec()) } else { None }
}

async fn try_sync(controller: &Controller, node: NodeId, only: Option<VmId>) {
    if let Err(status) = sync(controller, node, only).await {
        tracing::debug!(node_id = node.0, error = status.message(), "cannot query guests");
    }
}

/// Returns the online nodes that run VMs and support guest services. Also drops the cached reports of guests that no
/// longer run.
fn nodes_with_guests(controller: &Controller) -> Vec<NodeId> {
    let state = controller.state();
    let runs = |id: &VmId| state.vms.get(id).is_some_and(|vm| vm.place.runner().is_some());
    controller.inventory.lock().guests.retain(|id, _| runs(id));
    let serves = |node: &&Node| node.is_online() && node.capabilities.contains(GUEST_SERVICES);
    let nodes = state.nodes.values().filter(serves).map(|node| node.id);
    nodes.filter(|node| state.vms_of(*node).next().is_some()).collect()
}

async fn sync(controller: &Controller, id: NodeId, only: Option<VmId>) -> Result<(), Error> {
    let (channel, guests) = {
        let (state, now) = (controller.state(), controller.clock.now_ms());
        let Some(node) = state.nodes.get(&id) else { return Ok(()) };
        let vms = state.vms_of(id).filter(|vm| only.is_none_or(|only| only == vm.id));
        let guests: Vec<_> = vms.filter_map(|vm| settings(&state, vm, now)).collect();
        (controller.links.host(node, Use::Bulk).map_err(Error::unavailable)?, guests)
    };
    let mut client = HostGuestsClient::new(channel);
    for batch in guests.chunks(VMS_PER_CALL) {
        let request = v1::SyncGuestsRequest {
            guests: batch.iter().map(|(_, _, settings, _)| settings.clone()).collect(),
            cpu: batch.iter().map(|(vm, _, _, cpu)| (vm.to_string(), *cpu)).collect(),
        };
        let mut reply = client.sync_guests(within(TIMEOUT, request.clone())).await?.into_inner();
        let (small, mut has_grown) = (too_small(&controller.state(), &reply.guests), false);
        for vm in small {
            match agents::adjust(controller, &vm, None).await {
                Ok(_) => has_grown = true,
                Err(status) => {
                    tracing::warn!(vm_id = %vm.id, error = status.message(), "cannot add vCPUs or memory yet");
                }
            }
        }
        if has_grown {
            reply = client.sync_guests(within(TIMEOUT, request)).await?.into_inner();
        }
        for change in note(controller, batch, reply.guests) {
            commit(controller, change).await?;
        }
    }
    Ok(())
}

fn too_small(state: &State, answers: &BTreeMap<String, v1::GuestInfo>) -> Vec<Vm> {
    let check = |(id, info): (&String, &v1::GuestInfo)| {
        let (vm, has) = (state.vms.get(&id.parse().ok()?)?, info.machine?);
        let is_small = has.vcpus < vm.spec.vcpus || has.memory_mib < vm.spec.memory_mib;
        if is_small && state.blocking_task(vm).is_none() { Some(vm.clone()) } else { None }
    };
    answers.iter().filter_map(check).collect()
}

fn application_change(vm: &Vm, epoch: Epoch, info: &v1::GuestInfo) -> Option<ProfileChange> {
    let verdict = Verdict { epoch, is_healthy: info.application == "ok" };
    let detail = match &*info.application {
        "" => {
            "its VMM or agent is too old to run checks; upgrade the node, and migrate or restart the VM"
        }
        _ => &info.application_detail,
    };
    let is_new = info.application != "starting" && vm.profile.application != Some(verdict);
    if is_new {
        Some(ProfileChange::NoteApplication { verdict, detail: shorten(detail, 200) })
    } else {
        None
    }
}

fn machine_change(vm: &Vm, epoch: Epoch, info: &v1::GuestInfo) -> Option<ProfileChange> {
    if vm.task.is_some() || !vm.spec.is_revised() {
        return None;
    }
    let has = info.machine?;
    let ext = &vm.spec.ext;
    let keeps_firmware = has.keeps_firmware || ext.keeps_firmware;
    let clock_offset_minutes = has.clock_offset_minutes.unwrap_or(ext.clock_offset_minutes);
    let is_new =
        (keeps_firmware, clock_offset_minutes) != (ext.keeps_firmware, ext.clock_offset_minutes);
    if is_new {
        Some(ProfileChange::NoteMachine { epoch, keeps_firmware, clock_offset_minutes })
    } else {
        None
    }
}

type Asked = (VmId, Epoch, v1::GuestSettings, v1::CpuShare);

fn settings(state: &State, vm: &Vm, now: u64) -> Option<Asked> {
    let may_restart =
        vm.spec.restart == RestartPolicy::Restart && !state.failover_suspended(vm.id, now);
    let monitor = vm.profile.monitor.as_ref().map(|it| v1::ApplicationMonitor {
        restart: Some(it.restart && may_restart),
        ..super::monitor::message(it)
    });
    let settings = v1::GuestSettings {
        monitor,
        vm_id: vm.id.to_string(),
        values: vm.profile.values.clone(),
        heartbeat_restart_s: state.heartbeat_restart_s(vm, now),
    };
    Some((vm.id, vm.place.runner()?.epoch, settings, cpu_share(vm)))
}

/// Stores the guests' reports from `answers`. Returns the commands to commit for each guest whose heartbeat was lost or
/// has returned, or whose thaw has become overdue or no longer is.
fn note(
    controller: &Controller,
    asked: &[Asked],
    mut answers: BTreeMap<String, v1::GuestInfo>,
) -> Vec<Change> {
    let (state, mut changes) = (controller.state(), Vec::new());
    for (id, epoch, settings, _) in asked {
        let Some((vm, info)) = state.vms.get(id).zip(answers.remove(&settings.vm_id)) else {
            continue;
        };
        let lost = !vm.profile.heartbeat_lost;
        if state.blocking_task(vm).is_none() && info.heartbeat == if lost { "lost" } else { "ok" } {
            changes
                .push(Change::Profile { vm: *id, change: ProfileChange::NoteHeartbeat { lost } });
        }
        if info.thaw_overdue != vm.profile.thaw_overdue {
            let change = ProfileChange::NoteThaw { overdue: info.thaw_overdue };
            changes.push(Change::Profile { vm: *id, change });
        }
        // A verdict on a command that was replaced meanwhile does not count.
        let command = settings.monitor.as_ref().map(|it| it.command());
        let is_current =
            vm.profile.monitor.as_ref().is_some_and(|it| Some(&*it.command) == command);
        let reported = [
            if is_current { application_change(vm, *epoch, &info) } else { None },
            machine_change(vm, *epoch, &info),
        ];
        changes.extend(
            reported.into_iter().flatten().map(|change| Change::Profile { vm: *id, change }),
        );
        let before = controller.inventory.lock().guests.insert(*id, (*epoch, info.clone()));
        if before.is_none_or(|(_, before)| before != info) {
            controller.note_volatile_change();
        }
    }
    changes
}
