//! Changes to this site's ownership of a replication: marking it as unconfirmed, and confirming, taking or losing it.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::VmId;

use super::limits::{COUNTER_MAX, reason, valid_tokens};
use super::{Update, Updated, info, warn};
use crate::apply::{Applied, EventSubject};
use crate::command::Outcome;
use crate::dr::{PeerView, ReplicaVm, Replication, Role};
use crate::state::{Level, State, Vm};
use crate::version::SITE_SAFEGUARDS;
use crate::vm::profile::Quarantine;

impl Replication {
    /// Begins a generation, and clears the fields that applied only to the previous one.
    pub(super) fn enter(&mut self, generation: u64, role: Role) {
        (self.generation, self.role) = (generation, role);
        (self.is_announced, self.is_unconfirmed, self.is_rpo_missed) = (true, false, false);
        (self.prepared, self.refused, self.by_attempt) = (None, None, 0);
        self.is_paused = false;
        self.is_forgotten = false;
        self.drop_joining();
        self.to_resume.clear();
        self.base_tokens.clear();
        if self.role != Role::Replica {
            self.seed_repository.clear();
        }
    }
}

impl State {
    pub(super) fn doubt(&mut self, at: u64) -> Applied {
        let mut count = 0;
        for it in self.dr.replications.values_mut() {
            // A site in the role `Surrendered` must doubt its ownership too. It becomes the owner again if the other
            // site has refused the switchover, but the other site may have failed over after that refusal.
            let may_own = it.owns() || matches!(it.role, Role::Surrendered { .. });
            // Until the replication is announced, the other site has no replica to fail over to.
            if may_own && it.is_announced && !it.is_unconfirmed {
                it.is_unconfirmed = true;
                count += 1;
            }
        }
        if count == 0 {
            return Ok(Outcome::Unchanged);
        }
        let text = format!(
            "this site was down, so its replicated VMs start only after the other site or `bell dr confirm` has \
             confirmed that it still owns them; unconfirmed replications: {count}"
        );
        self.event(at, Level::Warn, EventSubject::default(), text);
        Ok(Outcome::Done)
    }
}

