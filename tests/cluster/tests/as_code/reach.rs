//! A definition sets, reads and changes what is not in the table of settings.

use std::fs;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::Options;
use bellwether_cluster_tests::backup::Site;
use bellwether_cluster_tests::rest::Rest;
use bellwether_test_support::own_network;
use serde_json::{Value, json};

const SECRET: &str = "s3cret";

#[test]
fn in_process_a_definition_reaches_the_machine_the_rules_and_the_device_options() {
    own_network::in_a_network_of_its_own(
        "in_process_a_definition_reaches_the_machine_the_rules_and_the_device_options",
        || {
            own_network::run(std::process::Command::new("ip").args(["link", "set", "lo", "up"]));
            tokio::runtime::Runtime::new().unwrap().block_on(run()).unwrap();
        },
    );
}

async fn run() -> Result<()> {
    let options = Options {
        in_process: Some(bellwether_controller::program::run_in_process),
        manage_networks: false,
        ..Options::patient(1)
    };
    let site = Site::without_repository(options).await?;
    site.bell("network create lan --kind bridge --bridge br0").await?;
    let file = site.cluster.root().join("cd.iso");
    let mut iso = vec![0; 1 << 20];
    iso[16 * 2048..][..6].copy_from_slice(b"\x01CD001");
    fs::write(&file, iso)?;
    for name in ["setup", "drivers"] {
        site.bell(&format!("image import {} --name {name}", file.display())).await?;
    }
    let token = site.cluster.token("a", "admin").await?;
    let admin = Rest::new(&site.cluster, 1)?.with_token(&token);

    let mut definition = with_every_field();
    let created = apply(&admin, &definition, &[]).await?;
    let vm = site.cluster.admin().vm("web").await?;
    ensure!(vm.second_cdrom_image == "drivers" && vm.values["key"] == SECRET, "{vm:?}");
    ensure!(vm.spec.is_some_and(|spec| spec.nics[0].link == "down"));
    let full = read_in_full(&admin, "web").await?;
    ensure!(is_part_of(&definition, &full), "{full}");
    for same in [json!({ "name": "web" }), created["current"].clone(), full.clone()] {
        let again = apply(&admin, &same, &[]).await?;
        ensure!(again["changes"] == json!([]), "{again}");
        ensure!(read_in_full(&admin, "web").await? == full);
    }
    let unasked = admin.post("/api/v1/definitions/plan", json!({ "vm": "web" })).await?;
    ensure!(unasked.status == 200 && !unasked.text.contains(SECRET), "{}", unasked.text);
    let viewer = admin.with_token(&site.cluster.token("v", "viewer").await?);
    let seen = read_in_full(&viewer, "web").await?;
    ensure!(!seen.to_string().contains(SECRET), "{seen}");

    // The disk `late` comes after the cloud-init seed, and must keep its slot when it changes.
    for iops in [0, 100] {
        definition["disks"] = json!([
            {},
            { "name": "data", "serial": "OTHER", "on_error": "stop" },
            { "name": "late", "size_mib": 1, "iops": iops },
        ]);
        apply(&admin, &definition, &[]).await?;
        let changed = read_in_full(&admin, "web").await?;
        ensure!(changed["disks"][2]["slot"] == 5, "{changed}");
    }
    refuses_a_swap_of_sector_sizes(&admin).await?;
    let plain = json!({
        "name": "web", "machine": "virt-1", "machine_revision": 1, "boot_order": [], "oem_strings": [],
        "cdrom": "", "cdrom2": "", "preferred_owners": [], "affinity": {}, "values": {},
        "monitor": { "command": "" }, "disks": [{}],
        "nics": [{ "network": "lan", "isolated": false, "spoofing": "deny", "slot": 0 }],
    });
    let cleared = ["boot_order", "oem_strings", "preferred_owners", "affinity", "values"];
    apply(&admin, &plain, &cleared).await?;
    refuses_bad_values(&admin).await?;
    apply(&admin, &json!({ "name": "web", "boot_order": ["disk"] }), &[]).await?;
    ensure!(read_in_full(&admin, "web").await?["machine"] == "pc-1");
    takes_an_edited_definition_back(&admin).await?;
    chooses_free_slots(&admin).await?;
    takes_empty_words_as_defaults(&admin).await?;
    creates_secrets_without_the_permission_to_edit(&site, &admin).await?;
    site.cluster.finish()
}

