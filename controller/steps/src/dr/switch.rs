//! The state of one switchover, which its task, its stream and the executors of its `Save` tasks share.
//!
//! ```text
//!   Beginning --> Copying --> Stopping --> the final point, and the surrender
//!       \------------+-----------+-------> Failed
//! ```
//!
//! This state is only in the leader's memory. If a leader finds a switchover in the replicated state but has no
//! in-memory state for it, the leader aborts that switchover.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_core::dr::Role;
use bellwether_core::{Place, State, Vm};
use bellwether_types::{StateFileRef, VmId};
use parking_lot::Mutex;

use crate::watch::Watch;

/// A switchover stops the VMs once a recovery point has taken at most this long to send. While a slower point is sent,
/// many new changes accumulate, which would then be sent during the downtime. After the switchover has waited for
/// `READY_MS_MAX`, it accepts a point of any duration.
const POINT_MS_MAX: u64 = 500;
/// Once the VMs are ready to stop, a switchover waits for a recovery point that is sent within `POINT_MS_MAX`. After
/// this long, it accepts a slower point too.
pub const READY_MS_MAX: u64 = 30_000;

/// The attempt number of the replication's switchover, if the replication is in the `Switching` role.
pub fn switching(state: &State, id: &str) -> Option<u64> {
    let replication = state.dr.replications.get(id)?;
    match replication.role {
        Role::Switching { .. } => Some(replication.attempt),
        _ => None,
    }
}

/// The in-memory state of one switchover attempt. `M` is [`Site::Memory`](super::Site::Memory).
pub struct Switch<M> {
    pub attempt: u64,
    pub cold: bool,
    pub by: String,
    shared: Watch<Shared<M>>,
}

#[derive(Default)]
pub struct Shared<M> {
    pub stage: Stage,
    pub members: BTreeMap<VmId, Member<M>>,
    /// When all VMs became ready to stop, and when the stop was requested.
    ready_ms: Option<u64>,
    pub stopped_ms: u64,
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub enum Stage {
    #[default]
    Beginning,
    Copying,
    Stopping,
    Failed(String),
}

/// The state of one VM in a switchover.
#[derive(Default)]
pub struct Member<M> {
    pub memory: M,
    /// True from when the pre-copy is requested until an executor has started it.
    pub wants_pre_copy: bool,
    /// Whether the VM is ready to stop, because more copying would not shorten its downtime.
    pub is_ready: bool,
    pub is_stopped: bool,
    pub file: Option<StateFileRef>,
    /// Whether all of the VM's memory, if it has any, has been sent.
    pub is_sent: bool,
}

impl<M: Default> Switch<M> {
    pub fn new(attempt: u64, cold: bool, by: &str, vms: impl Iterator<Item = VmId>) -> Self {
        let members = vms.map(|id| (id, Member::default())).collect();
        let shared = Watch::new(Shared { members, ..Shared::default() });
        Self { attempt, cold, by: by.into(), shared }
    }
}

impl<M> Switch<M> {
    pub fn read<T>(&self, read: impl FnOnce(&Shared<M>) -> T) -> T {
        self.shared.read(read)
    }

    pub async fn until<T>(&self, test: impl FnMut(&Shared<M>) -> Option<T>) -> T {
        self.shared.until(test).await
    }

    pub async fn until_true(&self, test: impl FnMut(&Shared<M>) -> bool) {
        self.shared.until_true(test).await;
    }

    pub fn update<T>(&self, vm: VmId, change: impl FnOnce(&mut Member<M>) -> T) -> Option<T> {
        self.shared.update(|shared| shared.members.get_mut(&vm).map(change))
    }

    /// Moves to the stage `to` if the current stage is one of `from`. Returns whether it did.
    fn enter(&self, from: &[Stage], to: Stage) -> bool {
        self.shared.update(|shared| {
            if !from.contains(&shared.stage) {
                return false;
            }
            shared.stage = to;
            true
        })
    }

    pub fn begin(&self) {
        self.enter(&[Stage::Beginning], Stage::Copying);
    }

    /// Enters the stage `Stopping`, in which the VMs are sealed or shut down. Returns false if the switchover has
    /// failed.
    pub fn stop(&self, now_ms: u64) -> bool {
        self.shared.update(|shared| shared.stopped_ms = now_ms);
        self.enter(&[Stage::Copying], Stage::Stopping)
    }

