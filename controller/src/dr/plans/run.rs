//! The logic that is shared by test failovers and by every mode of running a recovery plan.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_core::command::Change;
use bellwether_core::dr::{Plan, Replication};
use bellwether_core::tasks::work::Target;
use bellwether_core::{Desired, Vm};
use bellwether_proto::v1;
use bellwether_types::VmId;
use bellwether_types::text::excerpt;
use futures::future::join_all;
use prost::Message;
use tokio::sync::Semaphore;

use super::contents::{self, Resolved};
use super::gate::{self, Gate};
use super::reports;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::dr::service::reported;
use crate::dr::{self, incoming};
use crate::tasks::Progress;
use crate::tasks::{Begin, Step, Task};
use crate::vms::provision::placeholder;

const KEEP_S_MAX: u64 = 30 * 86_400;
/// How many replications are processed at once. Each of them occupies a data mover.
pub const MOVERS_MAX: usize = 32;
const PLAN_STEP: &str = "plan";
pub const NOT_READY: &str = "the run stopped before this VM was ready";

/// The parts of a [`Plan`] that a run needs, recorded when the run begins.
#[derive(Message)]
struct FrozenPlan {
    #[prost(bytes, tag = "1")]
    definition: Vec<u8>,
    /// The ID of each VM, by the name that the plan uses for it.
    #[prost(btree_map = "string, string", tag = "2")]
    vms: BTreeMap<String, String>,
}

impl FrozenPlan {
    fn of(plan: &Plan) -> Self {
        let vms = plan.vms.iter().map(|(name, id)| (name.clone(), id.to_string())).collect();
        Self { definition: plan.definition.clone(), vms }
    }

    fn into_plan(self) -> Plan {
        let vms =
            self.vms.into_iter().filter_map(|(name, id)| Some((name, id.parse().ok()?))).collect();
        Plan { definition: self.definition, vms, drilled_at: 0 }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    Switchover,
    Failover,
    Test,
    Drill,
}

impl Mode {
    /// Parses the mode of a request. Refuses options that this mode would ignore.
    pub fn of(request: &v1::RunRecoveryPlanRequest) -> Result<Self, Error> {
        let modes = [Self::Switchover, Self::Failover, Self::Test];
        let mode = modes.into_iter().find(|it| it.as_str() == request.mode).ok_or_else(|| {
            let given = excerpt(&request.mode);
            Error::invalid(format!("`{given}` is not switchover, failover or test"))
        })?;
        check_keep(request.keep_s)?;
        let problem = if request.cold && mode != Self::Switchover {
            "only a switchover can be cold"
        } else if request.force && mode != Self::Failover {
            "only a failover can be forced"
        } else if request.keep_s != 0 && mode != Self::Test {
            "only a test has copies to keep"
        } else if (request.at_ms != 0 || request.frozen) && mode == Self::Switchover {
            "a switchover uses no recovery point; fail over to return to an earlier one"
        } else {
            return Ok(mode);
        };
        Err(Error::invalid(problem))
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Switchover => "switchover",
            Self::Failover => "failover",
            Self::Test => "test",
            Self::Drill => "drill",
        }
    }
}

fn check_keep(keep_s: u64) -> Result<(), Error> {
    if keep_s <= KEEP_S_MAX {
        Ok(())
    } else {
        Err(Error::invalid("a test can be kept for at most 30 days"))
    }
}

/// Prefixes an error message with its subject.
pub fn about(subject: &str, error: &Error) -> Error {
    Error::new(error.kind(), format!("{subject}: {}", error.message()))
}

pub struct Run<'a> {
    pub task: &'a Arc<Task>,
    pub controller: &'a Arc<Controller>,
    pub progress: &'a Progress,
    pub by: &'a str,
    pub mode: Mode,
    /// Whether VMs fail over although they would not start.
    pub is_forced: bool,
    pub plan: Option<v1::RecoveryPlan>,
    pub choice: v1::PointChoice,
    pub resolved: Resolved,
    /// For a test, maps each original VM's ID to the ID of its copy.
    pub copies: BTreeMap<VmId, VmId>,
    /// The run's report. It lists the plan's members in order, followed by the VMs that are missing.
    pub report: v1::RecoveryReport,
    /// The number of the last task step (`report N`) that saved the report for the next leader; 0 if there is none.
    kept: usize,
}

/// A VM as a recovery point stores it, and the VM that a failover would create from it.
pub struct Recovered {
    pub stored: v1::ReplicaVm,
    pub vm: Vm,
    pub notes: Vec<String>,
}

