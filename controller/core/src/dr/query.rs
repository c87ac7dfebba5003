//! Looks up sites and replications, and says whether this site may run a VM.

use bellwether_types::text::excerpt;
use bellwether_types::{ClusterId, VmId};

use super::{DrChange, ReplicaFile, Replication, Role, Site};
use crate::command::Rejection;
use crate::network::Network;
use crate::saga::live_sealer;
use crate::state::{State, Vm};
use crate::tasks::task::TaskKind;
use crate::version;
use crate::vm::hardware::drives::is_cd;

/// Formats the error message for a reason that [`State::barred`] has returned.
pub(crate) fn cannot_run(vm: &str, why: &str) -> String {
    format!("VM {vm} cannot run at this site: {why}")
}

impl State {
    /// A site by its name or cluster ID.
    pub fn find_site(&self, name: &str) -> Result<&Site, Rejection> {
        let by_name = self.dr.sites.values().find(|site| site.name == name);
        let by_id = || self.dr.sites.get(&name.parse::<ClusterId>().ok()?);
        by_name.or_else(by_id).ok_or_else(|| {
            let name = excerpt(name);
            Rejection::not_found(format!("there is no site `{name}`; see `bell site list`"))
        })
    }

    /// The site's name for messages, or its ID if it is not paired.
    pub fn site_name(&self, id: ClusterId) -> String {
        self.dr.sites.get(&id).map_or_else(|| id.to_string(), |site| site.name.clone())
    }

    /// The most space that another site's data can use here: its replicas (disks and journals), and the VMs that came
    /// from that site.
    pub fn site_used_bytes(&self, site: ClusterId) -> u64 {
        let replications = self.dr.replications.values().filter(|it| it.peer == site);
        replications.map(|it| self.used_bytes(it)).fold(0, u64::saturating_add)
    }

    /// The bytes of one replication that count against the quota that this site gives the other site. VMs that came
    /// from the other site count even while this site owns them. Otherwise the other site could free its quota by
    /// switching VMs over.
    pub(crate) fn used_bytes(&self, replication: &Replication) -> u64 {
        if replication.is_home && replication.is_own_generation(replication.generation) {
            return 0;
        }
        // Once a VM has been created at this site, its replica files are managed volumes, and are no longer listed in
        // `files`. Count those volumes instead.
        let arrived = replication.vms.iter().filter(|(_, vm)| vm.files.is_empty());
        let paths = arrived.filter_map(|(id, _)| self.vms.get(id)).flat_map(|vm| {
            let disks = vm.spec.disks.iter().filter(|disk| !is_cd(disk)).map(|disk| &disk.path);
            disks.chain(&vm.spec.kernel).chain(&vm.spec.initrd)
        });
        let volumes = paths.filter_map(|path| self.volume_at(path)).map(|volume| volume.bytes);
        let files = replication.files().map(|file| file.bytes);
        let disk_bytes = files.chain(volumes).fold(0, u64::saturating_add);
        disk_bytes.saturating_add(replication.journal_bytes(disk_bytes))
    }

    /// Finds a replication by its ID, its name, or the name or ID of one of its VMs. The prefix `SITE/` limits the
    /// search to the replications with that site.
    pub fn find_replication(&self, name: &str) -> Result<&Replication, Rejection> {
        if let Some(replication) = self.dr.replications.get(name) {
            return Ok(replication);
        }
        let (site, plain) = match name.split_once('/') {
            Some((site, plain)) => (Some(self.find_site(site)?.id), plain),
            None => (None, name),
        };
        let vm = self.find_vm(plain).map(|vm| vm.id).or_else(|| plain.parse().ok());
        let has_vm =
            |it: &Replication| it.vms.iter().any(|(id, its)| its.name == plain || vm == Some(*id));
        let all = self.dr.replications.values().filter(|it| site.is_none_or(|id| id == it.peer));
        let mut found: Vec<_> = all.clone().filter(|it| it.name == plain).collect();
        if found.is_empty() {
            found.extend(all.filter(|it| has_vm(it)));
        }
        match found[..] {
            [replication] => Ok(replication),
            [] => Err(no_replication(name)),
            _ => {
                let choice = |it: &&Replication| {
                    format!("{}/{} (ID {})", self.site_name(it.peer), it.name, it.id)
                };
                let choices: Vec<_> = found.iter().map(choice).collect();
                Err(Rejection::invalid(format!(
                    "`{plain}` matches several replications; give one of {}",
                    choices.join(", ")
                )))
            }
        }
    }

