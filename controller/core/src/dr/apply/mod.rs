//! Commands of disaster recovery. See [`crate::dr`].

mod groups;
mod guards;
mod install;
mod limits;
mod names;
mod ownership;
mod plans;
mod replications;
mod sites;
mod switchover;

use bellwether_types::VmId;

use super::{DrChange, Replication, Report, Role};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Level, State};

/// The result of a change to a replication: the event to log, if any.
type Updated = Result<Option<(Level, String)>, Rejection>;

/// A change to one replication. It is made on a copy, which is dropped if the change is refused.
struct Update<'a> {
    /// The state before the change.
    state: &'a State,
    replication: Replication,
    /// The names of the replication and of the other site, for messages.
    name: String,
    site: String,
}

impl Update<'_> {
    fn check_generation(&self, generation: u64) -> Result<(), Rejection> {
        let name = &self.name;
        let known = self.replication.generation;
        if generation == known {
            Ok(())
        } else {
            Err(Rejection::conflict(format!(
                "replication {name} has generation {known} at this site, not {generation}, because its owner has \
                 changed; see `bell replication status {name}`"
            )))
        }
    }

    /// The error for an action that this site's role in the replication does not allow.
    fn wrong_role(&self, action: &str) -> Rejection {
        let Self { name, site, .. } = self;
        let why = match self.replication.role {
            Role::Owner => "this site owns it".to_owned(),
            Role::Switching { .. } => format!("its switchover to site {site} is under way"),
            Role::Surrendered { .. } => format!(
                "site {site} has not answered its switchover; if that site is lost, run `bell dr failover {name}`"
            ),
            Role::Leaving { .. } => {
                format!("site {site} owns it, and it is still being stopped here")
            }
            Role::Replica => format!("site {site} owns it"),
            Role::Arriving { .. } => format!("it is still arriving from site {site}"),
            Role::Disabling | Role::Removing { .. } => {
                "its replication is being disabled".to_owned()
            }
        };
        Rejection::conflict(format!(
            "cannot {action} {name}: {why}; see `bell replication status {name}`"
        ))
    }
}

fn info(text: String) -> Updated {
    Ok(Some((Level::Info, text)))
}

fn warn(text: String) -> Updated {
    Ok(Some((Level::Warn, text)))
}