/// Runs a test failover of one VM or group, without a recovery plan. It leaves no report in the cluster.
pub async fn test_one(
    task: &Arc<Task>,
    mut request: v1::RecoveryTestRequest,
) -> Result<v1::RecoveryReport, Error> {
    check_keep(request.keep_s)?;
    let gate = Gate::parse(&request.gate, request.gate_timeout_s)?;
    let point = request.point.get_or_insert_default();
    let replication = dr::find(&task.controller, &point.name)?;
    point.name.clone_from(&replication.id);
    let mut run = Run::new(task, Mode::Test, point.clone());
    let (subject, targets) =
        (format!("recovery test of {}", replication.name), vec![Target::Test(run.test_name())]);
    task.begin(Begin { subject, targets, request: request.encode_to_vec(), ..Begin::default() })
        .await?;
    run.set_members(Resolved::single(replication, gate));
    run.recall_report();
    run.test(request.keep_s, false).await?;
    Ok(run.finish(Ok(())))
}

/// Runs a recovery plan, and returns its report. Once the report has been opened in the replicated state, a failure is
/// returned inside the report instead of as an error.
pub async fn run(
    task: &Arc<Task>,
    mode: Mode,
    request: &v1::RunRecoveryPlanRequest,
) -> Result<v1::RecoveryReport, Error> {
    let controller = &task.controller;
    // Store a copy of the plan in the task, so that the next leader runs the same version.
    let stored = match task.recall::<FrozenPlan>(PLAN_STEP) {
        Some(frozen) => frozen,
        None => {
            let frozen = FrozenPlan::of(contents::find(&controller.state(), &request.name)?);
            task.once(PLAN_STEP, frozen).await?
        }
    };
    let (plan, resolved) = {
        let state = controller.state();
        let mut plan = contents::current(&state, &stored.into_plan())?;
        let resolved = contents::resolve(&state, &plan);
        if let Ok(resolved) = &resolved {
            contents::address_by_id(&state, &mut plan, &resolved.members);
        }
        (plan, resolved)
    };
    let choice =
        v1::PointChoice { at_ms: request.at_ms, frozen: request.frozen, ..Default::default() };
    let mut run = Run::new(task, mode, choice);
    run.is_forced = request.force;
    (run.report.plan, run.plan) = (request.name.clone(), Some(plan));
    let resolved = resolved.map(|resolved| run.set_members(resolved));
    if request.dry_run {
        resolved?;
        Box::pin(run.execute(request)).await?;
        return Ok(run.finish(Ok(())));
    }
    // Clean up first: once the task has begun, leftovers of the plan's last run would be attributed to this run.
    reports::tidy(controller).await;
    task.begin(Begin {
        subject: format!("{} of recovery plan {}", mode.as_str(), request.name),
        targets: vec![Target::Plan(request.name.clone()), Target::Test(run.test_name())],
        request: request.encode_to_vec(),
        ..Begin::default()
    })
    .await?;
    reports::open(task, &mut run.report).await?;
    run.recall_report();
    let result = match resolved {
        // Each mode handles a cancellation itself: a test removes its copies, and the others find out where the VMs are.
        Ok(()) => Box::pin(run.execute(request)).await,
        Err(error) => Err(error),
    };
    let mut report = run.finish(result);
    task.mark_reported();
    let (step, record) =
        (Step::result_so_far(reported(report.clone())), Change::Dr(reports::record(&report)));
    if let Err(error) = task.commit(step, record).await {
        report.notes.push(format!("this report was not recorded: {}", error.message()));
    }
    Ok(report)
}

impl<'a> Run<'a> {
    fn new(task: &'a Arc<Task>, mode: Mode, choice: v1::PointChoice) -> Self {
        let (controller, progress, by) = (&task.controller, &task.progress, task.by.as_str());
        let begun_ms = controller.clock.now_ms();
        let report =
            v1::RecoveryReport { mode: mode.as_str().into(), begun_ms, ..Default::default() };
        let (resolved, copies) = (Resolved::default(), BTreeMap::new());
        Self {
            task,
            controller,
            progress,
            by,
            mode,
            is_forced: false,
            plan: None,
            choice,
            resolved,
            copies,
            report,
            kept: 0,
        }
    }

    pub fn test_name(&self) -> String {
        format!("test-{}", self.task.suffix())
    }

    /// Saves the measurements so far for the next leader.
    pub async fn keep_report(&mut self) -> Result<(), Error> {
        // Skip the commit if nothing changed, which happens when a resumed run repeats its earlier stages.
        if self.kept_report(self.kept).is_some_and(|last| last.vms == self.report.vms) {
            return Ok(());
        }
        self.kept += 1;
        self.task.note(Step::new(format!("report {}", self.kept), &self.report)).await
    }

    fn kept_report(&self, number: usize) -> Option<v1::RecoveryReport> {
        self.task.recall(&format!("report {number}"))
    }

