//! The `RecoveryPlans` service.

use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::access::auth::Permission;
use bellwether_core::dr::{DrChange, Plan, Test};
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_proto::v1;
use bellwether_proto::v1::recovery_plans_server::RecoveryPlans;
use prost::Message;
use tonic::Status;

use super::{Reports, reported};
use crate::base::leadership::while_leading;
use crate::dr;
use crate::dr::plans::{self, Mode, definition};
use crate::scope::Scope;
use crate::scope::handler::{AdminApi, serve_scoped};
use crate::tasks::{self, Running, Task, job};

pub const TEST: tasks::Job = job!(RecoveryTest, AdminApi::test_recovery);
pub const PLAN: tasks::Job = job!(RecoveryPlan, AdminApi::run_plan);

serve_scoped! {
    impl RecoveryPlans for AdminApi {
        type StartRecoveryTestStream = Reports;
        type RunRecoveryPlanStream = Reports;

        fn start_recovery_test(v1::RecoveryTestRequest) -> Reports;
        fn end_recovery_test(v1::EndRecoveryTestRequest, by) -> v1::Done;
        fn list_recovery_tests(v1::ListRecoveryTestsRequest) -> v1::ListRecoveryTestsReply;
        fn set_recovery_plan(v1::RecoveryPlan) -> v1::RecoveryPlan;
        fn list_recovery_plans(v1::RecoveryPlanRequest) -> v1::ListRecoveryPlansReply;
        fn delete_recovery_plan(v1::RecoveryPlanRequest) -> v1::Done;
        fn run_recovery_plan(v1::RunRecoveryPlanRequest) -> Reports;
        fn list_recovery_reports(v1::RecoveryPlanRequest) -> v1::ListRecoveryReportsReply;
    }
}

impl AdminApi {
    async fn start_recovery_test(
        &self,
        request: v1::RecoveryTestRequest,
    ) -> Result<Reports, Status> {
        self.run_task(&TEST, &request).await
    }

    async fn test_recovery(
        &self,
        request: v1::RecoveryTestRequest,
        task: &Arc<Task>,
    ) -> Result<v1::RecoveryProgress, Status> {
        self.require_catalog()?;
        plans::test_one(task, request).await.map(reported)
    }

    async fn end_recovery_test(
        &self,
        v1::EndRecoveryTestRequest { test }: v1::EndRecoveryTestRequest,
        by: String,
    ) -> Result<v1::Done, Status> {
        if !self.controller.state().dr.tests.contains_key(&test) {
            return Err(Status::not_found(format!(
                "there is no recovery test `{}`; it may have expired",
                bellwether_types::text::excerpt(&test)
            )));
        }
        let why = format!("the test was ended by {by}");
        while_leading(&self.controller, plans::end_test(&self.controller, &test, &why)).await?;
        Ok(v1::Done {})
    }

    async fn list_recovery_tests(
        &self,
        _: v1::ListRecoveryTestsRequest,
    ) -> Result<v1::ListRecoveryTestsReply, Status> {
        let state = self.controller.state();
        let tests = state.dr.tests.iter().map(|(name, test)| test_view(&state, name, test));
        Ok(v1::ListRecoveryTestsReply { tests: tests.collect() })
    }

    async fn set_recovery_plan(&self, plan: v1::RecoveryPlan) -> Result<v1::RecoveryPlan, Status> {
        self.require_catalog()?;
        let plan = definition::normalized(plan);
        definition::check_schedule(&plan, self.controller.clock.now_ms())?;
        definition::check(&self.controller.state(), &plan)?;
        let change =
            DrChange::SetPlan { name: plan.name.clone(), definition: plan.encode_to_vec() };
        dr::change(&self.controller, change).await?;
        let state = self.controller.state();
        plan_view(&state, definition::find(&state, &plan.name)?)
    }

    async fn list_recovery_plans(
        &self,
        v1::RecoveryPlanRequest { name }: v1::RecoveryPlanRequest,
    ) -> Result<v1::ListRecoveryPlansReply, Status> {
        let state = self.controller.state();
        let plans = if name.is_empty() {
            state.dr.plans.values().map(|it| plan_view(&state, it)).collect::<Result<_, _>>()?
        } else {
            vec![plan_view(&state, definition::find(&state, &name)?)?]
        };
        Ok(v1::ListRecoveryPlansReply { plans })
    }

    async fn delete_recovery_plan(
        &self,
        v1::RecoveryPlanRequest { name }: v1::RecoveryPlanRequest,
    ) -> Result<v1::Done, Status> {
        definition::find(&self.controller.state(), &name)?;
        let plan = Target::Plan(name.clone());
        let _reserved = Running::reserve(&self.controller, Operation::DeletePlan, plan).await?;
        dr::change(&self.controller, DrChange::DeletePlan { name }).await?;
        Ok(v1::Done {})
    }

    async fn run_recovery_plan(
        &self,
        request: v1::RunRecoveryPlanRequest,
    ) -> Result<Reports, Status> {
        // Cancelling a run needs the same permission as starting it.
        let permission =
            if Mode::of(&request)? == Mode::Test { Permission::DrTest } else { Permission::DrRun };
        let api = Self {
            scope: Scope::with_rights(self.scope.rights().clone(), permission),
            ..self.clone()
        };
        api.run_task(&PLAN, &request).await
    }

    async fn run_plan(
        &self,
        request: v1::RunRecoveryPlanRequest,
        task: &Arc<Task>,
    ) -> Result<v1::RecoveryProgress, Status> {
        self.require_catalog()?;
        plans::run(task, Mode::of(&request)?, &request).await.map(reported)
    }

    async fn list_recovery_reports(
        &self,
        v1::RecoveryPlanRequest { name }: v1::RecoveryPlanRequest,
    ) -> Result<v1::ListRecoveryReportsReply, Status> {
        let state = self.controller.state();
        let stored = state.dr.reports.iter().filter(|it| name.is_empty() || it.plan == name);
        let mut reports = Vec::from_iter(stored.map(plans::report_view));
        if reports.is_empty() && !name.is_empty() {
            definition::find(&state, &name)?;
        }
        for report in reports.iter_mut().filter(|it| !state.dr.tests.contains_key(&it.test)) {
            report.test.clear();
        }
        Ok(v1::ListRecoveryReportsReply { reports })
    }
}

fn plan_view(state: &State, stored: &Plan) -> Result<v1::RecoveryPlan, Status> {
    let next_drill_ms = definition::next_drill_ms(stored).unwrap_or(0);
    Ok(v1::RecoveryPlan { next_drill_ms, ..definition::current(state, stored)? })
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
