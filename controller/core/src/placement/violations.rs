//! The placement rules that running VMs violate, for example because a rule was set after they had started.

use std::fmt;

use bellwether_types::{NodeId, Strength};

use super::affinity::names_of;
use crate::reconcile::why_not_enforced;
use crate::state::{State, Vm};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    Owners,
    AntiAffinity,
    Affinity,
}

impl Rule {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Owners => "possible-owners",
            Self::AntiAffinity => "anti-affinity",
            Self::Affinity => "affinity",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    pub rule: Rule,
    /// The name of the group; empty if the violated rule is the list of possible owners.
    pub group: String,
    pub strength: Strength,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.rule {
            Rule::Owners => f.write_str("its possible owners"),
            rule => write!(f, "{} {} group {}", self.strength.as_str(), rule.as_str(), self.group),
        }
    }
}

impl State {
    /// The rules that a VM violates where it runs.
    pub fn violations(&self, vm: &Vm) -> Vec<Violation> {
        let Some(node) = vm.runs_on() else { return Vec::new() };
        let violation = |rule, group: &str, is_hard| {
            let strength = if is_hard { Strength::Hard } else { Strength::Soft };
            Violation { rule, group: group.to_owned(), strength }
        };
        let mut found = Vec::new();
        if !vm.may_run_on(node) {
            found.push(violation(Rule::Owners, "", true));
        }
        for group in vm.rules.anti_affinity.keys() {
            let sharing = self.sharing(node, group);
            let is_hard = |vm: &&Vm| vm.rules.anti_affinity.get(group) == Some(&Strength::Hard);
            if sharing.len() > 1 {
                found.push(violation(Rule::AntiAffinity, group, sharing.iter().any(is_hard)));
            }
        }
        for group in vm.profile.affinity.keys() {
            if !self.elsewhere(group, vm).is_empty() {
                found.push(violation(Rule::Affinity, group, self.is_hard_group(group, vm)));
            }
        }
        found
    }

    /// The members of an anti-affinity group that run on a node. The result may be empty if only one member runs there.
    pub(crate) fn sharing(&self, node: NodeId, group: &str) -> Vec<&Vm> {
        let members = self.index.members(group).and_then(|nodes| nodes.get(&node));
        if members.is_none_or(|members| members.all < 2) {
            return Vec::new();
        }
        self.vms_of(node).filter(|vm| vm.rules.anti_affinity.contains_key(group)).collect()
    }

    /// The members of a VM's affinity group that run on another node.
    fn elsewhere(&self, group: &str, vm: &Vm) -> Vec<&Vm> {
        let is_elsewhere = |other: &&Vm| other.runs_on().is_some_and(|at| Some(at) != vm.runs_on());
        self.others_in(group, vm).filter(is_elsewhere).collect()
    }

    /// How a VM violates a rule, with the names of nodes and other VMs.
    pub fn cause_of(&self, vm: &Vm, violation: &Violation) -> String {
        let Some(node) = vm.runs_on() else { return String::new() };
        let here = self.node_name(node);
        match violation.rule {
            Rule::Owners => format!("it runs on {here}"),
            Rule::AntiAffinity => {
                let mut others = self.sharing(node, &violation.group);
                others.retain(|other| other.id != vm.id);
                format!("it runs on {here} with {}", names_of(&others))
            }
            Rule::Affinity => {
                let others = self.elsewhere(&violation.group, vm);
                format!("it runs on {here} without {}", names_of(&others))
            }
        }
    }

    /// Describes how the cluster or an operator can fix a violation. If `detailed` is true, this also runs the planner
    /// to see whether a migration can fix it now. That takes longer, and the text may then name any node or VM, so it
    /// is only for callers who may see them all.
    pub fn remedy_for(&self, vm: &Vm, violation: &Violation, detailed: bool, now: u64) -> String {
        let name = &vm.spec.name;
        let to = if violation.rule == Rule::Affinity { " --to NODE" } else { "" };
        let migrate = format!("migrate it with `bell vm migrate {name}{to}`");
        let follows = |vm: &Vm| self.placement.followers.contains_key(&vm.id);
        if violation.rule == Rule::Affinity
            && (follows(vm) || self.bound_to(vm).into_iter().any(follows))
        {
            return "the group is being migrated".to_owned();
        }
        if violation.strength == Strength::Soft {
            return format!("soft rules apply at the next start or migration; {migrate}");
        }
        if !self.policy.enforce_rules {
            return format!("{migrate}, or run `bell cluster set --enforce-rules on`");
        }
        if detailed && let Some(why) = why_not_enforced(self, vm, violation, now) {
            return format!("the cluster cannot correct this yet: {why}");
        }
        "the cluster corrects this by live migration".to_owned()
    }
}