    /// Restores the report that the previous leader saved for this run. The entries of VMs that failed are not
    /// restored, so those VMs are tried again.
    fn recall_report(&mut self) {
        while self.kept_report(self.kept + 1).is_some() {
            self.kept += 1;
        }
        let Some(last) = self.kept_report(self.kept) else { return };
        for entry in self.report.vms.iter_mut().filter(|it| it.error.is_empty()) {
            if let Some(known) = last.vms.iter().find(|it| it.vm == entry.vm && it.error.is_empty())
            {
                entry.clone_from(known);
            }
        }
        (self.report.begun_ms, self.report.notes) = (last.begun_ms, last.notes);
        self.report.notes.push("the leader changed during this run".into());
    }

    pub fn set_members(&mut self, resolved: Resolved) {
        let entries = resolved.members.iter().map(|member| v1::RecoveredVm {
            vm: member.name.clone(),
            tier: resolved.tiers[member.tier].name.clone(),
            ..Default::default()
        });
        let missing = resolved.missing.iter().map(|(vm, tier, error)| v1::RecoveredVm {
            vm: vm.clone(),
            tier: resolved.tiers[*tier].name.clone(),
            error: error.message().to_owned(),
            ..Default::default()
        });
        self.report.vms = entries.chain(missing).collect();
        self.report.notes.extend(resolved.unlisted.iter().map(|(vm, group)| {
            format!(
                "the plan does not list VM {vm}, which starts with the last VM of its group {group}"
            )
        }));
        self.resolved = resolved;
    }

    async fn execute(&mut self, request: &v1::RunRecoveryPlanRequest) -> Result<(), Error> {
        if let (None, Some((.., error))) =
            (self.resolved.members.first(), self.resolved.missing.first())
        {
            return Err(error.clone());
        }
        match self.mode {
            Mode::Switchover => self.switch_over(request).await,
            Mode::Failover => self.fail_over(request.dry_run).await,
            Mode::Test | Mode::Drill => self.test(request.keep_s, request.dry_run).await,
        }
    }

    fn finish(self, result: Result<(), Error>) -> v1::RecoveryReport {
        let mut report =
            v1::RecoveryReport { ended_ms: self.controller.clock.now_ms(), ..self.report };
        if let Err(error) = result {
            report.error = error.message().to_owned();
            for vm in report.vms.iter_mut().filter(|it| it.rto_ms == 0 && it.error.is_empty()) {
                vm.error = NOT_READY.into();
            }
        } else if let Some(vm) = report.vms.iter().find(|it| !it.error.is_empty()) {
            report.error = format!("VM {}: {}", vm.vm, vm.error);
        }
        report
    }

    pub fn choice_for(&self, replication: &Replication) -> v1::PointChoice {
        let name = replication.id.clone();
        match self.task.recall(&format!("point of {name}")) {
            Some(number) => v1::PointChoice { name, number, ..Default::default() },
            None => v1::PointChoice { name, ..self.choice.clone() },
        }
    }

    /// Reads the recovery point that this run uses for each replication. Returns each point with its VMs. The
    /// specifications of those VMs have placeholders instead of real file paths.
    pub async fn points(
        &self,
        replications: &[Replication],
    ) -> Vec<Result<(v1::RecoveryPoint, Vec<Recovered>), Error>> {
        self.progress.step("choosing the recovery points");
        let slots = Semaphore::new(MOVERS_MAX);
        let points = Vec::from_iter(replications.iter().map(|it| self.point(it, &slots)));
        join_all(points).await
    }

    async fn point(
        &self,
        replication: &Replication,
        slots: &Semaphore,
    ) -> Result<(v1::RecoveryPoint, Vec<Recovered>), Error> {
        let (_slot, choice) = (slots.acquire().await, self.choice_for(replication));
        let point = incoming::point(self.controller, replication, &choice).await;
        let point = point.map_err(|error| about(&replication.name, &error))?;
        let mut vms = Vec::new();
        let members = Vec::from_iter(replication.vms.keys().map(ToString::to_string));
        for stored in point.vms.into_iter().filter(|vm| members.contains(&vm.vm_id)) {
            let files = stored.files.iter().enumerate();
            let paths =
                files.map(|(at, it)| (it.name.clone(), placeholder(at).display().to_string()));
            let paths: BTreeMap<String, String> = paths.collect();
            let vm = self.recovered(replication, stored, &paths);
            vms.push(vm.map_err(|error| about(&replication.name, &error))?);
        }
        Ok((point.summary.unwrap_or_default(), vms))
    }

