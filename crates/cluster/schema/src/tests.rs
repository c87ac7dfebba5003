use std::collections::{HashMap, HashSet};

use bellwether_proto::v1;
use prost_reflect::Kind;
use serde_json::{Value, json};

use super::*;

/// The services that only members of a cluster, or of a paired one, call.
const INTERNAL: &[&str] = &[
    "Agent",
    "Capture",
    "Guest",
    "HostBackups",
    "HostCeph",
    "HostLuns",
    "HostManagedCeph",
    "HostCommands",
    "HostFiles",
    "HostGuests",
    "HostNetworks",
    "HostRecovery",
    "HostReplicas",
    "HostScreens",
    "HostStandbys",
    "HostCheckpoints",
    "HostKeys",
    "NodeKeys",
    "VmmKeys",
    "HostUsage",
    "HostFaults",
    "MemberDiagnostics",
    "Join",
    "MemberIdentity",
    "Nodes",
    "Peers",
    "Presence",
    "Raft",
    "SiteLink",
    "UsageFiles",
    "Vmm",
    "VmmStandby",
    "VmmUsage",
];

fn named(name: &str) -> &'static Operation {
    operations().iter().find(|op| op.name() == name).unwrap()
}

fn message(name: &str, json: Value) -> Result<DynamicMessage, JsonError> {
    from_json(pool().get_message_by_name(&format!("bellwether.v1.{name}")).unwrap(), &json)
}

#[test]
fn every_public_rpc_has_a_route_and_a_permission() {
    for service in pool().services() {
        for method in service.methods() {
            let op = operation(&format!("/{}/{}", service.full_name(), method.name()));
            let public = !INTERNAL.contains(&service.name());
            assert_eq!(op.is_some(), public, "the `api` option of {}", method.full_name());
            assert!(op.is_none_or(|op| !op.permission.is_empty()), "{}", method.full_name());
        }
    }
}

#[test]
fn routes_and_names_are_unique() {
    let (mut routes, mut names, mut shapes) = (HashMap::new(), HashMap::new(), HashMap::new());
    for op in operations() {
        let parts = op.path.split('/').map(|part| if part.starts_with('{') { "*" } else { part });
        let shape: Vec<_> = parts.collect();
        assert_eq!(
            routes.insert((&op.http_method, shape.clone()), op.name()),
            None,
            "{}",
            op.name()
        );
        assert_eq!(names.insert(op.name(), &op.path), None);
        assert_eq!(*shapes.entry(shape).or_insert(&op.path), &op.path, "one path, spelled twice");
    }
}

#[test]
fn operation_options_refer_to_existing_fields() {
    for op in operations() {
        let (name, request) = (op.name(), op.method.input());
        assert!(["GET", "POST", "PUT", "PATCH", "DELETE"].contains(&&*op.http_method), "{name}");
        for path in op.path_fields() {
            let field = field_at(&request, path).unwrap_or_else(|| panic!("{name} has no {path}"));
            assert!(
                !field.is_list() && !matches!(field.kind(), Kind::Message(_)),
                "{name}: {path}"
            );
        }
        assert_eq!(op.body.is_empty(), op.body_field().is_none(), "{name}");
        let streams = op.method.is_server_streaming() && !op.method.is_client_streaming();
        assert_eq!(["list", "last", "endless"].contains(&&*op.stream), streams, "{name}");
        let resource = op.resource_request(&DynamicMessage::new(request.clone()));
        assert_eq!(op.resource.is_empty(), resource.is_none(), "{name}");
        for path in resource.iter().flat_map(|(get, _)| get.path_fields()) {
            assert!(field_at(&request, path).is_some(), "{name} has no {path}");
        }
        for path in op.requires.split_whitespace() {
            assert!(field_at(&request, path).is_some(), "{name} has no {path}");
        }
        assert_eq!(op.ignores.is_empty(), op.ignored_fields().is_empty(), "{name}");
        for added in ["page_size", "page_token", "filter"] {
            assert!(op.paged_item().is_none() || field_at(&request, added).is_none(), "{name}");
        }
    }
    assert!(named("GetVm").read_only && named("WhatIf").read_only && !named("Upload").read_only);
}

#[test]
fn the_openapi_file_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/openapi.json");
    let text = format!("{:#}\n", openapi());
    if std::env::var_os("BELLWETHER_BLESS").is_some() {
        std::fs::write(path, &text).unwrap();
    }
    let stored: Value = std::fs::read_to_string(path).unwrap().parse().unwrap();
    let document = openapi();
    assert!(stored == document, "run `BELLWETHER_BLESS=1 cargo test -p bellwether-schema`");
    for reference in text.split("\"$ref\": \"#").skip(1) {
        let pointer = reference.split('"').next().unwrap();
        assert!(document.pointer(pointer).is_some_and(Value::is_object), "{pointer}");
    }
}

