//! Maps the results of readiness tests to the messages of `readiness.proto`.

use std::collections::BTreeSet;

use bellwether_core::readiness::{Finding, Protection, Readiness, ReadinessChange};
use bellwether_types::VmId;

use crate::{Convert, DecodeError, pb};

enumeration!(Protection { Failover, Backup, Replication, Standby });
message!(Finding => ReadinessFinding { vm, node, problem });
pair!((VmId, Protection) => AnnouncedProtection { vm, protection });
pair!((VmId, String) => LostProtection { vm, why });
oneof!(ReadinessChange => ReadinessChange in readiness_change {
    NoteFindings { findings },
    Announce { protection, lost, regained, ended },
});

impl Convert<pb::Readiness> for Readiness {
    fn to_wire(&self) -> pb::Readiness {
        let findings = self.findings.iter().flat_map(|(&vm, nodes)| {
            nodes.iter().map(move |(&node, it)| Finding { vm, node, problem: Some(it.clone()) })
        });
        pb::Readiness {
            findings: Vec::from_iter(findings).to_wire(),
            announced: Vec::from_iter(self.announced.iter().copied()).to_wire(),
        }
    }

    fn from_wire(wire: pb::Readiness) -> Result<Self, DecodeError> {
        let announced = BTreeSet::from_iter(Vec::<(VmId, Protection)>::from_wire(wire.announced)?);
        let mut all = Self { announced: announced.into(), ..Self::default() };
        for Finding { vm, node, problem } in Vec::<Finding>::from_wire(wire.findings)? {
            all.findings.entry(vm).or_default().insert(node, problem.unwrap_or_default());
        }
        Ok(all)
    }
}
required!(Readiness => pb::Readiness);

#[cfg(test)]
mod tests {
    use bellwether_core::{State, version};
    use bellwether_types::NodeId;

    use super::*;
    use crate::{decode_state, encode_state};

    #[test]
    fn findings_and_announcements_are_kept_in_commands_and_snapshots() {
        let (vm, node) = (VmId::MIN, NodeId(2));
        let findings = vec![Finding { vm, node, problem: None }];
        let (lost, regained, ended) = (vec![(vm, "why".into())], vec![vm], vec![vm, vm]);
        for change in [
            ReadinessChange::NoteFindings { findings },
            ReadinessChange::Announce { protection: Protection::Backup, lost, regained, ended },
        ] {
            let wire: pb::ReadinessChange = change.to_wire();
            assert_eq!(ReadinessChange::from_wire(wire).unwrap(), change);
        }
        let mut state = State { version: version::READINESS, ..State::default() };
        state.readiness.findings.insert(vm, [(node, "no disk".into())].into());
        state.readiness.announced.insert((vm, Protection::Replication));
        let (encoding, bytes) = encode_state(&state);
        assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
    }
}
