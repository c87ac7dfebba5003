//! RPCs that create and list VMs, and start tasks on them.

use bellwether_core::command::Change;
use bellwether_core::placement::returns::PlacementChange;
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::vm::hardware::drives::lacks_nvram;
use bellwether_core::vm::hardware::needs::unmet;
use bellwether_core::{Node, Outcome, Place, Runner, TaskKind, Vm};
use bellwether_proto::v1;
use bellwether_types::vm::Spec;
use bellwether_types::{NodeId, VmmReason};
use tonic::Status;

use super::drives::plan_nvram;
use super::provision::new_id;
use crate::base::agents;
use crate::base::agents::outcome_unknown;
use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::scope::handler::AdminApi;
use crate::storage::new_volumes::NewVolumes;
use crate::tasks::Running;
use crate::tasks::Step;

impl AdminApi {
    pub async fn get_vm(&self, request: v1::VmRequest) -> Result<v1::VmReply, Status> {
        self.vm(&request.vm)
    }

    pub fn vm(&self, name: &str) -> Result<v1::VmReply, Status> {
        self.vm_reply(&self.find_vm(name)?, 0)
    }

    pub fn vm_reply(&self, vm: &Vm, task: u64) -> Result<v1::VmReply, Status> {
        let state = self.controller.state();
        let now = state.vms.get(&vm.id).filter(|now| self.scope.sees(&now.profile.pool));
        let vm = Some(self.describe(&state, now.unwrap_or(vm)));
        Ok(v1::VmReply { vm, task, ..Default::default() })
    }

    /// The reply to a change of settings. At the site that does not own the VM it has a warning: the owner may have
    /// other values, and a switchover may have begun just before the commit.
    pub fn settings_reply(&self, vm: &Vm, task: u64) -> Result<v1::VmReply, Status> {
        let note = self.controller.state().why_away(vm.id).map(|why| {
            format!(
                "the settings of VM {} here will be replaced, except those that each site keeps, such as its \
                 possible owners: {why}",
                vm.spec.name
            )
        });
        Ok(v1::VmReply { notes: Vec::from_iter(note), ..self.vm_reply(vm, task)? })
    }

    pub async fn create_vm(
        &self,
        request: v1::CreateVmRequest,
        who: String,
    ) -> Result<v1::VmReply, Status> {
        let start = request.start;
        let vm = self.draft(new_id(), request, &[])?;
        self.scope.check_start(start, &vm.profile.pool)?;
        self.inspect(&vm.spec, None).await?;
        if start {
            self.admit(&vm)?;
        }
        // Check the name first, so that a repeated command fails on its name and not on its disks.
        let (id, name) = (vm.id, &vm.spec.name);
        if self.controller.state().find_vm(name).is_some_and(|vm| vm.spec.name == *name) {
            return Err(Status::already_exists(format!("there is a VM named {name} already")));
        }
        let _name = Running::reserve_name(&self.controller, name).await?;
        if lacks_nvram(&vm.spec) {
            self.create_with_nvram(vm).await?
        } else {
            self.commit_creation(vm).await?
        }
        if start {
            self.begin(TaskKind::Start, &id.to_string(), "", who).await
        } else {
            self.vm(&id.to_string())
        }
    }

    async fn create_with_nvram(&self, mut vm: Vm) -> Result<(), Status> {
        self.require_catalog()?;
        let place = plan_nvram(&mut vm.spec);
        self.controller.state().check_new_vm(&vm).map_err(refusal)?;
        let mut new = NewVolumes::new(&self.controller);
        let created = async {
            if let Some(place) = place {
                vm.spec.disks[place].path = self.write_nvram(&mut new, &vm).await?;
            }
            self.commit_provision(vm, &new, None, Step::new("create", &())).await
        };
        let created = created.await;
        new.settle(created).await
    }

    async fn commit_creation(&self, vm: Vm) -> Result<(), Status> {
        let Vm { id, spec, rules, arbiter, profile, .. } = vm;
        let _requested = self.check_unshared(id, &spec).await?;
        let change = if profile.pool.is_empty() && profile.affinity.is_empty() {
            // Controllers of the first release know only this command.
            Change::CreateVm { id, spec, rules, arbiter }
        } else {
            let (volumes, copied) = (Default::default(), None);
            Change::Provision { id, spec, rules, arbiter, profile, volumes, copied }
        };
        commit(&self.controller, change).await.map(drop)
    }

    /// Asks one of the VM's possible nodes whether its files exist and are usable, so that a mistake is found now and
    /// not in the middle of a failover.
    ///
    /// Problems that the previous specification `before` already had are ignored, so that they do not block a change.
    pub async fn inspect(&self, spec: &Spec, before: Option<&Spec>) -> Result<(), Status> {
        let mut problems = self.problems_of(spec).await;
        if let Some(before) = before.filter(|_| !problems.is_empty()) {
            let known = self.problems_of(before).await;
            problems.retain(|problem| !known.contains(problem));
        }
        if problems.is_empty() { Ok(()) } else { Err(crate::base::rpc::invalid(&problems)) }
    }

    async fn problems_of(&self, spec: &Spec) -> Vec<String> {
        let Some(node) = possible_node(&self.controller, spec) else { return Vec::new() };
        // If the inspection itself fails, that says nothing about the VM, so report no problems.
        agents::inspect(&self.controller, &node, spec).await.unwrap_or_else(|error| {
            tracing::warn!(node_id = node.id.0, %error, "cannot inspect the VM's files");
            Vec::new()
        })
    }