    /// Finds a replicated VM by its ID, its name, or `SITE/NAME`. A VM's name at the owner site takes precedence over a
    /// local VM name.
    pub fn find_replicated_vm(&self, given: &str) -> Result<(&Replication, VmId), Rejection> {
        let (site, name) = given.split_once('/').map_or((None, given), |(at, vm)| (Some(at), vm));
        let is_shared = |it: &&Replication| site.is_none_or(|at| self.site_name(it.peer) == at);
        let shared = self.dr.replications.values().filter(is_shared);
        let members = shared.flat_map(|it| it.vms.iter().map(move |(id, vm)| (it, *id, vm)));
        let mut found = Vec::from_iter(members.clone().filter(|(_, _, vm)| vm.name == name));
        if found.is_empty() {
            let wanted = name.parse().ok().or_else(|| self.index.named(name));
            found.extend(members.filter(|(_, id, _)| wanted == Some(*id)));
        }
        let given = excerpt(given);
        match found[..] {
            [(replication, id, _)] => Ok((replication, id)),
            [] => Err(Rejection::not_found(format!(
                "there is no replicated VM `{given}`; list the VMs, not their groups, as `bell replication status` \
                 shows them"
            ))),
            _ => Err(Rejection::invalid(format!(
                "several replicated VMs are named `{given}`; write SITE/NAME"
            ))),
        }
    }

    /// The name that a replicated VM has at its owner site.
    pub fn replicated_name(&self, vm: VmId) -> Option<&str> {
        Some(&self.replication_of(vm)?.vms.get(&vm)?.name)
    }

    pub(crate) fn replication(&self, id: &str) -> Result<&Replication, Rejection> {
        self.dr.replications.get(id).ok_or_else(|| no_replication(id))
    }

    pub fn replication_of(&self, vm: VmId) -> Option<&Replication> {
        self.dr.replications.get(self.index.replication_of(vm)?)
    }

    /// Finds a replication that has a file at this site which matches `test`.
    pub(crate) fn replica_with(&self, test: impl Fn(&ReplicaFile) -> bool) -> Option<&Replication> {
        self.dr.replications.values().find(|it| it.files().any(&test))
    }

    /// Whether this site may run and change a VM, ignoring whether its ownership is confirmed. The site owns every VM
    /// that is not replicated.
    pub fn is_owned(&self, vm: VmId) -> bool {
        self.replication_of(vm).is_none_or(|replication| replication.may_run(vm))
    }

    /// Explains that a VM is owned by another site, or is moving between sites. A change of its settings here would be lost.
    pub fn why_away(&self, vm: VmId) -> Option<String> {
        let replication = self.replication_of(vm)?;
        match (&replication.role, replication.may_run(vm)) {
            (Role::Switching { .. } | Role::Surrendered { .. }, _)
            | (Role::Arriving { .. }, false) => Some(
                "it is moving between sites; repeat this at the site that has it afterwards".into(),
            ),
            (_, true) => None,
            (_, false) => Some(format!(
                "site {} owns it; run this command there",
                self.site_name(replication.peer)
            )),
        }
    }

    /// The cause and the remedy, if this site has the replica and the owner site no longer knows the replication.
    pub fn why_forgotten(&self, replication: &Replication) -> Option<String> {
        if !replication.is_forgotten || replication.role != Role::Replica {
            return None;
        }
        let name = &replication.name;
        let site = self.site_name(replication.peer);
        Some(format!(
            "site {site} no longer knows the replication {name}, so it sends no changes and would not stop its VMs \
             after a failover; if it still has them, run `bell replication disable {name} --force` here, and enable \
             the replication again there"
        ))
    }

    /// The cause and the remedy, if the owner site was recovered from a state with an earlier generation than the
    /// replica has. `theirs` is the other site's generation, from an answer to a request that was sent while this site
    /// had its present generation.
    ///
    /// The owner does not take the later generation by itself. It has lost the record of that generation: which disks
    /// the VMs arrived with, whether they arrived completely, and whether it has offered them to the other site since.
    pub fn why_owner_outdated(&self, replication: &Replication, theirs: u64) -> Option<String> {
        let Replication { id, name, generation, .. } = replication;
        let has_surrendered = matches!(replication.role, Role::Surrendered { .. });
        let ours = *generation;
        let is_owner = replication.owns() || has_surrendered;
        let is_outdated = match replication.role {
            Role::Replica | Role::Leaving { .. } => {
                (1..ours).contains(&theirs) && !replication.is_own_generation(theirs)
            }
            _ => is_owner && theirs > ours && replication.is_own_generation(theirs),
        };
        if !is_outdated {
            return None;
        }
        let here = "this site".to_owned();
        let there = format!("site {}", self.site_name(replication.peer));
        let (owner, replica) = if is_owner { (here, there) } else { (there, here) };
        let old = ours.min(theirs);
        let new = ours.max(theirs);
        // The witness cannot be removed without the replica. Once that is gone, nothing can fail over.
        let site_lost = if replication.automatic.is_some() { " --site-lost" } else { "" };
        // The commands name the ID, because the two sites may have different names for the replication.
        let disable = format!("`bell replication disable {id} --force{site_lost}`");
        // Only a failover ends a surrender. It must not come first, or the owner would send to the old replica.
        let failover = format!("`bell dr failover {id} --no-start`");
        let at_owner = match replication.role {
            Role::Surrendered { .. } => format!("{failover} and {disable}"),
            Role::Disabling => "wait until the replication is gone".to_owned(),
            _ => disable,
        };
        let mut text = format!(
            "{owner} was recovered with generation {old} of {name}, but the replica has generation {new}, so nothing \
             is replicated. Check that the VMs have their current data at {owner}. Then run `bell replication disable \
             {id} --force` at {replica}, then {at_owner} at {owner}, and enable the replication again"
        );
        if !is_owner {
            // The replica's site does not know the owner's role.
            text += &format!(
                ". If {owner} shows `surrendered`, run {failover} there between the two commands"
            );
        }
        Some(text)
    }

