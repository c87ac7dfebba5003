//! Maps disk moves to the messages of `disk_move.proto`.

use bellwether_core::storage::disk_move::{DiskMove, DiskMoveChange, Relocation};

use crate::pb;

message!(Relocation => Relocation { from, to });
message!(DiskMove => DiskMove { epoch, disks, keep_source, bytes_per_s, is_switched, failure });
oneof!(DiskMoveChange => DiskMoveChange in disk_move_change {
    Begin { vm, disks, keep_source, bytes_per_s, by },
    Copied { vm, epoch, disk, bytes, keep_source },
});
