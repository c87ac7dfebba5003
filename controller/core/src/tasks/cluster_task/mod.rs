//! Tasks that are not about one VM. They share their numbers with the VMs' tasks, and are listed with them.
//!
//! A [`ClusterTask`] holds only the data that is displayed. Its progress is in the state of the feature that runs it,
//! which calls `begin_cluster_task`, `note_cluster_task`, `end_cluster_task` and `reopen_cluster_task` in `apply`.

pub(crate) mod apply;

use bellwether_types::TaskId;

use super::task::{LogLine, Task};
use super::work::Work;
use crate::state::State;

/// How many ended cluster tasks are kept. The limit applies separately to work that users requested, to scheduled work,
/// and to all other tasks, so that no class displaces another.
pub const ENDED_MAX: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClusterTaskKind {
    Maintain,
    ClusterShutdown,
    ClusterStart,
    /// See [`Work`].
    Work,
    RotateCa,
}

impl ClusterTaskKind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Maintain => "maintain",
            Self::ClusterShutdown => "cluster-shutdown",
            Self::ClusterStart => "cluster-start",
            Self::Work => "copy",
            Self::RotateCa => "rotate-ca",
        }
    }

    /// The name of the operation as a noun, for messages.
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Maintain => "maintenance",
            Self::ClusterShutdown => "cluster shutdown",
            Self::ClusterStart => "cluster start",
            Self::Work => "work",
            Self::RotateCa => "CA rotation",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterTask {
    pub id: TaskId,
    pub kind: ClusterTaskKind,
    /// What the task works on, in a few words. Lists show this in place of a VM's name.
    pub subject: String,
    pub by: String,
    pub step: String,
    pub log: Vec<LogLine>,
    pub outcome: Option<Result<(), String>>,
    pub created_at: u64,
    pub ended_at: u64,
    /// The pool whose users may see this task. Empty if the task belongs to no pool.
    pub pool: String,
    /// Only for a task of the kind `Work`.
    pub work: Option<Work>,
    /// Whether the task failed because it was cancelled. Cluster version 2 does not record that.
    pub is_cancelled: bool,
}

impl ClusterTask {
    /// A task that has just begun.
    pub fn new(id: TaskId, kind: ClusterTaskKind, subject: String, by: String, at: u64) -> Self {
        Self {
            id,
            kind,
            subject,
            by,
            step: "begin".into(),
            log: Vec::new(),
            outcome: None,
            created_at: at,
            ended_at: 0,
            pool: String::new(),
            work: None,
            is_cancelled: false,
        }
    }

    /// Whether the task was cancelled. For a task that ended at cluster version 2, this is read from its error text.
    pub fn was_cancelled(&self) -> bool {
        let error = self.outcome.as_ref().and_then(|it| it.as_ref().err());
        self.is_cancelled || error.is_some_and(|it| crate::legacy::was_cancelled(it))
    }

    /// The name of the task's kind in the API.
    pub fn kind_name(&self) -> &'static str {
        let operation = self.work.as_ref().map(|it| it.operation).filter(|it| !it.is_copy());
        operation.map_or(self.kind.as_str(), |it| it.as_str())
    }
}

/// A VM's task or a cluster task.
#[derive(Clone, Copy, Debug)]
pub enum AnyTask<'a> {
    Vm(&'a Task),
    Cluster(&'a ClusterTask),
}

impl<'a> AnyTask<'a> {
    pub fn id(self) -> TaskId {
        match self {
            Self::Vm(task) => task.id,
            Self::Cluster(task) => task.id,
        }
    }

    pub fn pool(self) -> &'a str {
        match self {
            Self::Vm(task) => &task.pool,
            Self::Cluster(task) => &task.pool,
        }
    }

    pub fn has_ended(self) -> bool {
        match self {
            Self::Vm(task) => task.outcome.is_some(),
            Self::Cluster(task) => task.outcome.is_some(),
        }
    }
}

impl State {
    pub fn any_task(&self, id: TaskId) -> Option<AnyTask<'_>> {
        let of_vm = self.tasks.get(&id).map(AnyTask::Vm);
        of_vm.or_else(|| self.cluster_tasks.get(&id).map(AnyTask::Cluster))
    }

    /// The tasks of VMs, and then those of the cluster.
    pub fn all_tasks(&self) -> impl Iterator<Item = AnyTask<'_>> {
        let of_cluster = self.cluster_tasks.values().map(AnyTask::Cluster);
        self.tasks.values().map(AnyTask::Vm).chain(of_cluster)
    }

    /// Cluster tasks that have not ended.
    pub fn active_cluster_tasks(&self) -> impl Iterator<Item = &ClusterTask> {
        self.cluster_tasks.values().filter(|task| task.outcome.is_none())
    }
}
