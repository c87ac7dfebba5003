//! Applies the commands for LUNs.

use std::path::Path;

use bellwether_types::NodeId;
use bellwether_types::lun::EPOCH_MAX;

use super::{LUNS_MAX, Lun, LunChange, LunHealth};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Level, State};

impl State {
    pub(crate) fn change_lun(&mut self, at: u64, change: LunChange) -> Applied {
        match change {
            LunChange::Add(lun) => self.add_lun(lun),
            LunChange::Appoint { wwid, server, epoch, why } => {
                self.appoint(at, &wwid, server, epoch, &why)
            }
            LunChange::Note { wwid, epoch, health } => self.note_lun(at, &wwid, epoch, health),
            LunChange::Adopt(lun) => self.adopt_lun(at, lun),
            LunChange::Remove { wwid } => self.remove_lun(&wwid),
        }
    }

    fn lun_mut(&mut self, wwid: &str) -> Result<&mut Lun, Rejection> {
        let found = self.luns.iter_mut().find(|it| it.wwid == wwid);
        found.ok_or_else(|| Rejection::not_found(format!("the cluster has no LUN {wwid}")))
    }

    /// Checks that a LUN can be added, and mounted at this path.
    pub fn check_new_lun(&self, wwid: &str, path: &Path) -> Result<(), Rejection> {
        if let Some(lun) = self.lun(wwid) {
            return Err(Rejection::conflict(format!(
                "LUN {wwid} is {} already",
                self.lun_name(lun)
            )));
        }
        if self.live_luns().count() >= LUNS_MAX {
            return Err(Rejection::conflict(format!("a cluster can have at most {LUNS_MAX} LUNs")));
        }
        let is_near = |it: &&Lun| it.path.starts_with(path) || path.starts_with(&it.path);
        if let Some(other) = self.live_luns().find(is_near) {
            return Err(Rejection::conflict(format!(
                "{} overlaps the mount point of LUN {}; give a separate directory",
                path.display(),
                other.wwid
            )));
        }
        self.check_storage_path(path)
    }

    fn add_lun(&mut self, mut lun: Lun) -> Applied {
        self.check_new_lun(&lun.wwid, &lun.path)?;
        if let Ok(removed) = self.lun_mut(&lun.wwid) {
            lun.epoch = lun.epoch.max(removed.epoch);
        }
        self.luns.retain(|it| it.wwid != lun.wwid);
        self.luns.push(lun);
        Ok(Outcome::Done)
    }

    fn adopt_lun(&mut self, at: u64, lun: Lun) -> Applied {
        if self.luns.iter().any(|it| it.wwid == lun.wwid && it.epoch >= lun.epoch) {
            return Ok(Outcome::Unchanged);
        }
        let wwid = &lun.wwid;
        let text = match self.storage_on(&lun) {
            Some(name) => format!(
                "the LUN of storage {name} was removed or added again after this state was saved; check its disks"
            ),
            None if lun.is_removed => format!("LUN {wwid} was removed after this state was saved"),
            None => format!(
                "LUN {wwid} was added after this state was saved; to use its files, run `bell storage add` with it"
            ),
        };
        self.event(at, Level::Warn, EventSubject::default(), text);
        self.luns.retain(|it| it.wwid != lun.wwid);
        self.luns.push(lun);
        Ok(Outcome::Done)
    }

    fn appoint(
        &mut self,
        at: u64,
        wwid: &str,
        server: Option<NodeId>,
        epoch: u32,
        why: &str,
    ) -> Applied {
        let lun = self.lun_mut(wwid)?;
        if epoch <= lun.epoch || epoch > EPOCH_MAX {
            return Ok(Outcome::Unchanged);
        }
        let (was_served, is_first) = (lun.health.is_served, lun.server.is_none());
        if was_served {
            lun.previous = lun.server;
        }
        (lun.server, lun.epoch, lun.health.is_served) = (server, epoch, false);
        let lun = lun.clone();
        if let Some(node) = server
            && !is_first
        {
            let (name, node) = (self.lun_name(&lun), self.node_name(node));
            let text = format!("{name} moves to {node}, because {why}");
            let is_planned = lun.previous.is_some_and(|it| self.is_leaving_service(it));
            let level = if is_planned { Level::Info } else { Level::Warn };
            self.event(at, level, EventSubject::default(), text);
        }
        Ok(Outcome::Done)
    }

    fn note_lun(&mut self, at: u64, wwid: &str, epoch: u32, health: LunHealth) -> Applied {
        let lun = self.lun_mut(wwid)?;
        if lun.epoch != epoch || lun.health == health {
            return Ok(Outcome::Unchanged);
        }
        if health.is_served {
            lun.previous = None;
        }
        let old = std::mem::replace(&mut lun.health, health);
        let lun = lun.clone();
        if lun.is_removed {
            return Ok(Outcome::Done);
        }
        let name = self.lun_name(&lun);
        let mut events = Vec::new();
        if let Some(server) = lun.server
            && lun.health.is_served != old.is_served
        {
            let server = self.node_name(server);
            events.push(if lun.health.is_served {
                (Level::Info, format!("{name} is served by {server}"))
            } else {
                (Level::Error, format!("{name} is unavailable, and its VMs wait; no other node can replace {server}"))
            });
        }
        for problem in lun.health.problems.iter().filter(|it| !old.problems.contains(it)) {
            events.push((Level::Warn, format!("{name}: {problem}")));
        }
        if lun.health.problems.is_empty() && !old.problems.is_empty() {
            events.push((Level::Info, format!("{name} has no problems on the online nodes")));
        }
        for (level, text) in events {
            self.event(at, level, EventSubject::default(), text);
        }
        Ok(Outcome::Done)
    }

    fn remove_lun(&mut self, wwid: &str) -> Applied {
        let lun = self.lun_mut(wwid)?.clone();
        if let Some(name) = self.storage_on(&lun) {
            return Err(Rejection::conflict(format!("LUN {wwid} holds the storage {name}")));
        }
        self.lun_mut(wwid)?.is_removed = true;
        Ok(Outcome::Done)
    }

    /// Removes the LUN of a storage that has been removed or has moved, unless it holds another storage.
    pub(crate) fn release_lun_at(&mut self, path: &Path) {
        if let Some(wwid) = self.lun_at(path).map(|it| it.wwid.clone()) {
            let _else_still_in_use = self.remove_lun(&wwid);
        }
    }
}