#[test]
fn only_asynchronous_operations_have_a_task_field() {
    assert!(named("StartVm").task_field().is_some());
    assert!(named("CloneVm").task_field().is_none());
}

#[test]
fn json_has_every_field_and_reads_back() {
    let vm = v1::Vm {
        epoch: u64::MAX,
        tags: [("b".into(), "1".into()), ("a".into(), "2".into())].into(),
        state_file: Some(v1::StateFile { hash: vec![0, 255], ..Default::default() }),
        checkpoints: vec![v1::Checkpoint::default()],
        ..Default::default()
    };
    let json = to_json(&vm);
    assert_eq!(json["epoch"], u64::MAX);
    assert_eq!(json["state_file"]["hash"], "00ff");
    assert_eq!((json.get("spec"), json.get("node")), (Some(&Value::Null), Some(&json!(""))));
    assert_eq!(message("Vm", json).unwrap().transcode_to::<v1::Vm>().unwrap(), vm);

    let zero = message("SetClusterRequest", json!({"reserve_nodes": 0.0})).unwrap();
    let zero: v1::SetClusterRequest = zero.transcode_to().unwrap();
    assert_eq!((zero.reserve_nodes, zero.quarantine_s), (Some(0), None));
}

#[test]
fn invalid_json_errors_name_the_field_and_not_the_value() {
    for (json, expected) in [
        (json!([]), "the body must be an object"),
        (json!({"spec": {"vcpus": -1}}), "`spec.vcpus` must be a whole number"),
        (json!({"spec": {"vcpus": 1.5}}), "`spec.vcpus` must be a whole number"),
        (json!({"spec": {"vcpus": 1u64 << 32}}), "`spec.vcpus` must be a whole number"),
        (json!({"spec": {"disks": [{"path": 7}]}}), "`spec.disks.0.path` must be a string"),
        (json!({"strat": "hunter2"}), "`strat` is not a field of CreateVmRequest; use spec, start"),
    ] {
        let error = message("CreateVmRequest", json).unwrap_err().to_string();
        assert!(error.starts_with(expected) && !error.contains("hunter2"), "{error}");
    }
    for data in ["0", "0g", "é", "+1"] {
        assert!(message("DataFrame", json!({"data": data})).is_err(), "{data}");
    }
}

#[test]
fn set_from_text_sets_nested_fields_and_appends_to_lists() {
    let op = named("RemovePortForward");
    let mut request = DynamicMessage::new(op.method.input());
    for (path, text) in op.path_fields().zip(["lab", "tcp", "80"]) {
        set_from_text(&mut request, path, text).unwrap();
    }
    assert_eq!(op.path_values(&request), ["lab", "tcp", "80"]);
    for (path, text) in [("forward.port", "x"), ("forward", "{}"), ("network.a", ""), ("", "")] {
        assert!(set_from_text(&mut request, path, text).is_err(), "{path}");
    }
    let mut find = DynamicMessage::new(named("FindVms").method.input());
    set_from_text(&mut find, "tags", "a").unwrap();
    set_from_text(&mut find, "tags", "b=1").unwrap();
    assert_eq!(redacted(&find), json!({"tags": ["a", "b=1"]}));
}

#[test]
fn redaction_hides_secrets_and_bytes_at_any_depth() {
    let directory = message("Directory", json!({"name": "ad", "ldap": {"bind_password": "x"}}));
    let expected = json!({"name": "ad", "ldap": {"bind_password": "[hidden]"}});
    assert_eq!(redacted(&directory.unwrap()), expected);
    let frame = message("DataFrame", json!({"data": "00"})).unwrap();
    assert_eq!(redacted(&frame), json!({"data": "[hidden]"}));
    let urls = message("FindVmsRequest", json!({"tags": ["s3://a:p@/ss@host/x", "a@b://c"]}));
    assert_eq!(redacted(&urls.unwrap()), json!({"tags": ["s3://[hidden]@host/x", "a@b://c"]}));
}

#[test]
fn if_match_ignores_volatile_fields_only() {
    let start = message("StartVmRequest", json!({"vm": "web", "node": "n1"})).unwrap();
    let (get, request) = named("StartVm").resource_request(&start).unwrap();
    assert_eq!((get.name(), redacted(&request)), ("GetVm", json!({"vm": "web"})));

    let reply = |vm: Value| message("VmReply", json!({"vm": vm})).unwrap();
    let etag = get.etag(&reply(json!({"description": "a"})));
    let busier = reply(json!({"description": "a", "guest_agent": true}));
    assert_ne!(get.etag(&busier), etag);
    assert!(get.matches(&busier, &etag) && get.matches(&busier, &format!("\"x\", W/{etag}")));
    let edited = reply(json!({"description": "b"}));
    assert!(!get.matches(&edited, &etag) && !get.matches(&edited, "") && get.matches(&edited, "*"));
}

