//! The refusals behind the console's common forms name the field that is wrong.

use anyhow::{Result, ensure};
use bellwether_cluster_tests::rest::Rest;
use serde_json::{Value, json};

use crate::pools::run;
use crate::start_in_process;

/// A request for a VM that is valid, except for `value` at `pointer`.
fn new_vm(pointer: &str, value: Value) -> Value {
    let spec = json!({"name": "new", "vcpus": 1, "memory_mib": 64, "disks": [{}]});
    let mut request = json!({
        "vm": {"spec": spec}, "new_disks": [{"bytes": 1 << 20}], "edit": {}, "cloud_init": {},
    });
    *request.pointer_mut(pointer).expect("the request has this field") = value;
    request
}

/// A recovery plan whose second tier has `value` in `field`.
fn second_tier(field: &str, value: Value) -> Value {
    let mut plan = json!({"tiers": [{"vms": ["db"]}, {"vms": ["app"]}]});
    plan["tiers"][1][field] = value;
    plan
}

#[tokio::test]
async fn in_process_every_controller_names_the_wrong_field() -> Result<()> {
    let cluster = start_in_process(3).await?;
    run(cluster.bell(), "vm create web --memory 64M --kernel /k").await?;
    let token = cluster.token("script", "admin").await?;
    let (provision, policy) = ("POST /provision", "PUT /backup-policies/nightly");
    let plan = "PUT /recovery-plans/all";
    let cases = [
        (provision, new_vm("/vm/spec/name", json!("web")), "name"),
        (provision, new_vm("/vm/spec/name", json!("a b")), "name"),
        (provision, new_vm("/vm/spec/vcpus", json!(9999)), "vcpus"),
        (provision, new_vm("/vm/spec/memory_mib", json!(63)), "memory_mib"),
        (provision, new_vm("/new_disks/0/bytes", json!(0)), "bytes"),
        (provision, new_vm("/edit", json!({"set_tags": {"a b": ""}})), "set_tags"),
        (provision, new_vm("/edit", json!({"description": "a\nb"})), "description"),
        (provision, new_vm("/cloud_init", json!({"user": "a b"})), "user"),
        (
            provision,
            new_vm("/cloud_init", json!({"address": "10.0.0.1/8", "gateway": "x"})),
            "gateway",
        ),
        (policy, json!({"schedule": "often"}), "schedule"),
        (policy, json!({"schedule": "@daily", "vms": ["gone"]}), "vms"),
        (plan, second_tier("name", json!("a b")), "tiers.1.name"),
        (plan, second_tier("vms", json!([])), "tiers.1.vms"),
        (plan, second_tier("gate", json!("a b=c")), "tiers.1.gate"),
        (plan, second_tier("gate_timeout_s", json!(999_999)), "tiers.1.gate_timeout_s"),
        (plan, second_tier("gate", json!("heartbeat")), "tiers.0.vms"),
        (plan, json!({"drill_schedule": "often"}), "drill_schedule"),
        ("POST /vms/web/disk-checkpoints", json!({"name": "a b"}), "name"),
        ("POST /networks", json!({"name": "a b", "kind": "bridge", "bridge": "br0"}), "name"),
        ("POST /users", json!({"name": "ann", "password": "short"}), "password"),
        (
            "PATCH /vms/web",
            json!({"changes": {"anti_affinity": {"groups": {"a b": "hard"}}}}),
            "anti_affinity",
        ),
        ("PATCH /cluster", json!({"balance_threshold_percent": 500}), "balance_threshold_percent"),
        ("PATCH /cluster", json!({"migration_network": "10.1.0.1"}), "migration_network"),
        ("PATCH /cluster", json!({"quarantine_exits": 99_999}), "quarantine_exits"),
        ("PATCH /cluster", json!({"quarantine_window_s": 0}), "quarantine_window_s"),
        ("PATCH /cluster", json!({"quarantine_s": 0}), "quarantine_s"),
    ];
    for (index, (line, body, field)) in cases.into_iter().enumerate() {
        let rest = Rest::new(&cluster, 1 + index % 3)?.with_token(&token);
        let (method, path) = line.split_once(' ').unwrap_or_default();
        let reply = rest.send(method, &format!("/api/v1{path}"), Some(body)).await?;
        ensure!(reply.json["error"]["field"] == field, "{line}, {field}: {reply:?}");
    }
    cluster.finish()
}
