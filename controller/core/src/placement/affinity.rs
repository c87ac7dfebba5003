//! Affinity groups, whose members run on one node. A group is hard if any member has it as hard. Hard groups that
//! share a member act as one.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::rules::{GROUPS_MAX, is_group_name};
use bellwether_types::spec::NAME_LEN_MAX;
use bellwether_types::text::excerpt;
use bellwether_types::{NodeId, Strength, VmId};

use crate::command::Rejection;
use crate::state::{Desired, State, Vm};
use crate::text::list_some;

/// The most VMs in one affinity group. The same limit applies to the union of hard groups that share members.
pub const MEMBERS_MAX: usize = 32;

pub type Groups = BTreeMap<String, Strength>;

impl State {
    /// The other members of one of a VM's groups. `vm` may be new, or differ from the one in the state.
    pub(crate) fn others_in(&self, group: &str, vm: &Vm) -> impl Iterator<Item = &Vm> {
        let id = vm.id;
        let others = self.index.rules.members(group).filter(move |other| *other != id);
        others.filter_map(|other| self.vms.get(&other))
    }

    pub(crate) fn is_hard_group(&self, group: &str, vm: &Vm) -> bool {
        let is_hard = |vm: &Vm| vm.profile.affinity.get(group) == Some(&Strength::Hard);
        is_hard(vm) || self.others_in(group, vm).any(is_hard)
    }

    /// The VMs that hard affinity binds to the same node as this VM, including those that are not running.
    pub fn bound_to(&self, vm: &Vm) -> Vec<&Vm> {
        let mut bound = BTreeMap::<VmId, &Vm>::new();
        let mut open: Vec<&String> = vm.profile.affinity.keys().collect();
        let mut seen = BTreeSet::new();
        while let Some(group) = open.pop() {
            if seen.insert(group) && self.is_hard_group(group, vm) {
                for other in self.others_in(group, vm) {
                    open.extend(other.profile.affinity.keys());
                    bound.insert(other.id, other);
                }
            }
        }
        bound.into_values().collect()
    }

