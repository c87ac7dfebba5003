//! RPCs that create and list VMs, and start tasks on them.

use bellwether_core::command::Change;
use bellwether_core::hardware::drives::lacks_nvram;
use bellwether_core::hardware::needs::unmet;
use bellwether_core::placement::PlacementChange;
use bellwether_core::task::TaskRequest;
use bellwether_core::{Node, Outcome, Place, Runner, TaskKind, Vm};
use bellwether_proto::v1;
use bellwether_types::NodeId;
use bellwether_types::vm::VmSpec;
use tonic::{Status, Streaming};

use super::drives::plan_nvram;
use super::work::NewVolumes;
use super::{AdminApi, BoxStream, DISK_FILE_WARNING, outcome_unknown};
use crate::api::{commit, console, refusal};
use crate::controller::Controller;
use crate::lead::orders;

/// How many nodes are asked for a console log before the request fails.
const LOG_READERS_MAX: usize = 3;

impl AdminApi {
    pub(super) fn find_vm(&self, name: &str) -> Result<Vm, Status> {
        self.scope.find_vm(&self.controller.state(), name).cloned()
    }

    pub(super) async fn get_vm(&self, request: v1::VmRequest) -> Result<v1::VmReply, Status> {
        self.vm(&request.vm)
    }

    pub(super) fn vm(&self, name: &str) -> Result<v1::VmReply, Status> {
        self.vm_reply(&self.find_vm(name)?, 0)
    }

    pub(super) fn vm_reply(&self, vm: &Vm, task: u64) -> Result<v1::VmReply, Status> {
        let state = self.controller.state();
        let now = state.vms.get(&vm.id).filter(|now| self.scope.sees(&now.profile.pool));
        Ok(v1::VmReply { vm: Some(self.describe(&state, now.unwrap_or(vm))), task })
    }

    pub(super) async fn create_vm(
        &self,
        request: v1::CreateVmRequest,
        who: String,
    ) -> Result<v1::VmReply, Status> {
        let start = request.start;
        let vm = self.draft(request, &[])?;
        self.scope.check_start(start, &vm.profile.pool)?;
        self.inspect(&vm.spec, None).await?;
        if start {
            self.admit(&vm)?;
        }
        // A repeated command is to be told of its name, not of its disks.
        let (id, name) = (vm.id, &vm.spec.name);
        if self.controller.state().find_vm(name).is_some_and(|vm| vm.spec.name == *name) {
            return Err(Status::already_exists(format!("there is a VM named {name} already")));
        }
        match lacks_nvram(&vm.spec) {
            true => self.create_with_nvram(vm).await?,
            false => self.commit_creation(vm).await?,
        }
        match start {
            true => self.begin(TaskKind::Start, &id.to_string(), "", who).await,
            false => self.vm(&id.to_string()),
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
            self.commit_provision(vm, &new, None).await.map(drop)
        };
        let created = created.await;
        new.settle(created).await
    }

    async fn commit_creation(&self, vm: Vm) -> Result<(), Status> {
        let Vm { id, spec, rules, arbiter, profile, .. } = vm;
        let _requested = self.check_unshared(id, &spec).await?;
        let change = if profile.pool.is_empty() && profile.affinity.is_empty() {
            // Controllers of the first release know only this one.
            Change::CreateVm { id, spec, rules, arbiter }
        } else {
            let (volumes, copied) = (Default::default(), None);
            Change::Provision { id, spec, rules, arbiter, profile, volumes, copied }
        };
        commit(&self.controller, change).await.map(drop)
    }

    /// Asks one of the VM's possible nodes whether its files are there and good, so that a mistake
    /// is found now and not in the middle of a failover.
    ///
    /// A change is not refused for a problem that the VM had `before` it.
    pub(super) async fn inspect(
        &self,
        spec: &VmSpec,
        before: Option<&VmSpec>,
    ) -> Result<(), Status> {
        let mut problems = self.problems_of(spec).await;
        if let Some(before) = before.filter(|_| !problems.is_empty()) {
            let known = self.problems_of(before).await;
            problems.retain(|problem| !known.contains(problem));
        }
        match problems.is_empty() {
            true => Ok(()),
            false => Err(Status::invalid_argument(problems.join("; "))),
        }
    }

    pub(super) async fn problems_of(&self, spec: &VmSpec) -> Vec<String> {
        let Some(node) = possible_node(&self.controller, spec) else { return Vec::new() };
        // A node that cannot be asked now says nothing about the VM.
        orders::inspect(&self.controller, &node, spec).await.unwrap_or_else(|error| {
            tracing::warn!(node_id = node.id.0, %error, "cannot inspect the VM's files");
            Vec::new()
        })
    }

    pub(super) async fn start_vm(
        &self,
        request: v1::StartVmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.begin(TaskKind::Start, &request.vm, &request.node, by).await
    }

    pub(super) async fn shutdown_vm(
        &self,
        request: v1::StopVmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.begin(TaskKind::Shutdown, &request.vm, "", by).await
    }

    pub(super) async fn stop_vm(
        &self,
        request: v1::StopVmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.begin(TaskKind::Stop, &request.vm, "", by).await
    }

