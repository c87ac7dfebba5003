//! The `RecoveryPlans` service.

use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::access::auth::Permission;
use bellwether_core::dr::{DrChange, Plan, Test};
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_proto::v1;
use bellwether_proto::v1::recovery_plans_server::RecoveryPlans;
use prost::Message;

use super::{Reports, reported};
use crate::base::commit::require_catalog;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::leadership::while_leading;
use crate::base::rpc::Replies;
use crate::dr;
use crate::dr::plans::{self, Mode, contents};
use crate::scope::Requester;
use crate::scope::handler::serve_scoped;
use crate::tasks::job::run_task;
use crate::tasks::{self, Running, Task, job};

pub const TEST: tasks::Job = job!(RecoveryTest, test_recovery);
pub const PLAN: tasks::Job = job!(RecoveryPlan, run_plan);

serve_scoped! {
    service RecoveryPlans {
        type StartRecoveryTestStream = Replies<v1::RecoveryProgress>;
        type RunRecoveryPlanStream = Replies<v1::RecoveryProgress>;

        fn start_recovery_test(v1::RecoveryTestRequest) -> Replies<v1::RecoveryProgress>
            = start_recovery_test;
        fn end_recovery_test(v1::EndRecoveryTestRequest, by) -> v1::Done = end_recovery_test;
        fn list_recovery_tests(v1::ListRecoveryTestsRequest) -> v1::ListRecoveryTestsReply
            = list_recovery_tests;
        fn set_recovery_plan(v1::RecoveryPlan) -> v1::RecoveryPlan = set_recovery_plan;
        fn list_recovery_plans(v1::RecoveryPlanRequest) -> v1::ListRecoveryPlansReply
            = list_recovery_plans;
        fn delete_recovery_plan(v1::RecoveryPlanRequest) -> v1::Done = delete_recovery_plan;
        fn run_recovery_plan(v1::RunRecoveryPlanRequest) -> Replies<v1::RecoveryProgress>
            = run_recovery_plan;
        fn list_recovery_reports(v1::RecoveryPlanRequest) -> v1::ListRecoveryReportsReply
            = list_recovery_reports;
    }
}

async fn start_recovery_test(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::RecoveryTestRequest,
) -> Result<Reports, Error> {
    run_task(controller, requester, &TEST, &request).await
}

async fn test_recovery(
    controller: &Controller,
    _: &Requester,
    request: v1::RecoveryTestRequest,
    task: &Arc<Task>,
) -> Result<v1::RecoveryProgress, Error> {
    require_catalog(controller)?;
    plans::test_one(task, request).await.map(reported)
}

async fn end_recovery_test(
    controller: &Arc<Controller>,
    _: &Requester,
    v1::EndRecoveryTestRequest { test }: v1::EndRecoveryTestRequest,
    by: String,
) -> Result<v1::Done, Error> {
    if !controller.state().dr.tests.contains_key(&test) {
        return Err(Error::not_found(format!(
            "there is no recovery test `{}`; it may have expired, see `bell dr tests`",
            bellwether_types::text::excerpt(&test)
        )));
    }
    let why = format!("the test was ended by {by}");
    while_leading(controller, plans::end_test(controller, &test, &why)).await?;
    Ok(v1::Done {})
}

async fn list_recovery_tests(
    controller: &Controller,
    _: &Requester,
    _: v1::ListRecoveryTestsRequest,
) -> Result<v1::ListRecoveryTestsReply, Error> {
    let state = controller.state();
    let tests = state.dr.tests.iter().map(|(name, test)| test_view(&state, name, test));
    Ok(v1::ListRecoveryTestsReply { tests: tests.collect() })
}

async fn set_recovery_plan(
    controller: &Controller,
    _: &Requester,
    plan: v1::RecoveryPlan,
) -> Result<v1::RecoveryPlan, Error> {
    require_catalog(controller)?;
    let plan = contents::normalized(plan);
    contents::check_schedule(&plan, controller.clock.now_ms())?;
    contents::check(&controller.state(), &plan)?;
    let change = DrChange::SetPlan { name: plan.name.clone(), definition: plan.encode_to_vec() };
    dr::change(controller, change).await?;
    let state = controller.state();
    plan_view(&state, contents::find(&state, &plan.name)?)
}

async fn list_recovery_plans(
    controller: &Controller,
    _: &Requester,
    v1::RecoveryPlanRequest { name }: v1::RecoveryPlanRequest,
) -> Result<v1::ListRecoveryPlansReply, Error> {
    let state = controller.state();
    let plans = if name.is_empty() {
        state.dr.plans.values().map(|it| plan_view(&state, it)).collect::<Result<_, _>>()?
    } else {
        vec![plan_view(&state, contents::find(&state, &name)?)?]
    };
    Ok(v1::ListRecoveryPlansReply { plans })
}

async fn delete_recovery_plan(
    controller: &Arc<Controller>,
    _: &Requester,
    v1::RecoveryPlanRequest { name }: v1::RecoveryPlanRequest,
) -> Result<v1::Done, Error> {
    contents::find(&controller.state(), &name)?;
    let plan = Target::Plan(name.clone());
    let _reserved = Running::reserve(controller, Operation::DeletePlan, plan).await?;
    dr::change(controller, DrChange::DeletePlan { name }).await?;
    Ok(v1::Done {})
}

async fn run_recovery_plan(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::RunRecoveryPlanRequest,
) -> Result<Reports, Error> {
    // Cancelling a run needs the same permission as starting it.
    let permission =
        if Mode::of(&request)? == Mode::Test { Permission::DrTest } else { Permission::DrRun };
    let runner = requester.needing(permission);
    run_task(controller, &runner, &PLAN, &request).await
}

async fn run_plan(
    controller: &Controller,
    _: &Requester,
    request: v1::RunRecoveryPlanRequest,
    task: &Arc<Task>,
) -> Result<v1::RecoveryProgress, Error> {
    require_catalog(controller)?;
    plans::run(task, Mode::of(&request)?, &request).await.map(reported)
}

async fn list_recovery_reports(
    controller: &Controller,
    _: &Requester,
    v1::RecoveryPlanRequest { name }: v1::RecoveryPlanRequest,
) -> Result<v1::ListRecoveryReportsReply, Error> {
    let state = controller.state();
    let stored = state.dr.reports.iter().filter(|it| name.is_empty() || it.plan == name);
    let mut reports = Vec::from_iter(stored.map(plans::report_view));
    if reports.is_empty() && !name.is_empty() {
        contents::find(&state, &name)?;
    }
    for report in reports.iter_mut().filter(|it| !state.dr.tests.contains_key(&it.test)) {
        report.test.clear();
    }
    Ok(v1::ListRecoveryReportsReply { reports })
}

fn plan_view(state: &State, stored: &Plan) -> Result<v1::RecoveryPlan, Error> {
    let next_drill_ms = contents::next_drill_ms(stored).unwrap_or(0);
    Ok(v1::RecoveryPlan { next_drill_ms, ..contents::current(state, stored)? })
}

fn test_view(state: &State, name: &str, test: &Test) -> v1::RecoveryTest {
    let vms = test.vms.iter().filter_map(|id| state.vms.get(id));
    let networks = test.networks.iter().filter(|name| state.network(name).is_ok());
    v1::RecoveryTest {
        name: name.into(),
        vms: vms.map(|vm| vm.spec.name.clone()).collect(),
        networks: networks.cloned().collect(),
        expires_ms: test.expires_at,
    }
}
