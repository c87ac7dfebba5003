//! Maps cluster tasks to the messages of `cluster_task.proto`.

use bellwether_core::access::auth::{Permission, Rights};
use bellwether_core::tasks::cluster_task::{ClusterTask, ClusterTaskKind};
use bellwether_core::tasks::work::{Operation, StoredRequest, Target, Work, WorkChange, WorkStep};

use crate::{Convert, DecodeError, pb};

enumeration!(ClusterTaskKind { Maintain, ClusterShutdown, ClusterStart, Work, RotateCa });
message!(ClusterTask => ClusterTask {
    id, kind, subject, by, step, log, outcome, created_at, ended_at, pool, work, is_cancelled,
});
enumeration!(Operation {
    Copy,
    Create,
    CreateDisk,
    Clone,
    DiskCheckpoint,
    Revert,
    MoveDisk,
    MoveStorage,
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
});
oneof!(Target => WorkTarget in work_target {
    Vm(id), NewVm(name), Volume(path), Checkpoint(name), Repository(id), Backup(id), Replication(id), Plan(name), Test(name),
});
message!(Work => Work {
    key, permission, cancelled_by, operation, targets, is_automatic, request, steps, is_committed, result,
});
message!(StoredRequest => StoredRequest { message, rights });
message!(Rights => Rights { cluster, pools });
message!(WorkStep => WorkStep { name, value, targets, is_final });
oneof!(WorkChange => WorkChange in work_change {
    Begin { subject, by, pool, work },
    End { task, outcome, is_cancelled, is_reported, result },
});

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
