//! Plans a live migration without starting it.

use std::time::Duration;

use bellwether_core::placement::forecast::{DirtyRate, MigrationCost, Pace, Plan, migration};
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::{State, TaskKind, Vm};
use bellwether_proto::v1;
use bellwether_types::{NodeId, PreCopy};

use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::{agents, view};
use crate::scope::Requester;
use crate::scope::lookup::find_vm;
use crate::vms::lifecycle::named_node;
use crate::vms::placement::checked_via;

/// The timeout for measuring the dirty rate, which normally takes a second. After the timeout the plan is made without
/// the rate, so that the reply arrives before `bell` gives up on this controller.
const SAMPLE_MAX: Duration = Duration::from_secs(2);

pub async fn plan_migration(
    controller: &Controller,
    requester: &Requester,
    request: v1::MigrateVmRequest,
    by: String,
) -> Result<v1::MigrationPlan, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    checked_via(controller, &vm, &request.via)?;
    let node = named_node(controller, &request.node)?;
    let request = TaskRequest { vm: vm.id, kind: TaskKind::Migrate, node, by };
    let plan = plan_with(controller, vm.clone(), request.clone(), None).await?;
    // If the plan has a destination, measure the dirty rate even if the plan lists refusals. Whether the migration
    // would give up depends on that rate.
    if plan.destination.is_empty() || vm.rules.pre_copy == PreCopy::Never {
        return Ok(plan);
    }
    match sample(controller, &vm).await {
        Some(rate) => plan_with(controller, vm, request, Some(rate)).await,
        None => Ok(plan),
    }
}

async fn plan_with(
    controller: &Controller,
    vm: Vm,
    request: TaskRequest,
    sampled: Option<DirtyRate>,
) -> Result<v1::MigrationPlan, Error> {
    let (state, timing) = (controller.state_to_keep(), controller.timing.clone());
    let now = controller.clock.now_ms();
    // Use a blocking thread, because copying a large cluster's state takes a while.
    let work = move || {
        let plan = migration(&state, &timing, &Pace::measured(&state), request, sampled, now);
        to_message(&state, &vm, &plan)
    };
    let plan = tokio::task::spawn_blocking(work).await;
    plan.map_err(|error| Error::internal(format!("plan the migration: {error}")))
}

/// Samples the guest's dirty rate for this plan only. Sampling slows the guest, so it is only for callers who may
/// migrate it.
pub(super) async fn sample(controller: &Controller, vm: &Vm) -> Option<DirtyRate> {
    let asked = tokio::time::timeout(SAMPLE_MAX, agents::sample(controller, vm)).await;
    let rate = asked.unwrap_or_else(|_| Err(Error::timed_out("timed out")));
    rate.inspect_err(
        |error| tracing::debug!(vm_id = %vm.id, %error, "cannot sample the dirty rate"),
    )
    .ok()
}

fn to_message(state: &State, vm: &Vm, plan: &Plan) -> v1::MigrationPlan {
    let name = |node: Option<NodeId>| node.map(|id| state.node_name(id)).unwrap_or_default();
    v1::MigrationPlan {
        vm: vm.spec.name.clone(),
        source: name(plan.from),
        destination: name(plan.to),
        why: plan.why.clone(),
        refusals: plan.refusals.clone(),
        effort: plan.effort.map(effort),
    }
}

fn effort(effort: MigrationCost) -> v1::MigrationEffort {
    v1::MigrationEffort {
        converges: effort.converges,
        rounds: effort.rounds,
        bytes: effort.bytes,
        duration_ms: effort.duration_ms,
        outage_us: effort.downtime_us,
        bandwidth_bytes_per_s: effort.bandwidth_bytes_per_s,
        dirtying: effort.dirtying.as_ref().map(view::dirtying),
        slowed_percent: effort.slowed_percent.into(),
        sampled: effort.sampled.map(
            |DirtyRate { bytes_per_s, working_set_bytes, in_use_bytes }| v1::DirtyRate {
                bytes_per_s,
                working_set_bytes,
                in_use_bytes,
            },
        ),
        bandwidth_assumed: effort.is_bandwidth_assumed,
    }
}