    /// The command that records whether the owner site lists a replica's replication, if that has changed. The answer
    /// must be to a request that was sent after the replica was created.
    pub fn forgotten_update(&self, replica: &Replication, is_listed: bool) -> Option<DrChange> {
        let is_forgotten = !is_listed;
        if self.version < version::SITE_SAFEGUARDS
            || replica.role != Role::Replica
            || replica.is_forgotten == is_forgotten
        {
            return None;
        }
        let id = replica.id.clone();
        let generation = replica.generation;
        Some(DrChange::NoteForgotten { id, generation, is_forgotten })
    }

    /// The VMs that must run before this one starts. VMs that have moved to the other site are left out.
    pub fn start_dependencies(&self, vm: &Vm) -> impl Iterator<Item = VmId> {
        let is_away = |id: VmId| {
            let is_arriving = |it: &Replication| matches!(it.role, Role::Arriving { .. });
            self.replication_of(id).is_some_and(|it| !it.may_run(id) && !is_arriving(it))
        };
        let all = vm.rules.start_after.iter().copied();
        all.filter(move |id| self.version < version::BY_ID || !is_away(*id))
    }

    /// One warning for each start dependency whose two VMs would be at different sites after a switchover of this
    /// replication.
    pub fn separated_dependencies(&self, replication: &Replication) -> Vec<String> {
        let stays = |id: &VmId| !replication.vms.contains_key(id) && self.is_owned(*id);
        let mut pairs = Vec::new();
        for vm in replication.vms.keys().filter_map(|id| self.vms.get(id)) {
            pairs.extend(self.index.dependents(vm.id).filter(stays).map(|later| (later, vm.id)));
            pairs.extend(self.start_dependencies(vm).filter(stays).map(|first| (vm.id, first)));
        }
        let warning = |(later, first)| {
            let later = self.vm_name(later);
            let first = self.vm_name(first);
            format!(
                "VM {later} starts after VM {first}, but only one of them is in replication {}; while they are at \
                 different sites, {later} does not wait for {first}. A consistency group or a recovery plan moves both",
                replication.name
            )
        };
        pairs.into_iter().map(warning).collect()
    }

    /// One warning for each backup policy that would no longer back up VMs of this replication after a switchover. VMs
    /// that had a policy at the other site when they came from there are left out.
    pub fn interrupted_policies(&self, replication: &Replication) -> Vec<String> {
        let uncovered = || replication.vms.iter().filter(|(_, vm)| !vm.has_policy_at_peer);
        let vms = || uncovered().filter_map(|(id, _)| self.vms.get(id));
        let policies = self.backups.policies.iter();
        let covering =
            policies.filter(|(_, policy)| vms().any(|vm| policy.settings.covers(self, vm)));
        let warning = |(name, _)| {
            format!(
                "backup policy {name} skips the VMs of {} while they are at site {}; they need a policy there",
                replication.name,
                self.site_name(replication.peer)
            )
        };
        covering.map(warning).collect()
    }

    pub fn has_backup_policy(&self, vm: &Vm) -> bool {
        self.backups.policies.values().any(|policy| policy.settings.covers(self, vm))
    }

    /// The cause and the remedy, if only the other site has a backup policy for a VM and nobody has accepted that. `vm`
    /// is the VM as it is or would be at this site.
    pub fn missing_backup_policy(&self, vm: &Vm) -> Option<String> {
        let replication = self.replication_of(vm.id)?;
        let is_expected = replication.vms.get(&vm.id)?.has_policy_at_peer;
        if !is_expected || replication.settings.are_backups_optional || self.has_backup_policy(vm) {
            return None;
        }
        let here = self.cluster.as_ref().map_or("", |cluster| cluster.name.as_str());
        Some(format!(
            "VM {} is in a backup policy at {}, and in none at {here}; add it to one there, or run `bell replication \
             set {} --require-backups off` at its owner",
            vm.spec.name,
            self.site_name(replication.peer),
            replication.name
        ))
    }