async fn read_in_full(rest: &Rest, vm: &str) -> Result<Value> {
    let mut reply =
        rest.post("/api/v1/definitions/plan", json!({ "vm": vm, "full": true })).await?;
    ensure!(reply.status == 200, "{}", reply.text);
    Ok(reply.json["current"].take())
}

/// The disk `data` has large sectors and slot 2, and `late` has small ones and slot 5.
async fn refuses_a_swap_of_sector_sizes(admin: &Rest) -> Result<()> {
    let before = read_in_full(admin, "web").await?;
    let disks = json!([{}, { "name": "data", "slot": 5 }, { "name": "late", "slot": 2 }]);
    let request =
        json!({ "vm": "web", "definition": { "description": "swapped", "disks": disks } });
    let plan = admin.post("/api/v1/definitions/plan", request.clone()).await?;
    ensure!(plan.json["problem"].to_string().contains("through a free slot"), "{}", plan.text);
    let applied = admin.post("/api/v1/definitions/apply", request).await?;
    ensure!(applied.status == 409 && applied.text.contains("free slot"), "{}", applied.text);

    let paths = &plan.json["disk_paths"];
    let set_disks = json!([
        { "path": paths["data"], "format": "raw", "slot": 5 },
        { "path": paths["late"], "format": "raw", "slot": 2 },
    ]);
    let body = json!({ "hardware": { "set_disks": set_disks } });
    let set = admin.send("PATCH", "/api/v1/vms/web", Some(body)).await?;
    ensure!(set.status == 409 && set.text.contains("free slot"), "{}", set.text);
    ensure!(read_in_full(admin, "web").await? == before);
    Ok(())
}

/// A client of release 0.3 knows neither the machine nor the slots.
async fn takes_an_edited_definition_back(admin: &Rest) -> Result<()> {
    let new = json!({ "name": "old", "memory_mib": 64, "disks": [{ "size_mib": 1 }] });
    let mut edited = apply(admin, &new, &[]).await?["current"].take();
    let mut copy = edited["disks"][0].clone();
    copy["name"] = "copy".into();
    edited["disks"] = json!([edited["disks"][0], copy]);
    edited["display"] = "vga".into();
    let reply = admin.post("/api/v1/definitions/apply", json!({ "definition": edited })).await?;
    ensure!(reply.status == 200, "{}", reply.text);
    ensure!(read_in_full(admin, "old").await?["machine"] == "pc-1");
    Ok(())
}

/// By their positions, the second disk, the cloud-init seed and the second NIC would each get a slot that is taken.
async fn chooses_free_slots(admin: &Rest) -> Result<()> {
    let definition = json!({
        "name": "slots", "memory_mib": 64, "cloud_init": { "hostname": "slots" },
        "disks": [{ "size_mib": 1, "slot": 1 }, { "name": "b", "size_mib": 1 }],
        "nics": [{ "network": "lan", "slot": 1 }, { "network": "lan" }],
    });
    apply(admin, &definition, &[]).await?;
    let full = read_in_full(admin, "slots").await?;
    ensure!(full["disks"][1]["slot"] == 2 && full["nics"][1]["slot"] == 2, "{full}");
    Ok(())
}

async fn takes_empty_words_as_defaults(admin: &Rest) -> Result<()> {
    let definition = json!({
        "disks": [{ "on_error": "", "discard": "", "cache": "" }], "nics": [{ "spoofing": "" }],
    });
    let request = json!({ "vm": "web", "definition": definition });
    let plan = admin.post("/api/v1/definitions/plan", request).await?;
    ensure!(plan.json["changes"] == json!([]), "{}", plan.text);
    Ok(())
}