    pub fn recovered(
        &self,
        replication: &Replication,
        stored: v1::ReplicaVm,
        paths: &BTreeMap<String, String>,
    ) -> Result<Recovered, Error> {
        let id = stored.vm_id.parse::<VmId>().ok().filter(|id| replication.vms.contains_key(id));
        let id = id.ok_or_else(|| {
            Error::refused("the point has a VM of another replication; choose another")
        })?;
        let state = self.controller.state();
        let local = incoming::local_vm(&state, replication, &stored, paths, self.plan.as_ref())?;
        let (arbiter, profile) = (local.arbiter, local.profile);
        let vm = Vm { arbiter, profile, ..Vm::new(id, local.spec, local.rules, 0) };
        Ok(Recovered { stored, vm, notes: local.notes })
    }

    pub fn note_point(&mut self, vm: VmId, point: &v1::RecoveryPoint) {
        let state = self.controller.state();
        if let Some(index) = self.resolved.members.iter().position(|it| it.id == vm)
            && let Some(replication) = state.replication_of(vm)
        {
            let rpo_ms =
                incoming::rpo_ms(self.controller, &replication.id, point, self.report.begun_ms);
            let entry = &mut self.report.vms[index];
            (entry.point, entry.rpo_ms) = (Some(point.clone()), rpo_ms);
        }
    }

    /// Starts the VMs of a tier together, and waits until each has passed the gate or failed. Returns an error if any
    /// VM of the tier has failed, now or earlier, because the next tier depends on all of them.
    pub async fn bring_up(&mut self, tier: usize) -> Result<(), Error> {
        let place = match self.resolved.tiers[tier].name.as_str() {
            "" => String::new(),
            name => format!(" of tier {name}"),
        };
        let action = if self.mode == Mode::Switchover { "waiting for" } else { "starting" };
        self.progress.step(format!("{action} the VMs{place}"));
        let (mut started, mut starts, mut outcome) = (Vec::new(), Vec::new(), Ok(()));
        for (index, member) in self.resolved.members.iter().enumerate() {
            let error = &self.report.vms[index].error;
            if member.tier == tier && !error.is_empty() {
                let text = format!("VM {}{place}: {error}", member.name);
                outcome = outcome.and(Err(Error::refused(text)));
            } else if member.tier == tier {
                let id = self.copies.get(&member.id).copied();
                let id = match self.mode {
                    Mode::Switchover | Mode::Failover => member.id,
                    Mode::Test | Mode::Drill => {
                        id.ok_or_else(|| incoming::not_in_point(&member.name))?
                    }
                };
                started.push((index, id));
                starts.push(self.start(id, &self.resolved.tiers[tier].gate));
            }
        }
        let results = join_all(starts).await;
        for ((index, id), result) in started.into_iter().zip(results) {
            let entry = &mut self.report.vms[index];
            entry.started_as = self.controller.state().vm_name(id);
            match result {
                Ok(_) if entry.rto_ms != 0 => {}
                Ok(rto_ms) => entry.rto_ms = rto_ms,
                Err(error) => {
                    entry.error = error.message().to_owned();
                    let subject = format!("VM {}{place}", entry.started_as);
                    outcome = outcome.and(Err(about(&subject, &error)));
                }
            }
        }
        outcome?;
        self.keep_report().await
    }

    /// Starts a VM, waits for its gate, and returns its recovery time. In a switchover it only waits: the VMs that were
    /// running have already been started, and the others stay off.
    async fn start(&self, id: VmId, gate: &Gate) -> Result<u64, Error> {
        let controller = self.controller;
        if self.mode != Mode::Switchover {
            let task = gate::start(controller, id, self.by).await?;
            if let Some(why) = controller.state().barred(id) {
                self.progress.step(format!("waiting: {why}"));
            }
            gate.pass(controller, id, task).await?;
        } else if is_wanted(controller, id) {
            gate.pass(controller, id, None).await?;
        }
        Ok(controller.clock.now_ms().saturating_sub(self.report.begun_ms).max(1))
    }
}

fn is_wanted(controller: &Controller, id: VmId) -> bool {
    controller.state().vms.get(&id).is_none_or(|vm| vm.desired == Desired::Running)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_another_mode_are_refused() {
        let mode = |mode: &str, cold, at_ms, keep_s| {
            let (mode, rest) = (mode.into(), Default::default());
            Mode::of(&v1::RunRecoveryPlanRequest { mode, cold, at_ms, keep_s, ..rest }).ok()
        };
        assert_eq!(mode("switchover", true, 0, 0), Some(Mode::Switchover));
        assert_eq!(mode("failover", false, 5, 0), Some(Mode::Failover));
        assert_eq!(mode("test", false, 5, 60), Some(Mode::Test));
        assert_eq!(mode("drill", false, 0, 0), None);
        assert_eq!(mode("switchover", false, 5, 0), None);
        assert_eq!(mode("failover", true, 0, 0), None);
        assert_eq!(mode("failover", false, 0, 60), None);
        assert_eq!(mode("test", false, 0, u64::MAX), None);
    }
}
