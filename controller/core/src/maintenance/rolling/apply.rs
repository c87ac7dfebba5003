//! The transitions of a rolling maintenance; [`crate::maintenance::rolling`] has the diagram.

use std::collections::BTreeSet;

use bellwether_types::{NodeId, TaskId};

use super::{HostEvent, HostStep, HostWork, MaintainChange, Maintenance};
use crate::apply::Applied;
use crate::command::{Outcome, Rejection};
use crate::state::State;
use crate::tasks::cluster_task::ClusterTaskKind;

/// How many VMs that did not return to a host after its maintenance are listed by name.
const NOT_RETURNED_MAX: usize = 8;

impl State {
    pub(crate) fn change_maintenance(&mut self, at: u64, change: MaintainChange) -> Applied {
        match change {
            MaintainChange::Begin { work, hosts, by } => {
                self.begin_maintenance(at, work, hosts, by)
            }
            MaintainChange::Resume { step_timeout_ms, by } => {
                self.resume_maintenance(at, step_timeout_ms, &by)
            }
            MaintainChange::Advance { task, step_no, event } => {
                let is_current = |it: &&Maintenance| (it.task, it.step_no) == (task, step_no);
                let Some(it) = self.running_maintenance().filter(is_current).cloned() else {
                    return Ok(Outcome::Unchanged);
                };
                match event {
                    HostEvent::Passed => self.pass_step(at, it),
                    HostEvent::Waiting { reason } => {
                        self.log_host(at, &it, &format!("waiting: {reason}"))
                    }
                    HostEvent::Failed { error, output } => self.fail_step(at, &it, &error, &output),
                }
                Ok(Outcome::Done)
            }
        }
    }

    fn begin_maintenance(
        &mut self,
        at: u64,
        work: HostWork,
        hosts: Vec<NodeId>,
        by: String,
    ) -> Applied {
        work.check()?;
        self.check_may_maintain()?;
        if hosts.is_empty() || BTreeSet::from_iter(&hosts).len() < hosts.len() {
            return Err(Rejection::invalid("name at least one node, and each only once"));
        }
        if let Some(id) = hosts.iter().find(|id| !self.nodes.contains_key(id)) {
            return Err(Rejection::not_found(format!("there is no node {id}")));
        }
        // This maintenance replaces a failed one, if any. If the failure left our first host drained, work on that host
        // may already have begun, so count this as the host's second attempt.
        let drained = self.maintenance.take().and_then(|it| it.drained);
        let drained = drained.filter(|it| hosts.first() == Some(it));
        let task = self.begin_cluster_task(at, ClusterTaskKind::Maintain, work.to_string(), by);
        let maintenance = Maintenance {
            task,
            begun_at: at,
            work,
            hosts,
            hosts_done: 0,
            step: HostStep::Check,
            step_no: 0,
            attempt: 1 + u32::from(drained.is_some()),
            has_run: false,
            reboot_from: None,
            drained,
            cancelled_by: None,
        };
        self.enter_step(at, maintenance, HostStep::Check);
        Ok(Outcome::Task(task))
    }

    fn resume_maintenance(&mut self, at: u64, step_timeout_ms: Option<u64>, by: &str) -> Applied {
        let mut it = self.resumable_maintenance()?.clone();
        it.work.step_timeout_ms = step_timeout_ms.unwrap_or(it.work.step_timeout_ms);
        it.work.check()?;
        it.attempt += 1;
        it.cancelled_by = None;
        let task = it.task;
        self.reopen_cluster_task(at, task);
        self.log_host(at, &it, &format!("attempt {}, requested by {by}", it.attempt));
        let step = if it.step == HostStep::Return { it.step } else { HostStep::Check };
        self.enter_step(at, it, step);
        Ok(Outcome::Task(task))
    }

    fn pass_step(&mut self, at: u64, mut it: Maintenance) {
        let Some(boot_id) = it.host().and_then(|id| self.nodes.get(&id)).map(|node| node.boot_id)
        else {
            self.log_host(at, &it, "skipped, because it was removed from the cluster");
            return self.next_host(at, it);
        };
        it.has_run |= it.step == HostStep::Run;
        let step = match it.step {
            HostStep::Check => HostStep::MoveLeadership,
            HostStep::MoveLeadership => HostStep::Drain,
            HostStep::Drain if it.work.command.is_some() && !it.has_run => HostStep::Run,
            HostStep::Drain | HostStep::Run if it.work.reboot && it.cancelled_by.is_none() => {
                it.reboot_from = it.reboot_from.or(boot_id);
                if it.reboot_from == boot_id { HostStep::Reboot } else { HostStep::Validate }
            }
            HostStep::Drain | HostStep::Run | HostStep::Reboot => HostStep::Validate,
            HostStep::Validate => HostStep::Return,
            HostStep::Return => {
                self.log_not_returned(at, &it);
                return self.next_host(at, it);
            }
        };
        self.enter_step(at, it, step);
    }

    fn next_host(&mut self, at: u64, mut it: Maintenance) {
        it.hosts = it.hosts.into_iter().skip(1).collect();
        it.hosts_done += 1;
        it.has_run = false;
        it.reboot_from = None;
        it.attempt = 1;
        it.drained = None;
        match &it.cancelled_by {
            Some(by) => self.end_as_cancelled(at, it.task, by),
            None if it.hosts.is_empty() => self.end_cluster_task(at, it.task, Ok(())),
            None => return self.enter_step(at, it, HostStep::Check),
        }
        self.maintenance = None;
    }

