//! Converts the whole `State` to and from Protocol Buffers. Its maps are stored as lists, and its index is not stored.

use std::collections::BTreeMap;

use bellwether_core::recovery::Recovery;
use bellwether_core::state::{Index, Token};
use bellwether_core::tasks::cluster_task::ClusterTask;
use bellwether_core::{Member, Node, State, Task, Vm};

use crate::{Convert, DecodeError, check_version, pb};

impl Convert<pb::State> for State {
    fn to_wire(&self) -> pb::State {
        pb::State {
            version: self.version,
            cluster: self.cluster.to_wire(),
            controllers: self.controllers.values().map(Convert::to_wire).collect(),
            nodes: self.nodes.values().map(Convert::to_wire).collect(),
            tokens: Vec::from_iter(self.tokens.clone()).to_wire(),
            vms: self.vms.values().map(vm_to_wire).collect(),
            tasks: self.tasks.values().map(Convert::to_wire).collect(),
            cluster_tasks: self.cluster_tasks.values().map(Convert::to_wire).collect(),
            events: self.events.to_wire(),
            next_event: self.next_event,
            next_member: self.next_member,
            next_task: self.next_task,
            settings: self.settings.to_wire(),
            policy: unless_empty(self.policy.to_wire()),
            placement: unless_empty(self.placement.to_wire()),
            removed: self.removed.to_wire(),
            topology: unless_empty(self.topology.to_wire()),
            catalog: unless_empty(self.catalog.to_wire()),
            backups: unless_empty(self.backups.to_wire()),
            dr: unless_empty(self.dr.to_wire()),
            auth: unless_empty(self.auth.to_wire()),
            directories: unless_empty(self.directories.to_wire()),
            pools: unless_empty(self.pools.to_wire()),
            audit: unless_empty(self.audit.to_wire()),
            notifications: unless_empty(self.notifications.to_wire()),
            ceph: self.ceph.to_wire(),
            luns: self.luns.to_wire(),
            ceph_clients: self.ceph_clients.to_wire(),
            authorities: unless_empty(self.authorities.to_wire()),
            maintenance: self.maintenance.to_wire(),
            recovery: unless_empty(Some(recovery_to_wire(&self.recovery))),
            ha: unless_empty(self.ha.to_wire()),
            readiness: unless_empty(self.readiness.to_wire()),
            incidents: unless_empty(self.incidents.to_wire()),
            shutdown: unless_empty(self.shutdown.to_wire()),
        }
    }

    fn from_wire(wire: pb::State) -> Result<Self, DecodeError> {
        check_version(wire.version)?;
        let mut state = Self {
            version: wire.version,
            cluster: Convert::from_wire(wire.cluster)?,
            controllers: by_id(wire.controllers, |member: &Member| member.id)?,
            nodes: by_id(wire.nodes, |node: &Node| node.id)?,
            tokens: Vec::<([u8; 32], Token)>::from_wire(wire.tokens)?.into_iter().collect(),
            vms: by_id(wire.vms, |vm: &Vm| vm.id)?,
            tasks: by_id(wire.tasks, |task: &Task| task.id)?,
            cluster_tasks: by_id(wire.cluster_tasks, |task: &ClusterTask| task.id)?,
            events: Convert::from_wire(wire.events)?,
            next_event: wire.next_event,
            next_member: wire.next_member,
            next_task: wire.next_task,
            settings: Convert::from_wire(wire.settings)?,
            policy: Convert::from_wire(wire.policy)?,
            placement: Convert::from_wire(wire.placement)?,
            removed: Convert::from_wire(wire.removed)?,
            topology: Convert::from_wire(wire.topology)?,
            catalog: Convert::from_wire(wire.catalog)?,
            backups: Convert::from_wire(wire.backups)?,
            dr: Convert::from_wire(wire.dr)?,
            auth: Convert::from_wire(wire.auth)?,
            directories: Convert::from_wire(wire.directories)?,
            pools: Convert::from_wire(wire.pools)?,
            audit: Convert::from_wire(wire.audit)?,
            notifications: Convert::from_wire(wire.notifications)?,
            ceph: Convert::from_wire(wire.ceph)?,
            luns: Convert::from_wire(wire.luns)?,
            ceph_clients: Convert::from_wire(wire.ceph_clients)?,
            authorities: Convert::from_wire(wire.authorities)?,
            maintenance: Convert::from_wire(wire.maintenance)?,
            ha: Convert::from_wire(wire.ha)?,
            readiness: Convert::from_wire(wire.readiness)?,
            incidents: Convert::from_wire(wire.incidents)?,
            shutdown: Convert::from_wire(wire.shutdown)?,
            recovery: Convert::from_wire(wire.recovery)?,
            index: Index::default(),
        };
        state.index = Index::of(&state);
        Ok(state)
    }
}

fn vm_to_wire(vm: &Vm) -> pb::Vm {
    let wire: pb::Vm = vm.to_wire();
    pb::Vm { profile: unless_empty(wire.profile), ..wire }
}

/// Leaves out `suspended` while it is empty, so that a state of an earlier cluster version has no new field.
fn recovery_to_wire(recovery: &Recovery) -> pb::RecoveryState {
    let wire: pb::RecoveryState = recovery.to_wire();
    pb::RecoveryState { suspended: unless_empty(wire.suspended), ..wire }
}

/// Turns a message that has only default values into `None`. Postcard has no field for such a message, so keeping it
/// would prevent a state of cluster version 1 from being encoded in postcard.
fn unless_empty<M: Default + PartialEq>(message: Option<M>) -> Option<M> {
    message.filter(|message| *message != M::default())
}

pub(crate) fn by_id<K: Ord, W, T: Convert<W>>(
    list: Vec<W>,
    id: fn(&T) -> K,
) -> Result<BTreeMap<K, T>, DecodeError> {
    list.into_iter().map(|wire| T::from_wire(wire).map(|item| (id(&item), item))).collect()
}