    /// The VMs that share any affinity group with this one.
    pub(crate) fn grouped_with(&self, vm: &Vm) -> Vec<&Vm> {
        let all = vm.profile.affinity.keys().flat_map(|group| self.others_in(group, vm));
        all.map(|other| (other.id, other)).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// The VMs outside a hard affinity group that share a soft group with `vm`, or with another member that should run.
    /// `bound` is the result of [`Self::bound_to`].
    pub(crate) fn soft_partners(&self, vm: &Vm, bound: &[&Vm]) -> Vec<&Vm> {
        let mut partners = self.grouped_with(vm);
        for member in bound {
            // A member's only group is the hard one.
            if member.desired == Desired::Running && member.profile.affinity.len() > 1 {
                partners.extend(self.grouped_with(member));
            }
        }
        partners.retain(|it| it.id != vm.id && bound.iter().all(|member| member.id != it.id));
        partners.sort_by_key(|it| it.id);
        partners.dedup_by_key(|it| it.id);
        partners
    }

    /// The state for a trial placement of VMs that the cluster does not have yet. The planner finds the members of an
    /// affinity group in the state, so this adds those of `vms` that have a group, as VMs that should run.
    pub fn with_groups_of<'v>(&self, vms: impl IntoIterator<Item = &'v Vm>) -> Cow<'_, Self> {
        let mut draft = Cow::Borrowed(self);
        for vm in vms {
            if !vm.profile.affinity.is_empty() {
                draft.to_mut().put_in_draft(Vm { desired: Desired::Running, ..vm.clone() });
            }
        }
        draft
    }

    /// Adds or replaces a VM in a scratch copy of the state.
    pub(crate) fn put_in_draft(&mut self, vm: Vm) {
        let mut index = std::mem::take(&mut self.index);
        if let Some(old) = self.vms.get(&vm.id) {
            index.take_out(old, self);
        }
        index.put_in(&vm, self);
        self.vms.insert(vm.id, vm);
        self.index = index;
    }

    /// Refuses affinity groups that are invalid, or that contradict the anti-affinity groups or the possible owners
    /// of their members.
    pub fn check_affinity(&self, vm: &Vm) -> Result<(), Rejection> {
        if vm.profile.affinity.is_empty() {
            return Ok(());
        }
        let about = |why: String| format!("VM {}: {why}", vm.spec.name);
        let refuse = |why: String| Rejection::conflict(about(why));
        check_groups(&vm.profile.affinity).map_err(|why| Rejection::invalid(about(why)))?;
        let mut bound = self.bound_to(vm);
        let is_full = |group: &String| self.others_in(group, vm).count() >= MEMBERS_MAX;
        if bound.len() >= MEMBERS_MAX || vm.profile.affinity.keys().any(is_full) {
            return Err(refuse(format!(
                "affinity groups can keep at most {MEMBERS_MAX} VMs together; use smaller groups"
            )));
        }
        for other in self.grouped_with(vm) {
            check_not_apart(vm, other).map_err(refuse)?;
        }
        bound.push(vm);
        for (index, one) in bound.iter().enumerate() {
            for other in &bound[..index] {
                check_not_apart(one, other).map_err(refuse)?;
            }
        }
        self.check_common_owner(&bound).map_err(refuse)
    }

    fn check_common_owner(&self, members: &[&Vm]) -> Result<(), String> {
        let limited: Vec<_> =
            members.iter().filter(|vm| !vm.spec.possible_owners.is_empty()).collect();
        let is_common = |node: &NodeId| members.iter().all(|vm| vm.may_run_on(*node));
        if limited.first().is_none_or(|first| first.spec.possible_owners.iter().any(is_common)) {
            return Ok(());
        }
        let owners = limited.iter().map(|vm| {
            let nodes = vm.spec.possible_owners.iter().map(|node| self.node_name(*node));
            format!("VM {}: {}", vm.spec.name, nodes.collect::<Vec<_>>().join(", "))
        });
        Err(format!(
            "the members of its hard affinity group would have no possible owner in common ({}); give them one \
             with `--owner`, or make the group soft",
            owners.collect::<Vec<_>>().join("; ")
        ))
    }
}

impl Vm {
    /// Whether a node is among the VM's possible owners.
    pub fn may_run_on(&self, node: NodeId) -> bool {
        self.spec.may_run_on(node)
    }

    /// The node of the VM's runner, if it has one.
    pub fn runs_on(&self) -> Option<NodeId> {
        self.place.runner().map(|runner| runner.node)
    }
}

fn check_groups(groups: &Groups) -> Result<(), String> {
    if groups.len() > GROUPS_MAX {
        return Err(format!("{} affinity groups; the maximum is {GROUPS_MAX}", groups.len()));
    }
    groups.keys().find(|name| !is_group_name(name)).map_or(Ok(()), |name| {
        Err(format!(
            "invalid affinity group name `{}`: use 1 to {NAME_LEN_MAX} letters, digits and hyphens",
            excerpt(name)
        ))
    })
}

fn check_not_apart(one: &Vm, other: &Vm) -> Result<(), String> {
    let mut groups = one.rules.anti_affinity.keys();
    groups.find(|group| other.rules.anti_affinity.contains_key(*group)).map_or(Ok(()), |group| {
        Err(format!(
            "VM {} and VM {} would be kept together by affinity, and apart by anti-affinity group {group}; remove \
             one of the two rules with `--affinity` or `--apart`",
            one.spec.name, other.spec.name
        ))
    })
}

/// Formats `VM a, VM b and 3 more`. Each name follows the word "VM", because the API finds names by that word in order
/// to hide them from the users of other pools.
pub(crate) fn names_of(vms: &[&Vm]) -> String {
    const NAMED_MAX: usize = 4;
    let mut names: Vec<String> = vms.iter().map(|vm| format!("VM {}", vm.spec.name)).collect();
    names.sort_unstable();
    list_some(names.iter().take(NAMED_MAX), names.len(), ", ")
}
