//! Checks that the released gRPC and REST APIs and the released Raft log messages lose nothing and keep their types.

use bellwether_schema::prost_reflect::{DescriptorPool, FieldDescriptor, MethodDescriptor};
use serde_json::Value;

use crate::{Facts, assert_kept, decompress};

fn released(name: &str) -> Facts {
    descriptor_facts(&decompress(name))
}

fn descriptor_facts(descriptors: &[u8]) -> Facts {
    let (pool, mut facts) = (DescriptorPool::decode(descriptors).unwrap(), Facts::new());
    for message in pool.all_messages() {
        facts.insert(format!("message {}", message.full_name()));
        facts.extend(message.fields().map(|field| field_fact(&field)));
    }
    for values in pool.all_enums() {
        let name = values.full_name();
        facts.extend(
            values.values().map(|it| format!("enum {name}.{} = {}", it.name(), it.number())),
        );
    }
    for service in pool.services() {
        facts.extend(service.methods().flat_map(|method| method_facts(&method)));
    }
    facts.retain(|fact| !fact.contains(" google.protobuf."));
    facts
}

fn field_fact(field: &FieldDescriptor) -> String {
    let (name, number, declared) =
        (field.full_name(), field.number(), field.field_descriptor_proto());
    let oneof = field.containing_oneof().map(|it| it.name().to_owned());
    let (label, kind, type_name) = (declared.label(), declared.r#type(), declared.type_name());
    format!("field {name} = {number}: {label:?} {kind:?} {type_name}, in oneof {oneof:?}")
}

/// The signature, and each setting of the `api` option, such as the route and the permission.
fn method_facts(method: &MethodDescriptor) -> Vec<String> {
    let name = method.full_name();
    let input = (method.is_client_streaming(), method.input().full_name().to_owned());
    let output = (method.is_server_streaming(), method.output().full_name().to_owned());
    let mut facts = vec![format!("rpc {name}: {input:?} returns {output:?}")];
    for (_, option) in method.options().extensions() {
        let settings = option.as_message().unwrap().fields();
        facts
            .extend(settings.map(|(key, value)| format!("rpc {name}: {} = {value:?}", key.name())));
    }
    facts
}

/// Adds each value of a JSON document to `facts`, with its path. Skips descriptions, summaries, titles and the
/// release's version number.
fn add_json_facts(path: &str, value: &Value, facts: &mut Facts) {
    match value {
        Value::Object(object) => {
            facts.insert(path.to_owned());
            for (key, value) in object {
                let is_prose =
                    matches!(key.as_str(), "description" | "summary" | "title" | "version");
                if !(is_prose && value.is_string()) {
                    add_json_facts(&format!("{path}/{key}"), value, facts);
                }
            }
        }
        // The order of parameters and of allowed values is irrelevant.
        Value::Array(items) => items.iter().for_each(|item| {
            add_json_facts(
                &format!("{path}[{}]", item["name"].as_str().unwrap_or_default()),
                item,
                facts,
            );
        }),
        scalar => drop(facts.insert(format!("{path} = {scalar}"))),
    }
}

fn json_facts(document: &Value) -> Facts {
    let mut facts = Facts::new();
    add_json_facts("", document, &mut facts);
    facts
}

#[test]
fn grpc_api_is_backward_compatible() {
    let ours = descriptor_facts(bellwether_proto::DESCRIPTORS);
    assert_kept(&released("9f4eb5a/descriptors.bin.xz"), &ours);
    let second = released("8eba4d6d/descriptors.bin.xz");
    assert!(second.contains(r#"rpc bellwether.v1.Admin.StartVm: permission = String("vm.power")"#));
    assert_kept(&second, &ours);
    assert_kept(&released("6b261094/descriptors.bin.xz"), &ours);
}

#[test]
fn replicated_messages_are_backward_compatible() {
    let ours = descriptor_facts(include_bytes!(concat!(env!("OUT_DIR"), "/replicated.bin")));
    assert_kept(&released("8eba4d6d/replicated.bin.xz"), &ours);
    assert_kept(&released("6b261094/replicated.bin.xz"), &ours);
}

#[test]
fn rest_api_is_backward_compatible() {
    let ours = json_facts(&bellwether_schema::openapi());
    for file in ["8eba4d6d/openapi.json.xz", "6b261094/openapi.json.xz"] {
        let released = serde_json::from_slice(&decompress(file)).unwrap();
        assert_kept(&json_facts(&released), &ours);
    }
}

#[test]
fn removals_and_type_changes_are_detected_but_additions_pass() {
    let lost = |ours: &str| {
        let released = r#"{"description": {"type": "string"}, "enum": ["a", "b"], "summary": "x"}"#;
        let [released, ours] = [released, ours].map(|it| json_facts(&it.parse().unwrap()));
        released.difference(&ours).count()
    };
    assert_eq!(
        lost(r#"{"description": {"type": "string"}, "enum": ["c", "b", "a"], "new": 1}"#),
        0
    );
    assert_eq!(lost(r#"{"description": {"type": "integer"}, "enum": ["a", "b"]}"#), 1);
    assert_eq!(lost(r#"{"description": {"type": "string"}, "enum": ["a"]}"#), 1);
}
