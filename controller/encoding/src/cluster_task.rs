//! Maps cluster tasks to the messages of `cluster_task.proto`.

use bellwether_core::tasks::cluster_task::{ClusterTask, ClusterTaskKind, CopyChange, Copying};

use crate::pb;

enumeration!(ClusterTaskKind { Maintain, ClusterShutdown, ClusterStart, Copy, RotateCa });
message!(ClusterTask => ClusterTask {
    id, kind, subject, by, step, log, outcome, created_at, ended_at, pool, copy,
});
message!(Copying => Copying { key, permission, cancelled_by });
oneof!(CopyChange => CopyChange in copy_change {
    Begin { subject, by, pool, copy },
    End { task, outcome },
});
