//! Applies the commands for managed Ceph.

use bellwether_types::NodeId;

use super::health::ROUTINE;
use super::{CephCondition, Health, ManagedCeph, ManagedChange};
use crate::apply::EventSubject;
use crate::command::Outcome;
use crate::state::{Level, State};
use crate::version;

impl State {
    pub(crate) fn change_managed_ceph(&mut self, at: u64, mut change: ManagedChange) -> Outcome {
        // A host may have been lost since the round.
        if let ManagedChange::Note { health, .. } = &mut change {
            self.count_lost_ceph_host(health);
        }
        let is_changed = match (change, &mut self.ceph) {
            (ManagedChange::Create { fsid, keys, path, network }, None) => {
                self.ceph = Some(ManagedCeph {
                    fsid,
                    keys,
                    path,
                    network,
                    is_new: true,
                    hosts: Default::default(),
                    retired: Default::default(),
                    health: Health::default(),
                });
                true
            }
            (ManagedChange::Create { .. }, _) | (_, None) => false,
            (ManagedChange::Retire { node, is_retired: true }, Some(ceph)) => {
                ceph.retired.insert(node)
            }
            (ManagedChange::Retire { node, .. }, Some(ceph)) => ceph.retired.remove(&node),
            (ManagedChange::Note { is_new, hosts, mut health }, Some(ceph)) => {
                drop_outdated_mounts(&mut health, &ceph.health);
                let is_news = is_news(&ceph.health, &health);
                ceph.is_new &= is_new;
                ceph.hosts = hosts;
                let old = std::mem::replace(&mut ceph.health, health);
                if is_news {
                    self.announce_ceph_health(at, &old);
                }
                true
            }
        };
        if is_changed { Outcome::Done } else { Outcome::Unchanged }
    }

    fn announce_ceph_health(&mut self, at: u64, old: &Health) {
        let Some((level, text)) = self.ceph.as_ref().and_then(|it| event(old, &it.health)) else {
            return;
        };
        // An outage must not hide behind the loss of a host.
        let incident =
            if level == Level::Error { None } else { self.incident_behind_ceph().map(|it| it.id) };
        self.event(at, level, EventSubject::incident(incident), text);
    }

    /// Lowers a healthy verdict to degraded, if it would be announced while a host is lost. Ceph notices a lost host
    /// later than the cluster does. The lowered verdict is stored, so that the host's return is announced too.
    pub(super) fn count_lost_ceph_host(&self, new: &mut Health) {
        let is_lost = |node: &&NodeId| self.nodes.get(node).is_some_and(|it| !it.is_online());
        if self.version >= version::PLACEMENT_AWAITS_CEPH
            && self.ceph.as_ref().is_some_and(|it| is_news(&it.health, new))
            && let Some(node) = new.serving.iter().find(is_lost).copied()
        {
            self.degrade_for_absence(new, node);
        }
    }

    /// Makes a node that was unreachable or evicted report its mount again. It may be back before the leader's next
    /// round, and the last round's health would then count it.
    pub(crate) fn forget_ceph_mount(&mut self, node: NodeId) {
        if self.version >= version::PLACEMENT_AWAITS_CEPH
            && let Some(ceph) = &mut self.ceph
        {
            ceph.health.mounted.retain(|it| it.0 != node);
            ceph.health.unconfirmed.retain(|it| it.0 != node);
            ceph.health.losses += 1;
        }
    }
}

/// Lets a round add no mount if a node was lost or evicted after its start. Its reports may be older than that.
fn drop_outdated_mounts(noted: &mut Health, current: &Health) {
    if noted.losses == current.losses {
        return;
    }
    let added = noted.mounted.extract_if(.., |it| !current.mounted.contains(it));
    noted.unconfirmed.extend(added);
    noted.unconfirmed.retain(|it| current.mounted.contains(it) || current.unconfirmed.contains(it));
    noted.unconfirmed.sort_unstable_by_key(|it| it.0);
    noted.losses = current.losses;
}

fn is_news(old: &Health, new: &Health) -> bool {
    let is_routine = old.condition.serves() && new.condition == CephCondition::Degraded;
    (!is_routine && (old.condition, old.redundancy()) != (new.condition, new.redundancy()))
        || new.copies < old.copies
        || new
            .problems
            .iter()
            .any(|it| !old.problems.contains(it) && !ROUTINE.contains(&it.as_str()))
}

fn event(old: &Health, new: &Health) -> Option<(Level, String)> {
    let level = match new.condition {
        CephCondition::Starting => return None,
        CephCondition::Healthy if new.problems.is_empty() && new.copies >= old.copies => {
            Level::Info
        }
        CephCondition::Healthy | CephCondition::Degraded => Level::Warn,
        CephCondition::Full | CephCondition::Unavailable => Level::Error,
    };
    Some((level, format!("{}. Redundancy: {}", new.summary(), new.redundancy())))
}
