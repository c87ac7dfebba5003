//! Permanent removal of controllers and nodes from the cluster.

use bellwether_types::{MemberRole, NodeId};

use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Index, Level, State, Vm, nodes_of};
use crate::text::list_some;
use crate::version;

/// How many VMs the event of a removal names. The reply to the request names all.
const NAMED_MAX: usize = 32;

impl State {
    pub(crate) fn remove_member(
        &mut self,
        at: u64,
        role: MemberRole,
        id: u64,
        by: &str,
    ) -> Applied {
        let name = match role {
            MemberRole::Controller => self.remove_controller(id)?,
            MemberRole::Agent => self.remove_node(at, NodeId(id))?,
        };
        self.removed.insert((role, id));
        self.forget_labels(&name);
        let what = match role {
            MemberRole::Controller => "controller",
            MemberRole::Agent => "node",
        };
        let text = format!("{by} removed the {what} {name} from the cluster");
        self.event(at, Level::Warn, EventSubject::node(&name), text);
        Ok(Outcome::Done)
    }

    /// Removes a controller from the state. The leader checks the quorum beforehand, and removes the Raft voter
    /// afterwards.
    fn remove_controller(&mut self, id: u64) -> Result<String, Rejection> {
        let Some(member) = self.controllers.get(&id) else {
            return Err(Rejection::not_found(format!("there is no controller {id}")));
        };
        if self.controllers.len() == 1 {
            let text = format!("cannot remove {}: it is the only controller", member.name);
            return Err(Rejection::conflict(text));
        }
        let name = member.name.clone();
        self.controllers.remove(&id);
        Ok(name)
    }

    /// Removes a node, provided that no VM runs or can start on it. This also applies to an unreachable node, because
    /// it may keep running its VMs indefinitely.
    fn remove_node(&mut self, at: u64, id: NodeId) -> Result<String, Rejection> {
        let Some(node) = self.nodes.get(&id) else {
            return Err(Rejection::not_found(format!("there is no node {id}")));
        };
        let name = node.name.clone();
        if self.serves_ceph(id) {
            return Err(Rejection::conflict(format!(
                "cannot remove {name}: it runs Ceph; move its data away first with `bell storage ceph remove-disk {name} --all`"
            )));
        }
        if let Some(lun) = self.live_luns().find(|it| it.server == Some(id)) {
            return Err(Rejection::conflict(format!(
                "cannot remove {name}: it serves {}; drain it or switch it off, so that another node takes over",
                self.lun_name(lun)
            )));
        }
        if node.is_online() && !node.cordoned {
            let text = format!(
                "cannot remove {name}: it is online and available for placement; drain it first with `bell node \
                 drain {name}`"
            );
            return Err(Rejection::conflict(text));
        }
        let task = |vm: &Vm| vm.task.and_then(|id| self.tasks.get(&id));
        if let Some(vm) = self.vms.values().find(|vm| nodes_of(vm, task(vm)).any(|at| at == id)) {
            return Err(Rejection::conflict(format!(
                "VM {} may still be running on {name}; wait until it has migrated or failed over. If {name} is \
                 permanently off, run `bell node confirm-down {name}`",
                vm.spec.name
            )));
        }
        let only_here = |vm: &&Vm| vm.spec.possible_owners.iter().eq([&id]);
        if let Some(vm) = self.vms.values().find(only_here) {
            return Err(Rejection::conflict(format!(
                "{name} is the only possible owner of VM {0}; set other owners first with `bell vm set {0} \
                 --owner NODE`",
                vm.spec.name
            )));
        }
        let affected = Vec::from_iter(self.vms_naming(id).map(|vm| format!("VM {}", vm.spec.name)));
        if self.version >= version::REMOVED_OWNERS && !affected.is_empty() {
            let text = format!(
                "{name} is no longer a possible or preferred owner of {}; if it joins again, add it with `bell vm set`",
                list_some(affected.iter().take(NAMED_MAX), affected.len(), ", ")
            );
            self.event(at, Level::Warn, EventSubject::node(&name), text);
        }
        self.forget_node(id);
        Ok(name)
    }

    /// The VMs that have a node among their possible or preferred owners.
    fn vms_naming(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        self.vms.values().filter(move |vm| {
            vm.spec.possible_owners.contains(&node) || vm.rules.preferred_owners.contains(&node)
        })
    }

    /// A warning for each VM whose owners the removal of a node changes, with the command that restores them. A host that
    /// joins again is a new node, whatever its name.
    pub fn removal_warnings(&self, node: NodeId) -> Vec<String> {
        let names =
            |nodes: &[NodeId]| Vec::from_iter(nodes.iter().map(|id| self.node_name(*id))).join(",");
        let (host, mut warnings) = (self.node_name(node), Vec::new());
        for vm in self.vms_naming(node) {
            let (name, mut options) = (&vm.spec.name, String::new());
            if vm.spec.possible_owners.contains(&node) {
                let owners = Vec::from_iter(vm.spec.possible_owners.iter().copied());
                options += &format!(" --owner {}", names(&owners));
            }
            if vm.rules.preferred_owners.contains(&node) {
                options += &format!(" --prefer {}", names(&vm.rules.preferred_owners));
            }
            warnings.push(format!(
                "{host} is no longer an owner of VM {name}; if it joins again, run `bell vm set {name}{options}`"
            ));
        }
        warnings
    }

    fn forget_node(&mut self, id: NodeId) {
        self.nodes.remove(&id);
        self.forget_origins(|_, origin| origin == id);
        self.placement.not_returned.retain(|it| it.node != id);
        self.placement.followers.retain(|_, follower| follower.node != id);
        for vm in self.vms.values_mut() {
            vm.spec.possible_owners.remove(&id);
            vm.rules.preferred_owners.retain(|owner| *owner != id);
        }
        // Rebuild the index: it depends on each VM's most preferred node, which may have changed for many VMs.
        self.index = Index::of(self);
    }
}
