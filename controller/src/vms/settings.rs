//! A VM's settings in the shape in which clients write them.

use bellwether_proto::v1;
use bellwether_types::vm::settings::table::SMBIOS_UUID;
use bellwether_types::vm::settings::{Setting, Values};
use bellwether_types::{NodeId, VmId};

use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::lookup::find_vm;
use crate::scope::{Requester, Scope};
use crate::vms::profile::describe_vm;

pub async fn get_vm_settings(
    controller: &Controller,
    requester: &Requester,
    request: v1::VmRequest,
) -> Result<v1::VmSettings, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let state = controller.state();
    let shown = describe_vm(controller, &requester.scope, &state, &vm);
    let mut spec = shown.next_spec.or(shown.spec).unwrap_or_default();
    // The cluster adds the cloud-init seed itself, and it belongs to this VM alone.
    spec.disks.retain(|disk| disk.path != shown.seed);
    for nic in spec.nics.iter_mut().filter(|nic| nic.tap.is_empty()) {
        let mut networks = state.catalog.networks.iter();
        let found =
            networks.find(|(_, it)| it.bridge == nic.bridge && u32::from(it.vlan) == nic.vlan);
        if let Some((name, _)) =
            found.filter(|(name, _)| requester.scope.sees_network(&state, name))
        {
            (nic.network, nic.bridge, nic.vlan) = (name.clone(), String::new(), 0);
        }
    }
    // The users of a pool are not told the names of nodes.
    let node = |id: &u64| {
        if requester.scope.is_delegated() { id.to_string() } else { state.node_name(NodeId(*id)) }
    };
    let nodes = |ids: &[u64]| Some(v1::NodeNames { nodes: ids.iter().map(node).collect() });
    #[rustfmt::skip]
    let v1::VmRules {
        preferred_owners, failback, anti_affinity, start_after, restarts_max, restarts_period_s, pre_copy,
        downtime_ms, affinity,
    } = shown.rules.unwrap_or_default();
    let rules = v1::VmChanges {
        possible_owners: nodes(&spec.possible_owners),
        priority: Some(spec.priority),
        restart: spec.restart.clone(),
        preferred_owners: nodes(&preferred_owners),
        failback,
        anti_affinity: Some(v1::Groups { groups: anti_affinity }),
        start_after: Some(v1::VmNames { vms: start_after }),
        restart_limit: Some(v1::RestartLimit { times: restarts_max, period_s: restarts_period_s }),
        pre_copy,
        downtime_ms: Some(downtime_ms),
        memory_target_mib: None,
        affinity: Some(v1::Groups { groups: affinity }),
    };
    let edit = v1::EditVmRequest {
        set_tags: shown.tags,
        monitor: shown.monitor,
        fault_tolerance: if vm.profile.fault_tolerance.is_on() {
            Some(shown.fault_tolerance)
        } else {
            None
        },
        description: Some(shown.description),
        set_values: shown.values,
        heartbeat_restart_s: Some(shown.heartbeat_restart_s),
        cpu_weight: Some(shown.cpu_weight),
        cpu_limit_percent: Some(shown.cpu_limit_percent),
        ..Default::default()
    };
    let arbiter = if shown.next_arbiter.is_empty() { shown.arbiter } else { shown.next_arbiter };
    let (spec, rules, pool) = (Some(spec), Some(rules), shown.pool);
    let vm = v1::CreateVmRequest { spec, start: false, rules, arbiter, pool, os: String::new() };
    let named = Setting::named().map(v1::NamedSetting::from).collect();
    Ok(v1::VmSettings { vm: Some(vm), edit: Some(edit), named })
}

/// A note if the VM `id` is given the SMBIOS UUID of another VM that the caller may see.
pub fn shared_uuid_note(
    controller: &Controller,
    scope: &Scope,
    id: VmId,
    given: &Values,
) -> Option<String> {
    let uuid = given.get(&SMBIOS_UUID)?.to_string();
    let state = controller.state();
    for other in state.vms.values() {
        let theirs = match other.spec.ext.settings.get(&SMBIOS_UUID) {
            Some(value) => value.to_string(),
            None => other.id.to_string(),
        };
        if theirs == uuid && other.id != id && scope.sees(&other.profile.pool) {
            return Some(format!("VM {} has the same SMBIOS UUID", other.spec.name));
        }
    }
    None
}
