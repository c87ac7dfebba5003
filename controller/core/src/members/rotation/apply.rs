//! Applies the rotation of the CA, and changes of a controller's address.

use std::collections::BTreeSet;

use bellwether_types::{ClusterId, TaskId, capability};

use super::{Authority, IdentityChange, Rotation, RotationPhase as Phase};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Level, State};
use crate::tasks::cluster_task::ClusterTaskKind;
use crate::text::list_some;

/// The most names that one message lists.
const NAMES_MAX: usize = 10;

impl State {
    pub(crate) fn change_identities(&mut self, at: u64, change: IdentityChange) -> Applied {
        match change {
            IdentityChange::BeginRotation { old, new, by } => self.begin_rotation(at, old, new, by),
            IdentityChange::Confirm { task, phase, controllers, agents } => {
                let current = self.authorities.rotation.as_mut();
                let Some(rotation) = current.filter(|it| (it.task, it.phase) == (task, phase))
                else {
                    return Ok(Outcome::Unchanged);
                };
                rotation.controllers.extend(controllers);
                rotation.agents.extend(agents);
                self.advance_rotation(at);
                Ok(Outcome::Done)
            }
            IdentityChange::FinishRotation { by, force } => self.finish_rotation(at, &by, force),
            IdentityChange::NoteSitePins { site, own, expected } => {
                Ok(self.note_site_pins(at, site, own, &expected))
            }
            IdentityChange::SetAddress { controller, address } => {
                Ok(self.set_controller_address(at, controller, address))
            }
        }
    }

    fn begin_rotation(&mut self, at: u64, old: Authority, new: Authority, by: String) -> Applied {
        if let Some(it) =
            self.authorities.rotation.as_ref().filter(|it| it.phase != Phase::Withdraw)
        {
            return Err(Rejection::conflict(format!(
                "the CA is already being rotated (task {}); see `bell cluster rotate-ca --status`",
                it.task
            )));
        }
        let unable =
            self.nodes.values().filter(|it| !it.capabilities.contains(capability::IDENTITY));
        let unable: Vec<_> = unable.map(|node| node.name.clone()).collect();
        if !unable.is_empty() {
            return Err(Rejection::conflict(format!(
                "the agents of {} cannot change their CA, because they are too old or have never run; upgrade and \
                 start them, or remove them with `bell node remove`",
                names(&unable)
            )));
        }
        let task = self.begin_cluster_task(at, ClusterTaskKind::RotateCa, "cluster CA", by);
        let text = format!("members learn to trust the new CA, with the fingerprint {}", new.pin);
        self.authorities.rotation = Some(Rotation {
            task,
            phase: Phase::Trust,
            old,
            new,
            controllers: BTreeSet::new(),
            agents: BTreeSet::new(),
            sites: BTreeSet::new(),
            noted: String::new(),
        });
        self.enter_phase(at, Phase::Trust, &text);
        Ok(Outcome::Task(task))
    }

    fn enter_phase(&mut self, at: u64, phase: Phase, text: &str) {
        let Some(rotation) = &mut self.authorities.rotation else { return };
        rotation.phase = phase;
        rotation.noted.clear();
        // Members confirm each phase separately, except `Ready`: it needs the same files as `Issue`, so the
        // confirmations are kept.
        if phase == Phase::Ready {
            self.authorities.pin.clone_from(&rotation.new.pin);
        } else {
            rotation.controllers.clear();
            rotation.agents.clear();
        }
        let task = rotation.task;
        self.note_cluster_task(at, task, phase.as_str(), text);
    }

    /// Ends the current phase, or logs the members that have not confirmed it.
    fn advance_rotation(&mut self, at: u64) {
        let missing = names(&self.rotation_waits_for());
        let Some(rotation) = &mut self.authorities.rotation else { return };
        let (task, phase) = (rotation.task, rotation.phase);
        if !missing.is_empty() {
            if rotation.noted != missing {
                let text = format!("waiting for {missing}; start or remove them");
                rotation.noted = missing;
                self.note_cluster_task(at, task, phase.as_str(), text);
            }
            return;
        }
        match phase {
            Phase::Trust => {
                self.enter_phase(at, Phase::Issue, "members get certificates of the new CA")
            }
            Phase::Issue => self.enter_phase(
                at,
                Phase::Ready,
                "all members use the new CA; `bell cluster rotate-ca --finish` retires the old one",
            ),
            Phase::Ready => {}
            Phase::Retire | Phase::Withdraw => self.end_rotation(at),
        }
    }

