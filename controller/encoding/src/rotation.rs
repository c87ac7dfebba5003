//! Maps the rotation of the CA to the messages of `rotation.proto`.

use bellwether_core::members::rotation::{
    Authorities, Authority, IdentityChange, Rotation, RotationPhase,
};

use crate::pb;

message!(Authorities => Authorities { pin, rotation });
message!(Authority => Authority { pin, pem });
enumeration!(RotationPhase { Trust, Issue, Ready, Retire, Withdraw });
message!(Rotation => Rotation { task, phase, old, new, controllers, agents, sites, noted });
oneof!(IdentityChange => IdentityChange in identity_change {
    BeginRotation { old, new, by },
    Confirm { task, phase, controllers, agents },
    FinishRotation { by, force },
    NoteSitePins { site, own, expected },
    SetAddress { controller, address },
});

#[cfg(test)]
mod tests {
    use bellwether_core::access::directories::ServerSecret;
    use bellwether_core::{State, version};
    use bellwether_types::{ClusterId, TaskId};

    use super::*;
    use crate::{Convert, decode_state, encode_state};

    #[test]
    fn a_rotation_is_kept_in_snapshots_and_shows_no_key() {
        let ca = |pin: &str| Authority {
            pin: pin.into(),
            pem: ServerSecret { value: "hunter2".into() },
        };
        let rotation = Rotation {
            task: TaskId(4),
            phase: RotationPhase::Ready,
            old: ca("a"),
            new: ca("b"),
            controllers: [1].into(),
            agents: [2].into(),
            sites: [ClusterId::MIN].into(),
            noted: "agent n3".into(),
        };
        let authorities = Authorities { pin: "b".into(), rotation: Some(rotation) };
        let wire: pb::Authorities = authorities.to_wire();
        assert!(!format!("{wire:?} {authorities:?}").contains("hunter2"));
        let state = State { version: version::MAINTENANCE, authorities, ..State::default() };
        let (encoding, bytes) = encode_state(&state);
        assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
    }
}
