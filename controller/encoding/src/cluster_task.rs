//! Maps cluster tasks to the messages of `cluster_task.proto`.

use bellwether_core::access::auth::{Permission, Rights};
use bellwether_core::tasks::cluster_task::{ClusterTask, ClusterTaskKind};
use bellwether_core::tasks::work::{Operation, StoredRequest, Target, Work, WorkChange, WorkStep};

use crate::pb::copy_change::{Begin, End, Kind};
use crate::{Convert, DecodeError, pb};

enumeration!(ClusterTaskKind { Maintain, ClusterShutdown, ClusterStart, RotateCa } as { Work: Copy });
message!(ClusterTask => ClusterTask {
    id, kind, subject, by, step, log, outcome, created_at, ended_at, pool, is_cancelled,
} as { work: copy });
enumeration!(Operation {
    Copy,
    Create,
    CreateDisk,
    Clone,
    DiskCheckpoint,
    Revert,
    MoveDisk,
    MoveStorage,
    Reboot,
    Import,
    Export,
    Validate,
    AddCephDisk,
    AddLun,
    RemoveCephDisk,
    CopyBackups,
    TestRestore,
    DeleteVm,
    RestoreBackup,
    Upload,
    Download,
    Backup,
    Verify,
    Prune,
    DeleteBackup,
    Switchover,
    SiteFailover,
    RecoveryTest,
    RecoveryPlan,
    DeleteCheckpoint,
    DeletePlan,
});
oneof!(Target => WorkTarget in work_target {
    Vm(id), NewVm(name), Volume(path), Checkpoint(name), Repository(id), Backup(id), Replication(id), Plan(name), Test(name),
    Storage(name),
});
message!(Work => Copying {
    key, permission, cancelled_by, operation, targets, is_automatic, request, steps, is_committed, result,
});
message!(StoredRequest => StoredRequest { message, rights });
message!(Rights => Rights { cluster, pools });
message!(WorkStep => WorkStep { name, value, targets, is_final });
required!(WorkChange => pb::CopyChange);

impl Convert<pb::CopyChange> for WorkChange {
    fn to_wire(&self) -> pb::CopyChange {
        let kind = match self.clone() {
            Self::Begin { subject, by, pool, work } => {
                Kind::Begin(Begin { subject, by, pool, copy: work.to_wire() })
            }
            Self::Resume { task } => Kind::Resume(task.to_wire()),
            Self::End { task, outcome, is_cancelled, is_reported, result } => {
                let (task, outcome) = (task.to_wire(), outcome.to_wire());
                Kind::End(End { task, outcome, is_cancelled, result, is_reported })
            }
        };
        pb::CopyChange { kind: Some(kind) }
    }

    fn from_wire(wire: pb::CopyChange) -> Result<Self, DecodeError> {
        match wire.kind.ok_or(DecodeError::Invalid("CopyChange"))? {
            Kind::Begin(Begin { subject, by, pool, copy }) => {
                Ok(Self::Begin { subject, by, pool, work: Convert::from_wire(copy)? })
            }
            Kind::Resume(task) => Ok(Self::Resume { task: Convert::from_wire(task)? }),
            Kind::End(End { task, outcome, is_cancelled, result, is_reported }) => {
                let (task, outcome) = (Convert::from_wire(task)?, Convert::from_wire(outcome)?);
                Ok(Self::End { task, outcome, is_cancelled, is_reported, result })
            }
        }
    }
}

impl Convert<String> for Permission {
    fn to_wire(&self) -> String {
        self.name().into()
    }

    fn from_wire(wire: String) -> Result<Self, DecodeError> {
        Self::from_name(&wire).ok_or(DecodeError::Invalid("Permission"))
    }
}

impl std::fmt::Debug for pb::StoredRequest {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("StoredRequest").finish_non_exhaustive()
    }
}