    fn end_rotation(&mut self, at: u64) {
        let Some(rotation) = self.authorities.rotation.take() else { return };
        if rotation.phase == Phase::Retire {
            // Forget the administrator certificates that the old CA issued. Keep the revoked ones, because revoking a
            // certificate also revokes its renewals, and that must stay in force.
            let certificates = &mut self.auth.certificates;
            certificates
                .retain(|serial, it| it.revoked_ms.is_some() || rotation.has_issued(serial));
            self.end_cluster_task(at, rotation.task, Ok(()));
        }
    }

    fn finish_rotation(&mut self, at: u64, by: &str, force: bool) -> Applied {
        let rotation = self.authorities.rotation.as_ref().filter(|it| it.phase != Phase::Withdraw);
        let Some(&Rotation { task, phase, .. }) = rotation else {
            return Err(Rejection::conflict(
                "the CA is not being rotated; begin with `bell cluster rotate-ca`",
            ));
        };
        if phase == Phase::Retire {
            return Ok(Outcome::Task(task));
        }
        let missing = self.rotation_waits_for();
        if phase != Phase::Ready || !missing.is_empty() {
            return Err(Rejection::conflict(format!(
                "not all members use the new CA yet: the rotation waits for {}; start or remove them",
                names(&missing)
            )));
        }
        let administrators = self.administrators_of_old_ca(at).into_iter();
        let mut users: Vec<_> =
            administrators.map(|name| format!("administrator {name}")).collect();
        users.extend(self.sites_of_old_ca().map(|site| format!("site {}", site.name)));
        if !users.is_empty() && !force {
            return Err(Rejection::conflict(format!(
                "the old CA is still used by {}. An identity renews itself with its next `bell` command, and a site \
                 when it is reachable. Revoke unused identities, or add --force to shut them out",
                names(&users)
            )));
        }
        self.enter_phase(at, Phase::Retire, &format!("{by} retires the old CA"));
        Ok(Outcome::Task(task))
    }

    pub(crate) fn cancel_rotation(&mut self, at: u64, id: TaskId, by: &str) -> Applied {
        match self.authorities.rotation.as_ref().filter(|it| it.task == id).map(|it| it.phase) {
            Some(Phase::Trust) => {
                self.enter_phase(at, Phase::Withdraw, "members forget the new CA");
                self.end_as_cancelled(at, id, by);
                Ok(Outcome::Done)
            }
            None | Some(Phase::Withdraw) => Ok(Outcome::Unchanged),
            Some(Phase::Issue | Phase::Ready | Phase::Retire) => {
                Err(crate::tasks::cancel::apply::refused(
                    id,
                    "members already use the new CA; complete it with `bell cluster rotate-ca --finish`",
                ))
            }
        }
    }

    fn note_site_pins(&mut self, at: u64, id: ClusterId, own: String, expected: &str) -> Outcome {
        let Some(site) = self.dr.sites.get_mut(&id) else { return Outcome::Unchanged };
        if let Some(it) = self.authorities.rotation.as_mut().filter(|it| it.new.pin == expected) {
            it.sites.insert(id);
        }
        if !own.is_empty() && site.ca_pin != own {
            let text = format!("site {} has a new CA, with the fingerprint {own}", site.name);
            site.ca_pin = own;
            self.event(at, Level::Info, EventSubject::default(), text);
        }
        Outcome::Done
    }

    fn set_controller_address(&mut self, at: u64, id: u64, address: String) -> Outcome {
        let Some(member) = self.controllers.get_mut(&id).filter(|it| it.address != address) else {
            return Outcome::Unchanged;
        };
        let name = member.name.clone();
        let text =
            format!("controller {name} changed its address from {} to {address}", member.address);
        member.address = address;
        self.event(at, Level::Info, EventSubject::node(&name), text);
        Outcome::Done
    }
}

fn names(all: &[String]) -> String {
    list_some(all.iter().take(NAMES_MAX), all.len(), ", ")
}