    fn enter_step(&mut self, at: u64, mut it: Maintenance, step: HostStep) {
        it.step = step;
        it.step_no += 1;
        let Some(id) = it.host() else { return };
        // A host's own shutdown drains it, but that drain ends when the host reboots. So such a host does not count as
        // already drained, and this task starts a drain of its own.
        let is_leaving = self.shutdown.leaving.get(&id).is_some_and(|mark| !mark.is_drained);
        let is_cordoned = !is_leaving && self.nodes.get(&id).is_some_and(|node| node.cordoned);
        let is_ours = it.drained == Some(id);
        let text = match step {
            HostStep::Check => "checking quorum and capacity".into(),
            HostStep::MoveLeadership => String::new(),
            HostStep::Drain if is_cordoned => "already drained".into(),
            HostStep::Drain => "draining".into(),
            HostStep::Run => format!("running {}", it.work.command.as_deref().unwrap_or_default()),
            HostStep::Reboot => "rebooting".into(),
            HostStep::Validate => "validating".into(),
            HostStep::Return if is_cordoned && !is_ours => "stays drained, as it was before".into(),
            HostStep::Return => "returning its VMs".into(),
        };
        self.log_host(at, &it, &text);
        if step == HostStep::Drain && !is_cordoned && self.cordon(at, id, true).is_ok() {
            it.drained = Some(id);
        }
        if step == HostStep::Return && is_ours {
            it.drained = None;
        }
        self.maintenance = Some(it);
        if step == HostStep::Return && is_ours {
            // Ignore the error: resuming fails only if the node was removed, and this step skips a removed node.
            let _removed = self.resume_node(at, id, true);
        }
    }

    fn fail_step(&mut self, at: u64, it: &Maintenance, error: &str, output: &[String]) {
        for line in output {
            self.log_host(at, it, &format!("| {line}"));
        }
        let error = format!("{}, step {}: {error}", self.host_name(it), it.step.as_str());
        self.end_cluster_task(at, it.task, Err(error));
    }

    /// Cancels a maintenance. It stops at once if the work on the current host has not begun. Otherwise it first
    /// returns the host to service, unless it is cancelled a second time.
    pub(crate) fn cancel_maintain(&mut self, at: u64, id: TaskId, by: &str) -> Applied {
        let Some(mut it) = self.running_maintenance().filter(|it| it.task == id).cloned() else {
            return Ok(Outcome::Unchanged);
        };
        let has_begun =
            it.has_run || it.reboot_from.is_some() || it.attempt > 1 && it.drained.is_some();
        match it.step {
            HostStep::Check | HostStep::MoveLeadership | HostStep::Drain if !has_begun => {
                self.maintenance = None;
                if it.step == HostStep::Drain
                    && let Some(node) = it.drained
                {
                    let _removed = self.resume_node(at, node, true);
                }
            }
            // An earlier attempt on this host failed, and the host has not passed validation since. So leave it as it
            // is, rather than returning VMs to it. The operator can still resume the maintenance.
            HostStep::Check | HostStep::MoveLeadership | HostStep::Drain => {
                self.log_host(at, &it, "left as it is");
            }
            _ if it.cancelled_by.is_some() => self.log_host(at, &it, "left as it is"),
            _ => {
                let text = format!(
                    "{by} asked to cancel; the task stops when this host is back in service, or at once if it \
                     is cancelled again"
                );
                self.log_host(at, &it, &text);
                it.cancelled_by = Some(by.to_owned());
                self.maintenance = Some(it);
                return Ok(Outcome::Done);
            }
        }
        self.end_as_cancelled(at, id, by);
        Ok(Outcome::Done)
    }

    /// Called before an operator ends a node's drain. Refuses that while the maintenance may be about to reboot the
    /// host.
    pub(crate) fn release_from_maintenance(&mut self, node: NodeId) -> Result<(), Rejection> {
        let holds = |it: &&Maintenance| {
            it.host() == Some(node) && (HostStep::Drain..=HostStep::Validate).contains(&it.step)
        };
        if let Some(Maintenance { task, .. }) = self.running_maintenance().filter(holds) {
            return Err(Rejection::conflict(format!(
                "cannot resume {}: a maintenance is working on it; wait for it, or run `bell task cancel {task}`",
                self.node_name(node)
            )));
        }
        if let Some(it) = self.maintenance.as_mut().filter(|it| it.drained == Some(node)) {
            it.drained = None;
        }
        Ok(())
    }

    fn log_not_returned(&mut self, at: u64, it: &Maintenance) {
        let Some(node) = it.host() else { return };
        for (vm, why) in self.not_returned(node).into_iter().take(NOT_RETURNED_MAX) {
            self.log_host(at, it, &format!("VM {} did not return: {why}", self.vm_name(vm)));
        }
    }

    /// Updates the step that the cluster task displays, and logs `text` unless it is empty.
    fn log_host(&mut self, at: u64, it: &Maintenance, text: &str) {
        let name = self.host_name(it);
        let number = it.hosts_done + 1;
        let all = it.hosts_done as usize + it.hosts.len();
        let step = format!("{} {name} ({number} of {all})", it.step.as_str());
        let text = if text.is_empty() { String::new() } else { format!("{name}: {text}") };
        self.note_cluster_task(at, it.task, step, text);
    }

    fn host_name(&self, it: &Maintenance) -> String {
        it.host().map(|id| self.node_name(id)).unwrap_or_default()
    }
}