impl State {
    pub(crate) fn change_dr(&mut self, at: u64, change: DrChange) -> Applied {
        use DrChange as To;
        match change {
            To::SetKey { key } => self.set_site_key(key),
            To::Invite { hash, invitation } => self.invite(at, hash, invitation),
            To::Pair { site, invitation } => self.pair(at, site, invitation),
            To::EditSite { site, edit } => self.edit_site(at, site, edit),
            To::RemoveSite { site } => self.remove_site(at, site),
            To::CompareSite { site, unknown } => self.compare_site(at, site, unknown),
            To::Vote { id, vote } => self.vote(at, id, vote),

            To::Create { id, name, peer, is_home, vms, settings, seed_repository } => {
                let first = Replication::new(id, peer, is_home);
                let new = Replication { name, vms, settings, seed_repository, ..first };
                self.create_replication(at, new)
            }
            To::Announced { id } => self.update(at, &id, |it| it.announced()),
            To::Seeded { id } => self.update(at, &id, |it| it.seeded()),
            To::Configure { id, generation, name, settings, is_paused } => {
                self.update(at, &id, |it| it.configure(generation, name, settings, is_paused))
            }
            To::SetAutomatic { id, generation, automatic } => {
                self.update(at, &id, |it| it.set_automatic(generation, automatic))
            }
            To::SetFiles { id, generation, vms } => {
                self.update(at, &id, |it| it.set_files(generation, vms))
            }
            To::AddVms { id, generation, vms } => {
                self.update(at, &id, |it| it.add_vms(generation, vms))
            }
            To::Joined { id, generation, vms } => {
                self.update(at, &id, |it| it.joined(generation, &vms))
            }
            To::Withdraw { id, generation, vms, why } => {
                self.update(at, &id, |it| it.withdraw(generation, &vms, &why))
            }
            To::NoteRpo { id, is_missed, why } => {
                self.update(at, &id, |it| it.note_rpo(is_missed, &why))
            }
            To::NoteForgotten { id, generation, is_forgotten } => {
                self.update(at, &id, |it| it.note_forgotten(generation, is_forgotten))
            }
            To::Disable { id } => self.update(at, &id, |it| it.disable()),
            To::Remove { id, .. } | To::Removed { id } if self.replication(&id).is_err() => {
                Ok(Outcome::Unchanged)
            }
            To::Remove { id, generation } => self.update(at, &id, |it| it.remove(generation)),
            To::Removed { id } => self.forget_replication(at, &id),

            To::Doubt => self.doubt(at),
            To::Confirm { id, by } => self.update(at, &id, |it| it.confirm(&by)),
            To::Learn { id, view, is_fresh } => self.update(at, &id, |it| it.learn(view, is_fresh)),
            To::Failover { id, generation, number, start, by, quarantines, vms } => {
                let surrendered = self.surrendered_vms(&id);
                let outcome = self.update(at, &id, |it| {
                    it.check_members(&vms)?;
                    it.fail_over(generation, number, start, &by, quarantines)
                })?;
                // These VMs skip `Install`, but may have run at the other site since they were surrendered.
                if outcome == Outcome::Done {
                    for id in surrendered {
                        if let Some(vm) = self.vms.get_mut(&id) {
                            vm.profile.begin_generation(self.version, at);
                        }
                    }
                }
                Ok(outcome)
            }
            To::Left { id, generation, vms } => self.update(at, &id, |it| it.left(generation, vms)),

            To::BeginSwitchover { id, attempt, by } => {
                self.update(at, &id, |it| it.begin_switchover(attempt, &by))
            }
            To::AbortSwitchover { id, attempt, why } => {
                self.update(at, &id, |it| it.abort_switchover(attempt, &why))
            }
            To::Surrender { id, attempt, epochs } => {
                self.update(at, &id, |it| it.surrender(attempt, &epochs))
            }
            To::Prepare { id, generation, prepared } => {
                self.update(at, &id, |it| it.prepare(generation, prepared))
            }
            To::Accept { id, generation, attempt, objection } => {
                self.update(at, &id, |it| it.accept(generation, attempt, objection))
            }
            To::Resume { id, vm } => self.resume_after_switchover(at, &id, vm),

            To::SetArrivalPlan { id, plan } => self.update(at, &id, |it| it.set_arrival_plan(plan)),
            To::Promoted { id, generation, point, base_tokens } => {
                self.update(at, &id, |it| it.promoted(generation, point, base_tokens))
            }
            To::Install { id, generation, vm } => self.install(at, &id, generation, *vm),
            To::Arrived { id, generation } => self.update(at, &id, |it| it.arrived(generation)),

            To::SetPlan { name, definition } => self.set_plan(at, name, definition),
            To::DeletePlan { name } => self.delete_plan(at, &name),
            To::Report { number, plan, is_drill, has_ended, error, report } => {
                self.add_report(at, Report { number, plan, has_ended, report }, is_drill, &error)
            }
            To::SetTest { name, test } => self.set_test(at, name, test),
            To::EndTest { name } => self.end_test(at, &name),
        }
    }

    /// The VMs of a replication that this site has surrendered; none in any other role.
    fn surrendered_vms(&self, id: &str) -> Vec<VmId> {
        let it =
            self.dr.replications.get(id).filter(|it| matches!(it.role, Role::Surrendered { .. }));
        it.into_iter().flat_map(|it| it.vms.keys().copied()).collect()
    }

    /// Changes one replication. A change that leaves it as it was logs no event.
    fn update(
        &mut self,
        at: u64,
        id: &str,
        change: impl FnOnce(&mut Update<'_>) -> Updated,
    ) -> Applied {
        let old = self.replication(id)?;
        let name = old.name.clone();
        let site = self.site_name(old.peer);
        let mut update = Update { state: self, replication: old.clone(), name, site };
        let event = change(&mut update)?;
        let new = update.replication;
        if new == *old {
            return Ok(Outcome::Unchanged);
        }
        if let Some((level, text)) = event {
            self.event(at, level, about(&new), text);
        }
        if let Some(old) = self.dr.replications.get(id) {
            self.index.remove_replication(old);
        }
        self.index.add_replication(&new);
        self.dr.replications.insert(id.to_owned(), new);
        Ok(Outcome::Done)
    }
}

/// The subject of a replication's events: its VM, if it has only one.
fn about(replication: &Replication) -> EventSubject<'static> {
    let vm = if replication.vms.len() == 1 { replication.vms.keys().next().copied() } else { None };
    EventSubject { vm, ..EventSubject::default() }
}
