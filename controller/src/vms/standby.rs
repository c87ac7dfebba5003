//! Fault tolerance in the API: the setting, the state of a standby, and the estimate of its cost.

use bellwether_core::readiness::{self, Host};
use bellwether_core::standby::{self, Condition, FaultTolerance};
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_proto::v1::standbys_server::Standbys;

use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::network::nodes::check_last_status;
use crate::scope::Requester;
use crate::scope::handler::serve_scoped;
use crate::scope::lookup::find_vm;
use crate::vms::migration_plan::sample;

serve_scoped! {
    service Standbys {
        fn plan_standby(v1::VmRequest) -> v1::StandbyPlan = plan_standby;
    }
}

/// Parses the setting. An empty word means off.
fn setting(word: &str) -> Result<FaultTolerance, Error> {
    let parsed =
        if word.is_empty() { Some(FaultTolerance::Off) } else { FaultTolerance::from_word(word) };
    parsed.ok_or_else(|| {
        let word = bellwether_types::text::shorten(word, 40);
        Error::invalid(format!("fault_tolerance is `{word}`; use off, slow-down or drop"))
    })
}

/// Parses a new setting, and checks that the VM can have it. `None` if it is off and stays off.
pub fn checked_setting(vm: &Vm, word: &str) -> Result<Option<FaultTolerance>, Error> {
    let new = setting(word)?;
    if new.is_on()
        && let Some(why) = standby::obstacle(vm)
    {
        return Err(Error::refused(format!("VM {} cannot have a standby: {why}", vm.spec.name)));
    }
    if new.is_on() || vm.profile.fault_tolerance.is_on() { Ok(Some(new)) } else { Ok(None) }
}

/// Why a standby that is in sync would not take over if the VM's host were lost. A takeover is a failover, so it needs
/// a quorum, the storage and the VM's firewall too.
pub fn why_blocked(controller: &Controller, state: &State, vm: &Vm) -> Option<String> {
    let runner = vm.place.runner()?;
    let host = Host::of(state, &controller.observed(), &controller.timing, runner.node);
    let on_ceph = || {
        if !state.uses_ceph(vm) {
            return None;
        }
        state.check_ceph_survives(runner.node).err().map(|risk| risk.to_string())
    };
    let unfiltered = || {
        let node = vm.standby.as_ref()?.vmm.node;
        check_last_status(controller, state, node, vm).err().map(|error| error.to_string())
    };
    readiness::obstacle(state, vm, runner, host, controller.clock.now_ms())
        .or_else(|| readiness::disk_failure(vm))
        .or_else(on_ceph)
        .or_else(|| state.check_luns_survive(vm, runner.node).err().map(|risk| risk.to_string()))
        .or_else(unfiltered)
}

pub fn describe(controller: &Controller, state: &State, vm: &Vm) -> Option<v1::Standby> {
    let condition = state.standby_condition(&controller.observed(), vm);
    let without =
        |state: &str, reason| v1::Standby { state: state.into(), reason, ..<_>::default() };
    Some(match condition {
        Condition::Off => return None,
        Condition::Waiting => without("waiting", "the VM is not running".into()),
        Condition::Starting(why) => without("starting", why),
        Condition::Failed(why) => without("failed", why),
        Condition::Ready(node, report) => v1::Standby {
            node: state.node_name(node),
            latency_us: report.latency_us,
            bytes_per_s: report.bytes_per_s,
            paused_percent: report.paused_percent,
            ..why_blocked(controller, state, vm)
                .map_or_else(|| without("ready", String::new()), |why| without("blocked", why))
        },
    })
}

async fn plan_standby(
    controller: &Controller,
    requester: &Requester,
    request: v1::VmRequest,
) -> Result<v1::StandbyPlan, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let state = controller.state_to_keep();
    let condition = state.standby_condition(&controller.observed(), &vm);
    let (choice, rate) = match condition {
        // The primary measures its link all the time, and refuses a sample.
        Condition::Ready(node, report) => (
            Ok((node, "it is there already".into())),
            if report.latency_us > 0 { Some(report.bytes_per_s) } else { None },
        ),
        _ => {
            let choice = standby::choose(&state, &vm).map(|it| (it.node, it.to_string()));
            (choice, sample(controller, &vm).await.map(|it| it.bytes_per_s))
        }
    };
    let (node, why) = match choice {
        Ok((node, why)) => (state.node_name(node), why),
        Err(why) => (String::new(), why.to_string()),
    };
    let cost = rate.map(|bytes_per_s| {
        let standby::Cost { link_bytes_per_s, latency_us, slowdown_percent } =
            standby::estimate(bytes_per_s);
        v1::StandbyCost { bytes_per_s, link_bytes_per_s, latency_us, slowdown_percent }
    });
    Ok(v1::StandbyPlan {
        vm: vm.spec.name.clone(),
        node,
        why,
        memory_mib: vm.spec.memory_mib,
        cost,
    })
}
