//! Answers the requests for what VMs and nodes use now.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_core::readiness::Protection;
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::NodeId;
use futures::{StreamExt, stream};

use super::protection::{NAMED_MAX, Protections};
use super::{Usage, poll};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::scope::Scope;
use crate::scope::listing::{COMPLETE_LISTS, PAGES, run_listing, scan};

pub async fn of_vms(
    controller: &Arc<Controller>,
    scope: &Scope,
    v1::ListVmLoadRequest { vms: names }: v1::ListVmLoadRequest,
) -> Result<BoxStream<v1::VmLoad>, Error> {
    if names.len() > NAMED_MAX {
        return Err(Error::invalid(format!("name at most {NAMED_MAX} VMs, or none to get all")));
    }
    let turns = if names.is_empty() { &COMPLETE_LISTS } else { &PAGES };
    let shared = Arc::clone(controller);
    let loads = run_listing(controller, scope, turns, move |controller, scope| {
        let (protections, since_ms) = (Protections::new(&shared), poll::fresh_since_ms(controller));
        let describe = |state: &State, vm: &Vm| v1::VmLoad {
            protection: Some(protections.describe(scope, state, vm)),
            ..measured(controller, vm, since_ms)
        };
        let mut loads = Vec::new();
        if names.is_empty() {
            scan(controller, scope, |state, vms| {
                loads.extend(vms.iter().map(|vm| describe(state, vm)))
            });
        }
        for name in &names {
            let state = controller.state();
            loads.extend(scope.find_vm(&state, name).map(|vm| describe(&state, vm)));
        }
        loads
    });
    Ok(stream::iter(loads.await?).map(Ok).boxed())
}

fn measured(controller: &Controller, vm: &Vm, since_ms: u64) -> v1::VmLoad {
    let mut load =
        v1::VmLoad { vm: vm.spec.name.clone(), vm_id: vm.id.to_string(), ..Default::default() };
    let counters = controller.part::<Usage>().counters.lock();
    if vm.runs_on().is_some()
        && let Some(usage) = counters.vms.get(&vm.id)
        && let Some(sample) = usage.sample
        && usage.last.at_ms >= since_ms
    {
        load.usage = Some(sample.message(usage.last.at_ms));
        load.uptime_s = Some(controller.clock.now_ms().saturating_sub(sample.started_ms) / 1_000);
    }
    load
}

pub async fn of_nodes(controller: &Arc<Controller>) -> Result<v1::ListNodeLoadReply, Error> {
    let shared = Arc::clone(controller);
    run_listing(controller, &Scope::unlimited(), &COMPLETE_LISTS, move |controller, scope| {
        let mut loads = measured_nodes(controller);
        let protections = Protections::new(&shared);
        scan(controller, scope, |state, vms| {
            for vm in vms {
                let Some(load) = vm.runs_on().and_then(|it| loads.get_mut(&it)) else { continue };
                let status = protections.status(state, vm, Protection::Failover);
                if let Some(is_ready) = status.is_ready_if_configured() {
                    load.vms_protected += 1;
                    load.vms_failover_ready += u64::from(is_ready);
                }
            }
        });
        v1::ListNodeLoadReply { nodes: loads.into_values().collect() }
    })
    .await
}

fn measured_nodes(controller: &Controller) -> BTreeMap<NodeId, v1::NodeLoad> {
    let (state, since_ms) = (controller.state(), poll::fresh_since_ms(controller));
    let counters = controller.part::<Usage>().counters.lock();
    let mut loads = BTreeMap::new();
    for node in state.nodes.values() {
        let mut load = v1::NodeLoad { node: node.name.clone(), ..Default::default() };
        if node.is_online()
            && let Some(usage) = counters.nodes.get(&node.id)
            && let Some(sample) = usage.sample
            && usage.at_ms >= since_ms
        {
            load.usage = Some(sample.message(usage.at_ms));
            load.uptime_s = Some(usage.last.at_us / 1_000_000);
            load.memory_total_bytes = Some(usage.last.memory_bytes);
        }
        loads.insert(node.id, load);
    }
    loads
}