impl Update<'_> {
    pub(super) fn confirm(&mut self, by: &str) -> Updated {
        if !self.replication.owns() {
            return Err(self.wrong_role("confirm the ownership of"));
        }
        self.replication.is_unconfirmed = false;
        let Self { name, site, .. } = &*self;
        warn(format!(
            "{by} confirmed that this site owns {name}, without an answer from site {site}"
        ))
    }

    pub(super) fn note_forgotten(&mut self, generation: u64, is_forgotten: bool) -> Updated {
        self.check_generation(generation)?;
        if self.replication.role != Role::Replica {
            return Ok(None);
        }
        self.replication.is_forgotten = is_forgotten;
        match self.state.why_forgotten(&self.replication) {
            Some(why) => warn(why),
            None => info(format!("site {} knows the replication {} again", self.site, self.name)),
        }
    }

    pub(super) fn learn(&mut self, view: PeerView, is_fresh: bool) -> Updated {
        if view.generation > self.replication.generation {
            return self.learn_newer(view);
        }
        let Self { replication, name, site, .. } = self;
        let is_current = view.generation == replication.generation;
        replication.is_unconfirmed &= !is_fresh;
        match &mut replication.role {
            Role::Surrendered { ran }
                if is_current && view.refused_attempt >= replication.attempt =>
            {
                replication.to_resume = std::mem::take(ran);
                replication.role = Role::Owner;
                let why = reason(&view.refusal);
                warn(format!(
                    "site {site} refused the switchover of {name}, which stays here: {why}"
                ))
            }
            // The other site's changed-block tracking tokens can arrive in a later report. After a failover, that site
            // knows them only once it has reverted its replica to the recovery point.
            Role::Leaving { base_tokens, .. } if is_current && base_tokens.is_empty() => {
                *base_tokens = valid_tokens(view.base_tokens);
                Ok(None)
            }
            _ => info(format!("site {site} confirmed that it has not taken over {name}")),
        }
    }

    fn learn_newer(&mut self, view: PeerView) -> Updated {
        let left_behind = self.list(&(&self.replication.joining - &view.vms));
        let is_switchover = view.by_attempt != 0 && self.state.version >= SITE_SAFEGUARDS;
        let Self { replication, name, site, .. } = self;
        let generation = view.generation;
        if replication.is_own_generation(generation) || generation > COUNTER_MAX {
            return Ok(None);
        }
        let is_accepted =
            view.by_attempt == replication.attempt && generation == replication.generation + 1;
        let base_tokens = valid_tokens(view.base_tokens);
        let (role, event) = match replication.role {
            Role::Removing { .. } => return Ok(None),
            Role::Replica => (Role::Replica, Ok(None)),
            Role::Leaving { unreplicated, .. } => {
                (Role::Leaving { unreplicated, base_tokens }, Ok(None))
            }
            Role::Surrendered { .. } if is_accepted => {
                let text = format!("site {site} has taken over {name}, as generation {generation}");
                (Role::Leaving { unreplicated: false, base_tokens }, info(text))
            }
            _ => {
                // A site that has recovered an older state may have no record of its own switchover.
                let what = if is_switchover {
                    format!("taken over {name} in a switchover that this site has no record of")
                } else {
                    format!("failed over {name}")
                };
                let mut text = format!(
                    "site {site} has {what}, as generation {generation}; this site stops its copy, and keeps the \
                     writes that were not replicated as a recovery point"
                );
                if !left_behind.is_empty() {
                    text += &format!("; it keeps {left_behind}, whose first copy was not complete");
                }
                (Role::Leaving { unreplicated: true, base_tokens }, Ok(Some((Level::Error, text))))
            }
        };
        replication.joining.retain(|vm| !view.vms.contains(vm));
        replication.enter(generation, role);
        event
    }

    pub(super) fn fail_over(
        &mut self,
        generation: u64,
        number: u64,
        start: bool,
        by: &str,
        quarantines: BTreeMap<VmId, Quarantine>,
    ) -> Updated {
        let it = &self.replication;
        if it.owns() && it.by_attempt == 0 && it.generation == it.own_generation_after(generation) {
            return Ok(None);
        }
        self.check_generation(generation)?;
        // Until the replica has been reverted, a second `Failover` command only selects another recovery point. This is
        // needed if the previously selected point could not be restored.
        if let Role::Arriving { number: chosen, point: None, quarantines: known, .. } =
            &mut self.replication.role
        {
            *chosen = number;
            known.extend(quarantines);
            return Ok(None);
        }
        let it = &self.replication;
        let (role, to_resume) = match &it.role {
            Role::Replica => {
                let installed = BTreeSet::new();
                (
                    Role::Arriving { number, point: None, start, installed, quarantines },
                    BTreeSet::new(),
                )
            }
            Role::Surrendered { ran } if start => (Role::Owner, ran.clone()),
            Role::Surrendered { .. } => (Role::Owner, BTreeSet::new()),
            _ => return Err(self.wrong_role("fail over")),
        };
        let generation = it.next_generation();
        self.replication.enter(generation, role);
        self.replication.to_resume = to_resume;
        // A site that fails over after it has surrendered still has its VMs, and so skips `Install`. Set `first_disks`
        // here instead. It must be up to date, because the other site may have accepted the surrender, and may now have
        // different disks.
        if self.replication.role == Role::Owner {
            for (id, member) in &mut self.replication.vms {
                let disks = self.state.vms.get(id).map(|vm| vm.spec.disks.clone());
                member.first_disks = disks.unwrap_or_default();
            }
        }
        let Self { name, site, .. } = &*self;
        warn(format!(
            "failover of {name} from site {site} begins, as generation {generation}, requested by {by}"
        ))
    }

    pub(super) fn left(&mut self, generation: u64, vms: BTreeMap<VmId, ReplicaVm>) -> Updated {
        self.check_generation(generation)?;
        let is_at_rest = vms.keys().filter_map(|id| self.state.vms.get(id)).all(Vm::is_at_rest);
        match self.replication.role {
            Role::Replica => return Ok(None),
            Role::Leaving { .. } if is_at_rest => {}
            _ => return Err(self.wrong_role("make a replica of")),
        }
        // Skip the quota check, because the disks are at this site already.
        self.replace_files(vms)?;
        self.replication.role = Role::Replica;
        info(format!("this site now keeps the replica of {} for site {}", self.name, self.site))
    }
}
