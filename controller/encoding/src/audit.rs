//! Maps the audit log's types to the messages of `audit.proto`.

use bellwether_core::access::audit::{Audit, AuditChange, Key, KeyAnswer, KeyChange};
use bellwether_types::audit::Entry;

use crate::{Convert, DecodeError, pb};

impl Convert<pb::Audit> for Audit {
    fn to_wire(&self) -> pb::Audit {
        let key = |(caller, key): (&String, &Key)| pb::CallerKey {
            caller: caller.clone(),
            key: key.to_wire(),
        };
        pb::Audit {
            entries: self.log.entries().map(Convert::to_wire).collect(),
            keys: self.keys.all().map(key).collect(),
        }
    }

    fn from_wire(wire: pb::Audit) -> Result<Self, DecodeError> {
        let mut audit = Self::default();
        for entry in wire.entries {
            audit.log.push(Convert::from_wire(entry)?);
        }
        for pb::CallerKey { caller, key } in wire.keys {
            audit.keys.push(caller, Convert::from_wire(key)?);
        }
        Ok(audit)
    }
}
required!(Audit => pb::Audit);

message!(Entry => AuditEntry {
    seq, at_ms, user, kind, address, action, target, request, outcome, error, outcome_of, count, previous, hash,
});
message!(Key => IdempotencyKey { id, request, at_ms, answer });
oneof!(KeyAnswer => KeyAnswer in key_answer { Unknown, Reply(reply), Withheld, Failed { code, message } });
message!(AuditChange => AuditChange { after, entries, keys });
oneof!(KeyChange => KeyChange in key_change { Put { caller, key }, Free { caller, id, at_ms } });

#[cfg(test)]
mod tests {
    use bellwether_core::command::Change;
    use bellwether_core::{Command, Outcome, State, version};

    use super::*;
    use crate::{decode_state, encode_state};

    #[test]
    fn the_log_and_the_keys_survive_the_encoding() {
        let failed = KeyAnswer::Failed { code: 5, message: "no such VM".into() };
        let answers = [KeyAnswer::Unknown, KeyAnswer::Reply(vec![1]), KeyAnswer::Withheld, failed];
        let put = |(answer, id): (KeyAnswer, u8)| KeyChange::Put {
            caller: "ann".into(),
            key: Key { id: [id; 32], request: [9; 32], at_ms: 1, answer },
        };
        let free = KeyChange::Free { caller: "bob".into(), id: [1; 32], at_ms: 1 };
        let keys = answers.into_iter().zip(0..).map(put).chain([free]).collect();
        let entries = vec![Entry { user: "ann".into(), count: 1, ..Entry::default() }; 300];
        let change = Change::Audit(AuditChange { after: 0, entries, keys });
        let command = Command { at: 1, change };
        let wire: pb::Command = command.to_wire();
        assert_eq!(Command::from_wire(wire).unwrap(), command);

        let mut state = State { version: version::ACCESS, ..State::default() };
        assert_eq!(state.apply(command), Outcome::Done);
        let (encoding, bytes) = encode_state(&state);
        assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
    }
}