async fn creates_secrets_without_the_permission_to_edit(site: &Site, admin: &Rest) -> Result<()> {
    site.bell("role create maker --permission vm.view,vm.create,vm.monitor,volume.manage").await?;
    let maker = admin.with_token(&site.cluster.token("m", "maker").await?);
    let definition = json!({
        "name": "made", "memory_mib": 64, "disks": [{ "size_mib": 1 }],
        "oem_strings": [SECRET], "values": { "key": SECRET }, "monitor": { "command": SECRET },
    });
    let reply =
        maker.post("/api/v1/definitions/apply", json!({ "definition": definition })).await?;
    ensure!(reply.status == 200 && !reply.text.contains("still differs"), "{}", reply.text);
    ensure!(!reply.text.contains(SECRET), "{}", reply.text);
    for key in ["oem_strings", "values"] {
        let request = json!({ "vm": "made", "clear": [key] });
        let reply = maker.post("/api/v1/definitions/apply", request).await?;
        ensure!(reply.status == 403 && reply.text.contains("vm.edit"), "{key}: {}", reply.text);
    }
    let full = read_in_full(admin, "made").await?;
    ensure!(is_part_of(&definition, &full), "{full}");
    Ok(())
}

fn with_every_field() -> Value {
    let data = json!({
        "name": "data", "size_mib": 1, "read_only": true, "serial": "DATA", "on_error": "report",
        "discard": "ignore", "cache": "host", "iops": 50, "burst_ms": 200, "slot": 2, "sector_bytes": 4096,
    });
    json!({
        "name": "web", "memory_mib": 64, "machine": "pc-1", "machine_revision": 2,
        "boot_order": ["cdrom", "disk"], "oem_strings": [SECRET], "cdrom": "setup", "cdrom2": "drivers",
        "preferred_owners": ["node1"], "affinity": { "shop": "soft" }, "values": { "key": SECRET },
        "monitor": { "command": SECRET, "failures": 5 }, "cloud_init": { "hostname": "www" },
        "disks": [{ "size_mib": 1 }, data],
        "nics": [{ "network": "lan", "isolated": true, "spoofing": "allow", "slot": 3, "link": "down" }],
    })
}

async fn refuses_bad_values(admin: &Rest) -> Result<()> {
    for (mut definition, cause) in [
        (json!({ "machine": "q35" }), "give virt-1 or pc-1"),
        (json!({ "machine_revision": 9 }), "give 1, 2 or 3"),
        (json!({ "boot_order": ["floppy"] }), "give disk, cdrom or network"),
        (json!({ "machine": "virt-1", "display": "vga" }), "needs the machine type pc-1"),
        (json!({ "disks": [{ "sector_bytes": 4096 }] }), "depend on its sector size"),
    ] {
        definition["name"] = "web".into();
        let reply =
            admin.post("/api/v1/definitions/apply", json!({ "definition": definition })).await?;
        ensure!(reply.status != 200 && reply.text.contains(cause), "{definition}: {}", reply.text);
    }
    Ok(())
}

/// Applies a definition, checks that the VM then has it, and returns the reply.
async fn apply(rest: &Rest, definition: &Value, clear: &[&str]) -> Result<Value> {
    let request = json!({ "definition": definition, "clear": clear });
    let reply = rest.post("/api/v1/definitions/apply", request).await?;
    let is_done = reply.status == 200 && !reply.text.contains("still differs");
    ensure!(is_done, "{definition}: {}", reply.text);
    let done: Value = serde_json::from_str(&reply.text)?;
    ensure!(is_part_of(definition, &done["current"]), "{definition}: {done}");
    Ok(done)
}

/// Skips the keys that the cluster does not return.
fn is_part_of(given: &Value, current: &Value) -> bool {
    match (given, current) {
        (Value::Object(given), _) => given.iter().all(|(key, value)| {
            ["cloud_init", "link"].contains(&key.as_str()) || is_part_of(value, &current[key])
        }),
        (Value::Array(given), Value::Array(current)) => {
            given.len() == current.len()
                && given.iter().zip(current).all(|(one, other)| is_part_of(one, other))
        }
        _ => given == current,
    }
}
