//! Maps a recovery to the messages of `recovery.proto` and `recovery_change.proto`.

use bellwether_core::recovery::{
    AccessList, Adoption, Fill, FoundCopy, FoundTestVm, ReconstructedVm, Recovery, RecoveryChange,
    SuspendedAccess,
};
use bellwether_types::{TaskId, VmId};

use crate::{Convert, DecodeError, pb};

message!(Recovery => RecoveryState {
    key, backup_at, backup_error, term, began_at, is_under_way, members_below, unsurveyed, spared,
    kept_checkpoints, summary, lost, former_keys, suspended, unfed, replica_disks,
    uncompared_sites,
});
message!(SuspendedAccess => SuspendedAccess {
    users, token_keys, directories, certificates, certificates_before_ms, confirmed_certificates,
});
message!(AccessList => AccessList { users, tokens, directories, certificates });
message!(Fill => DiskFill { repository_id, backup, file });
message!(Adoption => Adoption {
    volumes, missing, unfed, copies, notes, test_vms, replica_files, doubtful_disks,
});
message!(FoundTestVm => FoundTestVm { vm, task_suffix });
message!(FoundCopy => FoundCopy { vm, checkpoint, path, disks, slot, bytes, at, may_be_unfinished });
pair!((u64, String) => LostController { id, address });
pair!((VmId, TaskId) => KeptCheckpoint { vm, task });
message!(ReconstructedVm => RecoveryVerdict {
    vm, epoch, place, desired, paused, arbiter, spec, has_run, checkpoints, note, disk_move, halts,
    may_run_elsewhere, is_partly_reverted,
});
oneof!(RecoveryChange => RecoveryChange in recovery_change {
    SetKey { key, by },
    NoteBackup { error },
    EndFills { disks },
    Settle(verdict),
    Adopt(adoption),
    ConfirmAccess { access, by },
    Surveyed { nodes, spared, arrived, next_task, summary },
});

impl Convert<pb::RecoveryVerdict> for Box<ReconstructedVm> {
    fn to_wire(&self) -> pb::RecoveryVerdict {
        Convert::<pb::RecoveryVerdict>::to_wire(&**self)
    }

    fn from_wire(wire: pb::RecoveryVerdict) -> Result<Self, DecodeError> {
        <ReconstructedVm as Convert<pb::RecoveryVerdict>>::from_wire(wire).map(Box::new)
    }
}
