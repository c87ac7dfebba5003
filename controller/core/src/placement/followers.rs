//! Records which VMs must follow a member of their hard affinity group. Moving one member, for any reason, moves the
//! whole group.

use bellwether_types::{NodeId, VmId};

use super::apply::count_failure;
use super::planner::{Planner, destination};
use super::returns::Follower;
use crate::apply::EventSubject;
use crate::state::{Desired, Level, State};
use crate::tasks::task::{Task, TaskKind};

impl State {
    /// Updates which VMs must migrate to rejoin their hard affinity group, after a command about the VM `id`. If the
    /// command ended a migration of that VM, `migration` is that task.
    pub(crate) fn settle_followers(&mut self, at: u64, id: VmId, migration: Option<&Task>) {
        // If this VM should follow its group but is sent to a different node, it stops being a follower. The group then
        // follows this VM instead.
        if let Some(node) = self.vms.get(&id).and_then(|vm| destination(self, vm))
            && self.placement.followers.get(&id).is_some_and(|follower| follower.node != node)
        {
            self.placement.followers.remove(&id);
        }
        if self.placement.followers.contains_key(&id) {
            self.settle_follower(at, id, migration)
        } else {
            self.settle_leader(at, id)
        }
        let mut followers = std::mem::take(&mut self.placement.followers);
        followers.retain(|vm, follower| self.still_follows(*vm, follower));
        self.placement.followers = followers;
    }

    fn settle_leader(&mut self, at: u64, id: VmId) {
        let Some(vm) = self.vms.get(&id).filter(|vm| !vm.profile.affinity.is_empty()) else {
            return;
        };
        let Some(node) = destination(self, vm) else { return };
        // Running members of the group follow this VM only if it migrates. After a takeover or a start, members that
        // run elsewhere stay there.
        let task = vm.task.and_then(|task| self.tasks.get(&task));
        let migrates = task.is_some_and(|task| task.kind == TaskKind::Migrate);
        let companions = Planner::new(self).companions(vm, node, migrates);
        for other in Vec::from_iter(companions.iter().map(|other| other.id)) {
            let follower = Follower { leader: id, node, since: at, failures: 0 };
            self.placement.followers.insert(other, follower);
        }
        self.note_progress(at, id);
    }

    fn settle_follower(&mut self, at: u64, id: VmId, migration: Option<&Task>) {
        let (Some(follower), Some(task)) = (self.placement.followers.get_mut(&id), migration)
        else {
            return;
        };
        let Follower { leader, node, .. } = *follower;
        if let Some(why) = count_failure(task, &mut follower.failures) {
            self.give_up_following(at, id, node, &why);
        }
        self.note_progress(at, leader);
    }

    fn note_progress(&mut self, at: u64, leader: VmId) {
        let followers = self.placement.followers.values_mut();
        followers.filter(|it| it.leader == leader).for_each(|it| it.since = at);
    }

    fn still_follows(&self, id: VmId, follower: &Follower) -> bool {
        let (Some(vm), Some(leader)) = (self.vms.get(&id), self.vms.get(&follower.leader)) else {
            return false;
        };
        let has_arrived = vm.task.is_none() && vm.runs_on() == Some(follower.node);
        vm.desired == Desired::Running
            && !has_arrived
            && destination(self, leader).or(leader.runs_on()) == Some(follower.node)
            && self.bound_to(leader).iter().any(|other| other.id == id)
    }

    /// Cancels the VM's pending migration to its affinity group on `node`. Returns whether there was one.
    pub(crate) fn give_up_following(&mut self, at: u64, id: VmId, node: NodeId, why: &str) -> bool {
        if self.placement.followers.get(&id).is_none_or(|follower| follower.node != node) {
            return false;
        }
        self.placement.followers.remove(&id);
        let (name, node) = (self.vm_name(id), self.node_name(node));
        let text = format!("VM {name} does not follow its affinity group to {node}: {why}");
        self.event(at, Level::Warn, EventSubject::vm(id), text);
        true
    }
}