    pub(super) async fn migrate_vm(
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

    pub(super) async fn restore_vm(
        &self,
        request: v1::StartVmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.begin(TaskKind::Restore, &request.vm, &request.node, by).await
    }

    pub(super) async fn discard_vm(
        &self,
        request: v1::VmRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.begin(TaskKind::Discard, &request.vm, "", by).await
    }

    pub(super) async fn save_vm(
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
        match (kind, &vm.place) {
            (TaskKind::Start, Place::Stopped) => self.check_no_saved_user(&vm).await?,
            (TaskKind::Shutdown, Place::Runner(runner)) => self.check_disks_named(&vm, runner)?,
            _ => {}
        }
        let request = TaskRequest { vm: vm.id, kind, node, by };
        self.commit_task(&vm, Change::BeginTask(request)).await
    }

    /// The node that a request names; none lets the planner choose.
    pub(super) fn named_node(&self, name: &str) -> Result<Option<NodeId>, Status> {
        (!name.is_empty()).then(|| self.find_node(name).map(|node| node.id)).transpose()
    }

    async fn commit_task(&self, vm: &Vm, change: Change) -> Result<v1::VmReply, Status> {
        let task = match commit(&self.controller, change).await? {
            Outcome::Task(task) => task.0,
            _ => 0,
        };
        self.vm_reply(vm, task)
    }

    /// A shutdown promises that nothing is lost, but it would close the only handle on a deleted disk file.
    fn check_disks_named(&self, vm: &Vm, runner: &Runner) -> Result<(), Status> {
        let observed = self.controller.observed();
        let report = observed.report(runner.node, vm.id, runner.epoch);
        match report.and_then(|report| report.reason.strip_prefix(DISK_FILE_WARNING)) {
            None => Ok(()),
            Some(warning) => Err(Status::failed_precondition(format!(
                "{warning}. To stop the VM and lose the data, use `bell vm stop {}`",
                vm.spec.name
            ))),
        }
    }

    pub(super) async fn console(
        &self,
        input: Streaming<v1::ConsoleInputFrame>,
    ) -> Result<BoxStream<v1::ConsoleOutputFrame>, Status> {
        console::attach(&self.controller, self.scope.clone(), input).await
    }

    /// Any node can read the log, so another one is asked if the first cannot.
    pub(super) async fn get_console_log(
        &self,
        request: v1::ConsoleLogRequest,
    ) -> Result<v1::ConsoleLog, Status> {
        let vm = self.find_vm(&request.vm)?;
        let mut nodes: Vec<Node> = self
            .controller
            .state()
            .nodes
            .values()
            .filter(|node| node.is_online())
            .cloned()
            .collect();
        nodes.sort_by_key(|node| vm.place.runner().is_none_or(|runner| runner.node != node.id));
        let mut why = "no node is online".to_owned();
        for node in nodes.iter().take(LOG_READERS_MAX) {
            match orders::console_log(&self.controller, node, vm.id, request.hvc0).await {
                Ok(log) => return Ok(log),
                Err(status) => why = format!("{}: {}", node.name, super::why(&status)),
            }
        }
        Err(Status::failed_precondition(format!(
            "cannot read the console log from the shared storage: {why}"
        )))
    }

    pub(super) async fn delete_vm(
        &self,
        v1::VmRequest { vm }: v1::VmRequest,
        by: String,
    ) -> Result<v1::DeleteVmReply, Status> {
        let id = self.find_vm(&vm)?.id;
        let request = TaskRequest { vm: id, kind: TaskKind::Delete, node: None, by };
        commit(&self.controller, Change::BeginTask(request)).await?;
        let mut states = self.controller.raft.watch_state();
        let gone = states.wait_for(|view| !view.state.vms.contains_key(&id));
        match tokio::time::timeout(std::time::Duration::from_secs(10), gone).await {
            Ok(Ok(_)) => Ok(v1::DeleteVmReply {}),
            _ => Err(Status::deadline_exceeded(format!(
                "VM {vm} is still being deleted; see `bell task list`"
            ))),
        }
    }

    pub(super) async fn pause_vm(&self, request: v1::VmRequest) -> Result<v1::VmReply, Status> {
        self.set_paused(&request.vm, true).await
    }

    pub(super) async fn resume_vm(&self, request: v1::VmRequest) -> Result<v1::VmReply, Status> {
        self.set_paused(&request.vm, false).await
    }

    async fn set_paused(&self, vm: &str, paused: bool) -> Result<v1::VmReply, Status> {
        let found = self.find_vm(vm)?;
        let change = Change::SetPaused { vm: found.id, paused };
        let committed = commit(&self.controller, change).await?;
        // Intent first: should this leader die now, asking again does the rest.
        match orders::set_paused(&self.controller, &found, paused).await {
            Ok(()) => {
                if let Some(runner) = found.place.runner() {
                    self.controller.note(|observed| {
                        observed.note_paused(runner.node, found.id, runner.epoch, paused);
                    });
                }
                self.vm_reply(&found, 0)
            }
            // It may have been done, so the intent stays; asking again does the rest.
            Err(status) if orders::is_unknown(status.code()) => {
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
pub(super) fn possible_node(controller: &Controller, spec: &VmSpec) -> Option<Node> {
    let state = controller.state();
    let may = |id: &NodeId| spec.possible_owners.is_empty() || spec.possible_owners.contains(id);
    let mut nodes = state.nodes.values().filter(|node| node.is_online() && may(&node.id));
    nodes.clone().find(|node| unmet(spec, true, node).is_none()).or_else(|| nodes.next()).cloned()
}