    /// Marks the switchover as failed. Only the first reason is kept.
    pub(super) fn fail(&self, why: &str) {
        self.enter(&[Stage::Beginning, Stage::Copying, Stage::Stopping], Stage::Failed(why.into()));
    }

    /// Cancels the switchover. Once the VMs are being stopped, it does nothing and returns false.
    pub fn cancel(&self) -> bool {
        let why = "it was cancelled by its client";
        self.enter(&[Stage::Beginning, Stage::Copying], Stage::Failed(why.into()))
    }

    pub fn is_copying(&self) -> bool {
        self.read(|shared| shared.stage == Stage::Copying)
    }

    pub(super) async fn reached(&self, stage: Stage) {
        self.until_true(|shared| shared.stage == stage).await;
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.read(Shared::failure)
    }

    pub(super) async fn failed(&self) -> String {
        self.until(|shared| shared.failure()).await
    }

    /// Whether the switchover may stop its VMs now. All must be ready. Also, the last recovery point must have been
    /// quick (it took `point_ms`), unless the wait for a quick one has timed out.
    pub fn may_stop(&self, now_ms: u64, point_ms: u64) -> bool {
        self.shared.update(|shared| {
            if !shared.members.values().all(|member| member.is_ready) {
                return false;
            }
            let waited_ms = now_ms - *shared.ready_ms.get_or_insert(now_ms);
            point_ms <= POINT_MS_MAX || waited_ms >= READY_MS_MAX
        })
    }

    pub(super) async fn all_stopped(&self) {
        self.until_true(|shared| shared.members.values().all(|it| it.is_stopped)).await;
    }

    pub async fn all_sent(&self) {
        self.until_true(|shared| shared.members.values().all(|it| it.is_sent)).await;
    }

    /// Whether a VM is still in the state in which this switchover left it: sealed in the file being sent, or stopped
    /// if there is no file.
    pub(super) fn has_stopped(&self, vm: &Vm) -> bool {
        let sent = self.read(|shared| shared.members.get(&vm.id)?.file.clone());
        match &vm.place {
            Place::Stopped => sent.is_none(),
            Place::Sealed { file, .. } => sent.as_ref() == Some(file),
            Place::Runner(_) | Place::Revoked(_) => false,
        }
    }

    /// Returns true if the caller is to start this VM's pre-copy. Only one call returns true, because pieces of two
    /// pre-copies must never be mixed.
    pub fn take_pre_copy(&self, vm: VmId) -> bool {
        self.update(vm, |member| std::mem::take(&mut member.wants_pre_copy)).unwrap_or(false)
    }

    /// Waits until the VMs may be sealed, or returns why the switchover has failed.
    pub async fn released(&self) -> Result<(), String> {
        let verdict = |shared: &Shared<M>| match &shared.stage {
            Stage::Beginning | Stage::Copying => None,
            Stage::Stopping => Some(Ok(())),
            Stage::Failed(why) => Some(Err(why.clone())),
        };
        self.until(verdict).await
    }
}

impl<M> Shared<M> {
    fn failure(&self) -> Option<String> {
        match &self.stage {
            Stage::Failed(why) => Some(why.clone()),
            _ => None,
        }
    }
}

/// The most recent switchover that this leader has begun for one replication.
#[derive(Default)]
pub struct LastSwitch<M>(Mutex<Option<Arc<Switch<M>>>>);

impl<M> LastSwitch<M> {
    pub fn get(&self) -> Option<Arc<Switch<M>>> {
        self.0.lock().clone()
    }

    pub fn copying(&self) -> Option<Arc<Switch<M>>> {
        self.get().filter(|switch| switch.is_copying())
    }

    pub(super) fn of(&self, attempt: u64) -> Option<Arc<Switch<M>>> {
        self.get().filter(|switch| switch.attempt == attempt)
    }

    /// Makes `switch` the replication's current switchover. Returns false if another one is under way.
    pub(super) fn replace(&self, switch: &Arc<Switch<M>>) -> bool {
        let mut last = self.0.lock();
        let is_ahead =
            last.as_ref().is_some_and(|it| it.attempt >= switch.attempt && it.failure().is_none());
        if !is_ahead {
            *last = Some(Arc::clone(switch));
        }
        !is_ahead
    }
}