    pub async fn start_vm(
        &self,
        request: v1::StartVmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.begin(TaskKind::Start, &request.vm, &request.node, by).await
    }

    pub async fn shutdown_vm(
        &self,
        request: v1::StopVmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.begin(TaskKind::Shutdown, &request.vm, "", by).await
    }

    pub async fn stop_vm(
        &self,
        request: v1::StopVmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.begin(TaskKind::Stop, &request.vm, "", by).await
    }

    pub async fn migrate_vm(
        &self,
        request: v1::MigrateVmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        let vm = self.find_vm(&request.vm)?;
        let via = self.checked_via(&vm, &request.via)?;
        let node = self.named_node(&request.node)?;
        let request = TaskRequest { vm: vm.id, kind: TaskKind::Migrate, node, by };
        let change = match via {
            Some(via) => Change::Placement(PlacementChange::Migrate { request, via }),
            None => Change::BeginTask(request),
        };
        self.commit_task(&vm, change).await
    }

    pub async fn restore_vm(
        &self,
        request: v1::StartVmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.begin(TaskKind::Restore, &request.vm, &request.node, by).await
    }

    pub async fn discard_vm(
        &self,
        request: v1::VmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.begin(TaskKind::Discard, &request.vm, "", by).await
    }

    pub async fn save_vm(
        &self,
        request: v1::SaveVmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        let kind = if request.compress { TaskKind::SavePacked } else { TaskKind::Save };
        self.begin(kind, &request.vm, "", by).await
    }

    async fn begin(
        &self,
        kind: TaskKind,
        vm: &str,
        node: &str,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        let vm = self.find_vm(vm)?;
        let node = self.named_node(node)?;
        self.commit_task(&vm, self.task_change(kind, &vm, node, by).await?).await
    }

    /// The command that begins a task, after the checks that `apply` cannot make.
    pub(super) async fn task_change(
        &self,
        kind: TaskKind,
        vm: &Vm,
        node: Option<NodeId>,
        by: String,
    ) -> Result<Change, Status> {
        match (kind, &vm.place) {
            (TaskKind::Start, Place::Stopped) => self.check_no_saved_user(vm).await?,
            (TaskKind::Shutdown, Place::Runner(runner)) => self.check_disks_named(vm, runner)?,
            _ => {}
        }
        Ok(Change::BeginTask(TaskRequest { vm: vm.id, kind, node, by }))
    }

    /// Resolves the node that a request names. An empty name gives `None`, which lets the planner choose.
    pub fn named_node(&self, name: &str) -> Result<Option<NodeId>, Status> {
        (!name.is_empty()).then(|| self.find_node(name).map(|node| node.id)).transpose()
    }

    async fn commit_task(&self, vm: &Vm, change: Change) -> Result<v1::VmReply, Status> {
        let task = match commit(&self.controller, change).await? {
            Outcome::Task(task) => task.0,
            _ => 0,
        };
        self.vm_reply(vm, task)
    }

    /// Refuses a shutdown if a disk's file was deleted. A shutdown must lose no data, but it would close the last open
    /// handle to that file, and so destroy the disk's contents.
    fn check_disks_named(&self, vm: &Vm, runner: &Runner) -> Result<(), Status> {
        let observed = self.controller.observed();
        let report = observed.report(runner.node, vm.id, runner.epoch);
        match report.and_then(|report| VmmReason::DiskFile.detail_of(&report.reason)) {
            None => Ok(()),
            Some(warning) => Err(Status::failed_precondition(format!(
                "{warning}. To stop the VM and lose the data, use `bell vm stop {}`",
                vm.spec.name
            ))),
        }
    }

    pub async fn pause_vm(&self, request: v1::VmRequest) -> Result<v1::VmReply, Status> {
        self.set_paused(&request.vm, true).await
    }

    pub async fn resume_vm(&self, request: v1::VmRequest) -> Result<v1::VmReply, Status> {
        self.set_paused(&request.vm, false).await
    }

    async fn set_paused(&self, vm: &str, paused: bool) -> Result<v1::VmReply, Status> {
        let found = self.find_vm(vm)?;
        let change = Change::SetPaused { vm: found.id, paused };
        let committed = commit(&self.controller, change).await?;
        // The desired state is already committed. If this leader dies now, repeating the request completes the change.
        match agents::set_paused(&self.controller, &found, paused).await {
            Ok(()) => {
                if let Some(runner) = found.place.runner() {
                    self.controller.note(|observed| {
                        observed.note_paused(runner.node, found.id, runner.epoch, paused);
                    });
                }
                self.vm_reply(&found, 0)
            }
            // The command may have been executed, so keep the committed desired state. Repeating the request completes
            // the change.
            Err(status) if agents::is_unknown(status.code()) => {
                let word = if paused { "pause" } else { "resume" };
                Err(outcome_unknown(&format!("{word} VM {vm}"), &status))
            }
            Err(status) if committed == Outcome::Unchanged => Err(status),
            Err(status) => {
                let undo = Change::SetPaused { vm: found.id, paused: !paused };
                commit(&self.controller, undo).await?;
                Err(status)
            }
        }
    }
}

/// An online node that may run the VM; if possible, one that supports its hardware.
pub fn possible_node(controller: &Controller, spec: &Spec) -> Option<Node> {
    let state = controller.state();
    let mut nodes =
        state.compute_nodes().filter(|node| node.is_online() && spec.may_run_on(node.id));
    nodes.clone().find(|node| unmet(spec, true, node).is_none()).or_else(|| nodes.next()).cloned()
}
