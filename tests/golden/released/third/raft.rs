//! Raft logs and snapshots of cluster version 3.

use std::fs;

use bellwether_core::command::Change;
use bellwether_core::{Command, Outcome, State, version};
use bellwether_encoding::{Convert, Encoding, pb};
use bellwether_raft::{DATABASE_FILE, pack_state, unpack_state};
use bellwether_schema::prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MessageDescriptor, Value,
};
use prost::Message;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::Stored;
use crate::{Facts, assert_kept, assert_same_state, decompress, unpack};

const CLUSTERS: [&str; 4] = ["east", "west", "ceph", "generated"];
/// A record begins with its encoding and a checksum.
const RECORD_HEADER_BYTES: usize = 9;

struct Record {
    index: u64,
    encoding: Encoding,
    body: Vec<u8>,
}

impl Record {
    fn entry(&self) -> pb::Entry {
        bellwether_encoding::decode(self.encoding, &self.body).unwrap()
    }

    fn command(&self) -> Option<Command> {
        match self.entry().payload?.kind? {
            pb::payload::Kind::Command(command) => Some(Command::from_wire(command).unwrap()),
            _ => None,
        }
    }
}

fn log(stored: &Stored, cluster: &str) -> Vec<Record> {
    let database = Database::open(stored.path(&format!("raft/{cluster}/{DATABASE_FILE}"))).unwrap();
    let transaction = database.begin_read().unwrap();
    let table = transaction.open_table(TableDefinition::<u64, &[u8]>::new("log")).unwrap();
    let mut records = Vec::new();
    for row in table.iter().unwrap() {
        let (index, record) = row.unwrap();
        records.push(Record {
            index: index.value(),
            encoding: Encoding::from_byte(record.value()[0]).unwrap(),
            body: record.value()[RECORD_HEADER_BYTES..].to_vec(),
        });
    }
    records
}

fn descriptors(release: &str) -> DescriptorPool {
    DescriptorPool::decode(&*decompress(&format!("{release}/replicated.bin.xz"))).unwrap()
}

/// The full name of each field that is set in a message, and each value with its path.
fn contents(pool: &DescriptorPool, message: &str, bytes: &[u8]) -> Facts {
    let message = pool.get_message_by_name(&format!("bellwether.replicated.{message}")).unwrap();
    let mut facts = Facts::new();
    add_contents("", &Value::Message(DynamicMessage::decode(message, bytes).unwrap()), &mut facts);
    facts
}

fn add_contents(path: &str, value: &Value, facts: &mut Facts) {
    match value {
        Value::Message(message) => {
            facts.insert(path.to_owned());
            for (field, value) in message.fields() {
                facts.insert(field.full_name().to_owned());
                add_contents(&format!("{path}.{}", field.name()), value, facts);
            }
        }
        Value::List(values) => {
            for (index, value) in values.iter().enumerate() {
                add_contents(&format!("{path}[{index}]"), value, facts);
            }
        }
        Value::Map(values) => {
            for (key, value) in values {
                add_contents(&format!("{path}[{key:?}]"), value, facts);
            }
        }
        scalar => drop(facts.insert(format!("{path} = {scalar:?}"))),
    }
}

/// The full names of all kinds of commands, including nested ones.
fn command_names(pool: &DescriptorPool) -> Facts {
    let mut names = Facts::new();
    for message in pool.all_messages() {
        if message.name().ends_with("Change") || message.name() == "StepEvent" {
            names.extend(message.fields().map(|field| field.full_name().to_owned()));
        }
    }
    names
}

#[test]
fn each_new_command_is_in_a_log_and_loses_no_field() {
    let (stored, pool) = (Stored::unpack(), descriptors("6b261094"));
    let mut seen = Facts::new();
    for record in CLUSTERS.into_iter().flat_map(|cluster| log(&stored, cluster)) {
        if record.encoding == Encoding::Protobuf
            && let Some(command) = record.command()
        {
            let kind = Some(pb::payload::Kind::Command(command.to_wire()));
            let ours = pb::Entry { payload: Some(pb::Payload { kind }), ..record.entry() };
            let released = contents(&pool, "Entry", &record.body);
            assert_kept(&released, &contents(&pool, "Entry", &ours.encode_to_vec()));
            seen.extend(released);
        }
    }
    let added = &command_names(&pool) - &command_names(&descriptors("8eba4d6d"));
    assert_kept(&added, &seen);
    assert_eq!(added.len(), 36);
}

/// The intermediate states have what the last one lacks, such as running tasks and a standby.
#[test]
fn replaying_each_log_passes_through_the_states_that_the_release_saved() {
    let (stored, pool) = (Stored::unpack(), descriptors("6b261094"));
    for cluster in CLUSTERS {
        let states = stored.path(&format!("raft/{cluster}/states"));
        let (mut state, mut compared) = (State::default(), 0);
        if let Ok(first) = fs::read(states.with_file_name("first-state")) {
            state = unpack_state(&first).unwrap();
        }
        for record in log(&stored, cluster) {
            if let Some(command) = record.command() {
                state.apply(command);
            }
            let Ok(packed) = fs::read(states.join(record.index.to_string())) else { continue };
            let saved = unpack_state(&packed).unwrap();
            let ours = contents(&pool, "State", &pack_state(&saved)[1..]);
            assert_kept(&contents(&pool, "State", &packed[1..]), &ours);
            assert_same_state(state.clone(), saved, &format!("{cluster} at {}", record.index));
            compared += 1;
        }
        assert_eq!(compared, states.read_dir().unwrap().count(), "{cluster}");
    }
}

/// Adds the full names of the fields of a message, and of all messages in it.
fn add_field_names(message: &MessageDescriptor, names: &mut Facts) {
    for field in message.fields() {
        let is_new = message.is_map_entry() || names.insert(field.full_name().to_owned());
        if is_new && let Kind::Message(inner) = field.kind() {
            add_field_names(&inner, names);
        }
    }
}

#[test]
fn each_field_of_the_state_is_in_a_snapshot_and_is_kept() {
    let (states, pool) = (unpack("6b261094/states.tar.xz"), descriptors("6b261094"));
    let mut seen = Facts::new();
    for entry in states.path().read_dir().unwrap() {
        let packed = fs::read(entry.unwrap().path()).unwrap();
        let released = contents(&pool, "State", &packed[1..]);
        let ours = pack_state(&unpack_state(&packed).unwrap());
        assert_kept(&released, &contents(&pool, "State", &ours[1..]));
        seen.extend(released);
    }
    let mut all = Facts::new();
    add_field_names(&pool.get_message_by_name("bellwether.replicated.State").unwrap(), &mut all);
    assert_kept(&all, &seen);
}

#[test]
fn each_snapshot_matches_its_log_and_can_be_upgraded() {
    let stored = Stored::unpack();
    for cluster in CLUSTERS {
        let mut state = stored.state(&format!("{cluster}/snapshot"));
        assert_eq!(state.version, 3);
        assert_same_state(stored.state(cluster), state.clone(), cluster);
        let supported_by = state.controllers.keys().copied().collect();
        let change = Change::RaiseVersion { to: version::LATEST, supported_by };
        let at = state.events.back().unwrap().at;
        assert_eq!(state.apply(Command { at, change }), Outcome::Done);
        assert_eq!(state.invariants(), Ok(()));
    }
}
