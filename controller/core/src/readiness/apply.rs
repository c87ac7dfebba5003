//! Commands that record the results of readiness tests, and raise events about them. See [`crate::readiness`].

use std::collections::BTreeMap;

use bellwether_types::VmId;

use super::{FINDINGS_MAX, Finding, Protection, ReadinessChange};
use crate::apply::EventSubject;
use crate::command::Outcome;
use crate::state::{Level, State};
use crate::text::list_some;

/// If a change affects more than this many VMs of one pool, a single event reports it and names only a few of the VMs.
const SINGLE_EVENTS_MAX: usize = 10;
const NAMED_MAX: usize = 3;

/// A VM whose protection has changed. `cause` may be empty.
struct Announced {
    vm: VmId,
    cause: String,
    incident: Option<u64>,
}

impl State {
    pub(crate) fn change_readiness(&mut self, at: u64, change: ReadinessChange) -> Outcome {
        match change {
            ReadinessChange::NoteFindings { findings } => self.note_findings(findings),
            ReadinessChange::Announce { protection, lost, regained, ended } => {
                for vm in ended {
                    self.readiness.announced.remove(&(vm, protection));
                }
                self.announce_lost(at, protection, lost);
                self.announce_regained(at, protection, regained);
                Outcome::Done
            }
        }
    }

    fn announce_lost(&mut self, at: u64, protection: Protection, lost: Vec<(VmId, String)>) {
        let mut vms = Vec::new();
        for (vm, cause) in lost {
            let incident = self.expose(vm, protection);
            if self.readiness.announced.insert((vm, protection)) {
                vms.push(Announced { vm, cause, incident });
            }
        }
        let one = format!("is not ready to {}", protection.action());
        let many = format!("are not ready to {}; `bell protection` says why", protection.action());
        self.announce_vms(at, Level::Warn, vms, &one, &many);
    }

    fn announce_regained(&mut self, at: u64, protection: Protection, regained: Vec<VmId>) {
        let mut vms = Vec::new();
        for vm in regained {
            if self.readiness.announced.remove(&(vm, protection)) {
                vms.push(Announced { vm, cause: String::new(), incident: None });
            }
        }
        let ready = format!("ready to {} again", protection.action());
        self.announce_vms(at, Level::Info, vms, &format!("is {ready}"), &format!("are {ready}"));
    }

    fn note_findings(&mut self, findings: Vec<Finding>) -> Outcome {
        let all = &mut self.readiness.findings;
        let mut count: usize = all.values().map(|nodes| nodes.len()).sum();
        let mut outcome = Outcome::Unchanged;
        for Finding { vm, node, problem } in findings {
            let mut nodes = all.remove(&vm).unwrap_or_default();
            let old = nodes.remove(&node);
            count -= usize::from(old.is_some());
            let new = if count < FINDINGS_MAX { problem } else { None };
            count += usize::from(new.is_some());
            if old != new {
                outcome = Outcome::Done;
            }
            if let Some(problem) = new {
                nodes.insert(node, problem);
            }
            if !nodes.is_empty() {
                all.insert(vm, nodes);
            }
        }
        outcome
    }

    /// Raises one event for each VM, or one event per pool if many of the pool's VMs are affected. `one` and `many` are
    /// the text after the VM names, in the singular and the plural.
    fn announce_vms(&mut self, at: u64, level: Level, vms: Vec<Announced>, one: &str, many: &str) {
        let mut pools = BTreeMap::<_, Vec<_>>::new();
        for Announced { vm: id, cause, incident } in vms {
            let Some(vm) = self.vms.get(&id) else { continue };
            pools.entry((vm.profile.pool.clone(), incident)).or_default().push((id, cause));
        }
        for ((pool, incident), vms) in pools {
            if vms.len() <= SINGLE_EVENTS_MAX {
                for (vm, cause) in vms {
                    self.event(
                        at,
                        level,
                        EventSubject { incident, ..EventSubject::vm(vm) },
                        format!("VM {} {one}", self.vm_name(vm)),
                    );
                    if !cause.is_empty()
                        && let Some(event) = self.events.back_mut()
                    {
                        event.summary = Some(event.text.clone());
                        event.text = format!("{}: {cause}", event.text);
                    }
                }
                continue;
            }
            let names = vms.iter().take(NAMED_MAX).map(|(vm, _)| self.vm_name(*vm));
            let text = format!("the VMs {} {many}", list_some(names, vms.len(), ", "));
            self.event(at, level, EventSubject::incident(incident), text);
            if let Some(event) = self.events.back_mut() {
                event.pool = pool;
            }
        }
    }
}
