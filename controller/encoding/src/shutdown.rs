//! Maps shutdowns to the messages of `shutdown.proto`.

use bellwether_core::maintenance::shutdown::{
    AutoStart, ClusterShutdown, Leaving, ParkStage, Parked, Shutdown, ShutdownChange, ShutdownMode,
    ShutdownPhase,
};

use crate::state::by_id;
use crate::{Convert, DecodeError, pb};

enumeration!(ShutdownPhase { Stopping, Down, Starting });
enumeration!(ShutdownMode { Save, ShutDown });
message!(ClusterShutdown => ClusterShutdown {
    task, phase, mode, guest_timeout_ms, node_timeout_ms, by, since, auto_start,
});
message!(AutoStart => AutoStartBoots { boots });
message!(Leaving => Leaving { node, boot_id, since, timeout_ms, is_drained });
message!(Parked => Parked { vm, node, returns, stage });
oneof!(ParkStage => ParkStage in park_stage {
    Waiting, Saving, ShuttingDown, PoweringOff, Starting, Done, Failed(why),
});
oneof!(ShutdownChange => ShutdownChange in shutdown_change {
    Stop { mode, guest_timeout_ms, by, auto_start },
    AutoStart { task },
    Start { node_timeout_ms, by },
    Step { task, vm, stage },
    Finish { task },
    Leave { node, boot_id, timeout_ms },
    Back { node, boot_id },
});

impl Convert<pb::Shutdown> for Shutdown {
    fn to_wire(&self) -> pb::Shutdown {
        pb::Shutdown {
            cluster: self.cluster.to_wire(),
            leaving: self.leaving.values().map(Convert::to_wire).collect(),
            parked: self.parked.values().map(Convert::to_wire).collect(),
        }
    }

    fn from_wire(wire: pb::Shutdown) -> Result<Self, DecodeError> {
        Ok(Self {
            cluster: Convert::from_wire(wire.cluster)?,
            leaving: by_id(wire.leaving, |it: &Leaving| it.node)?,
            parked: by_id(wire.parked, |it: &Parked| it.vm)?,
        })
    }
}
required!(Shutdown => pb::Shutdown);
