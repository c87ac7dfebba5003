//! Maps a rolling maintenance to the messages of `maintain.proto`.

use bellwether_core::maintenance::rolling::{
    HostEvent, HostStep, HostWork, MaintainChange, Maintenance,
};

use crate::pb;

message!(HostWork => HostWork { command, reboot, step_timeout_ms });
enumeration!(HostStep { Check, MoveLeadership, Drain, Run, Reboot, Validate, Return });
message!(Maintenance => Maintenance {
    task, begun_at, work, hosts, hosts_done, step, step_no, attempt, has_run, reboot_from, drained, cancelled_by,
});
oneof!(HostEvent => HostEvent in host_event { Passed, Waiting { reason }, Failed { error, output } });
oneof!(MaintainChange => MaintainChange in maintain_change {
    Begin { work, hosts, by },
    Resume { step_timeout_ms, by },
    Advance { task, step_no, event },
});