    /// Warnings for a switchover: one for each network that has firewall rules and is used by this replication's VMs.
    /// Those rules do not move to the other site with the VMs.
    pub fn abandoned_firewalls(&self, replication: &Replication) -> Vec<String> {
        let vms = || replication.vms.keys().filter_map(|id| self.vms.get(id));
        let is_used =
            |network: &Network| vms().flat_map(|vm| &vm.spec.nics).any(|it| network.has(it));
        let networks = self.catalog.networks.iter();
        let filtering = networks.filter(|(_, it)| !it.firewall.is_empty() && is_used(it));
        let warning = |(name, _)| {
            format!(
                "the firewall rules of network {name} stay at this site; check that the network of {} at site {} has \
                 them too",
                replication.name,
                self.site_name(replication.peer)
            )
        };
        filtering.map(warning).collect()
    }

    /// Whether this site's stopped copy of a VM is kept when the replica is deleted. The copy is kept if it has
    /// checkpoints, because checkpoints are not replicated and exist nowhere else.
    pub(crate) fn outlives_replica(&self, vm: &Vm) -> bool {
        self.version >= version::BY_ID && vm.is_at_rest() && vm.checkpoint_names().next().is_some()
    }

    /// If disaster recovery needs this network, returns why it cannot be deleted, and the remedy. That can be so even
    /// if no VM of this site uses the network.
    pub(crate) fn recovery_needs_network(&self, name: &str) -> Option<String> {
        if self.version < version::BY_ID {
            return None;
        }
        for replication in self.dr.replications.values().filter(|it| !it.owns()) {
            let Some(site) = self.dr.sites.get(&replication.peer) else { continue };
            let is_it = |theirs: &&String| match site.networks.get(*theirs) {
                Some(ours) => ours == name,
                None => *theirs == name && !site.only_mapped_networks,
            };
            for vm in replication.vms.values() {
                if let Some(theirs) = vm.networks.iter().find(is_it).map(|it| excerpt(it)) {
                    return Some(format!(
                        "the replica of VM {} needs it to fail over; first run `bell site set {} --map-network \
                         {theirs}=OTHER`, or disable that replication",
                        vm.name, site.name
                    ));
                }
            }
        }
        let (plan, _) = self.dr.plans.iter().find(|(_, it)| it.networks().any(|it| it == name))?;
        Some(format!("recovery plan {plan} puts VMs on it; change or delete that plan first"))
    }

    /// Why a VM may not start at this site, and the remedy.
    pub fn barred(&self, vm: VmId) -> Option<String> {
        let replication = self.replication_of(vm)?;
        let may_run = replication.may_run(vm);
        if may_run && !replication.is_unconfirmed {
            return None;
        }
        let name = &replication.name;
        let site = self.site_name(replication.peer);
        Some(match replication.role {
            _ if may_run => format!(
                "this site was down, and site {site} may have taken over {name} meanwhile; wait until it answers, \
                 or run `bell dr confirm {name}` if you know that it has not"
            ),
            Role::Surrendered { .. } => format!(
                "a switchover has offered {name} to site {site}, which may be running it; wait until it answers, \
                 or run `bell dr failover {name}` if it is lost"
            ),
            Role::Arriving { .. } => format!(
                "{name} is still arriving from site {site}; see `bell replication status {name}`"
            ),
            Role::Removing { .. } => format!("the replica of {name} is being deleted"),
            _ => format!(
                "site {site} owns {name}; bring it here with `bell dr switchover {name}`, or with `bell dr \
                 failover {name}` if that site is lost"
            ),
        })
    }

    /// Why a task of this kind may not start the VM on any node of this site. A running guest may migrate even while
    /// the site's ownership is unconfirmed, because a migration starts no new guest.
    pub(crate) fn barred_in(&self, vm: &Vm, kind: Option<TaskKind>) -> Option<String> {
        if self.is_kept_down(vm, kind) {
            return Some(crate::maintenance::shutdown::SHUT_DOWN.into());
        }
        let why = self.barred(vm.id)?;
        let is_migrating = kind == Some(TaskKind::Migrate) && live_sealer(self, vm).is_some();
        let keeps_running = (vm.place.runner().is_some() || is_migrating) && self.is_owned(vm.id);
        if keeps_running {
            return None;
        }
        Some(why)
    }
}

fn no_replication(name: &str) -> Rejection {
    let name = excerpt(name);
    Rejection::not_found(format!("there is no replication `{name}`; see `bell replication status`"))
}
