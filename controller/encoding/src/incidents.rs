//! Maps the incidents to the messages of `incidents.proto`.

use std::collections::BTreeMap;

use bellwether_core::access::auth::Shared;
use bellwether_core::incidents::{AffectedVm, Incident, IncidentCause, Incidents, VmOutcome};
use bellwether_types::VmId;

use crate::state::by_id;
use crate::{Convert, DecodeError, pb};

message!(Incidents => Incidents { all, last_id });
enumeration!(IncidentCause { Unreachable, Reboot, Storage, Controller });
message!(Incident => Incident {
    id, host, node, controller, cause, last_contact, detected_at, ended_at, vms, log, exposed,
});
enumeration!(VmOutcome { Waiting, Recovered, Stayed, Stopped });
message!(AffectedVm => AffectedVm {
    id, name, pool, epoch, last_contact, task, proof, proven_at, outcome, settled_at, node,
});

impl Convert<pb::Incident> for Shared<Incident> {
    fn to_wire(&self) -> pb::Incident {
        (**self).to_wire()
    }

    fn from_wire(wire: pb::Incident) -> Result<Self, DecodeError> {
        Incident::from_wire(wire).map(Self::from)
    }
}

impl Convert<Vec<pb::AffectedVm>> for BTreeMap<VmId, AffectedVm> {
    fn to_wire(&self) -> Vec<pb::AffectedVm> {
        self.values().map(Convert::to_wire).collect()
    }

    fn from_wire(wire: Vec<pb::AffectedVm>) -> Result<Self, DecodeError> {
        by_id(wire, |vm: &AffectedVm| vm.id)
    }
}