#[test]
fn enum_values_are_unique_and_refer_to_existing_fields() {
    let is_word = |word: &String| !word.contains(|it: char| it.is_ascii_uppercase() || it == '\'');
    for message in pool().all_messages() {
        for field in message.fields() {
            let words = values(&field);
            let distinct: HashSet<_> = words.iter().filter(|word| is_word(word)).collect();
            assert_eq!(distinct.len(), words.len(), "{}", field.full_name());
        }
    }
}

#[test]
fn openapi_enums_include_the_empty_string_and_null_only_where_they_can_occur() {
    let document = openapi();
    for (schema, field, expected) in [
        ("Nic", "link", json!(["up", "down"])),
        ("Nic", "model", json!(["", "virtio", "e1000"])),
        ("NicInput", "link", json!(["up", "down", "", null])),
        ("NicInput", "model", json!(["virtio", "e1000", "", null])),
        ("SetClusterRequestInput", "migrate_via", json!(["storage", "network", null])),
        ("CreateNetworkRequestInput", "kind", json!(["bridge", "nat", "isolated"])),
        ("BootOrderInput", "devices/items", json!(["disk", "cdrom", "network"])),
        ("GroupsInput", "groups/additionalProperties", json!(["soft", "hard"])),
    ] {
        let pointer = format!("/components/schemas/{schema}/properties/{field}/enum");
        assert_eq!(document.pointer(&pointer), Some(&expected), "{pointer}");
    }
}

#[test]
fn a_request_body_requires_the_mandatory_fields_that_are_not_in_the_path() {
    let document = openapi();
    for (schema, expected) in [
        ("CloneRequestInput", json!(["name"])),
        ("PortForwardRequestInput", json!(["forward"])),
        ("PortForwardInput", json!(["protocol", "port"])),
        ("NodeRequestInput", Value::Null),
        ("EditVmRequestInput", Value::Null),
        ("FailoverRequestInput", Value::Null),
        ("PointChoiceInput", Value::Null),
    ] {
        assert_eq!(document["components"]["schemas"][schema]["required"], expected, "{schema}");
    }
    let body =
        |path: &str| &document["paths"][format!("{API_PREFIX}{path}")]["post"]["requestBody"];
    let schema = |path: &str| &body(path)["content"]["application/json"]["schema"];
    assert_eq!(schema("/nodes/{node}/confirm-down")["required"], json!(["confirm"]));
    assert_eq!(schema("/recovery-tests")["properties"]["point"]["required"], json!(["name"]));
    assert_eq!(body("/vms")["required"], true);
    assert_eq!(body("/nodes/{node}/drain").get("required"), None);
}

#[test]
fn a_query_parameter_is_required_if_its_operation_needs_it() {
    let document = openapi();
    for (method, path, expected) in [
        ("get", "/volumes", vec!["kind"]),
        ("delete", "/grants", vec!["role"]),
        ("post", "/upload", vec!["kind"]),
        ("get", "/upload", vec![]),
        ("delete", "/networks/{network}/forwards/{forward_protocol}/{forward_port}", vec![]),
    ] {
        let all = &document["paths"][format!("{API_PREFIX}{path}")][method]["parameters"];
        let queries = all.as_array().unwrap().iter().filter(|it| it["in"] == "query");
        let required = queries.filter(|it| it["required"] == true);
        let names = Vec::from_iter(required.map(|it| it["name"].as_str().unwrap()));
        assert_eq!(names, expected, "{method} {path}");
    }
}

#[test]
fn a_resource_that_was_read_can_be_sent_back() {
    let user = v1::User { name: "ann".into(), disabled: true, totp: true, ..Default::default() };
    let request = named("EditUser").request_from_json(to_json(&user)).unwrap();
    assert_eq!(redacted(&request), json!({"name": "ann", "description": "", "disabled": true}));
    assert!(named("EditUser").request_from_json(json!({"disable": true})).is_err());

    for (rpc, read) in [
        ("SetNode", to_json(&v1::Node::default())),
        ("EditSite", to_json(&v1::Site::default())),
        ("EditReplication", to_json(&v1::Replication::default())),
        ("AddStorage", to_json(&v1::Storage::default())),
        ("CreateNetwork", to_json(&v1::Network::default())),
        ("CreateDisk", to_json(&v1::Volume::default())),
        ("ResizeVolume", to_json(&v1::Volume::default())),
        ("AddRepository", to_json(&v1::Repository::default())),
        ("SetCluster", to_json(&v1::ClusterSettings::default())),
        ("ProvisionVm", to_json(&v1::VmSettings::default())),
    ] {
        assert_eq!(named(rpc).request_from_json(read).err(), None, "{rpc}");
    }
    let properties = &openapi()["components"]["schemas"]["EditUserRequestInput"]["properties"];
    assert!(properties["created_at_ms"].is_object());
}
