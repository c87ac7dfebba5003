//! Random files for `bell apply`, which pass disks and MAC addresses between VMs that are created and deleted.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::Site;
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::torture::Rng;
use serde_json::{Value, json};
use terraform_provider_bellwether::value::{items, text};

use super::{is_heads, one_of, pick};

const VMS: [&str; 3] = ["a", "b", "c"];
const DISKS: [&str; 3] = ["x", "y", "z"];
const MACS: [&str; 2] = ["02:00:5e:10:00:01", "02:00:5e:10:00:02"];
/// The keys of a definition that the test varies, each with the word by which a plan shows its change.
const SHOWN_AS: [(&str, &str); 6] = [
    ("memory_mib", "memory_mib:"),
    ("priority", "priority:"),
    ("tags", "tags:"),
    ("start_after", "start_after:"),
    ("disks", "disk "),
    ("nics", "NIC "),
];

/// The definition of each VM that exists.
type Snapshot = BTreeMap<&'static str, Value>;

pub async fn run(site: &Site, token: &str, seed: u64, rounds: u64) -> Result<()> {
    let mut rng = Rng::new(seed);
    let rest = Rest::new(&site.cluster, 1)?.with_token(token);
    for round in 0..rounds {
        for &vm in snapshot(&rest).await?.keys() {
            if is_heads(&mut rng) {
                site.bell(&random_drift(&mut rng, vm)).await?;
            }
        }
        let file = random_file(&mut rng, 1 + round / 2);
        apply(site, &rest, &file).await.with_context(|| format!("round {round}: {file}"))?;
    }
    Ok(())
}

fn random_drift(rng: &mut Rng, vm: &str) -> String {
    let lines = [
        format!("vm set {vm} --memory 128M"),
        format!("vm set {vm} --tag owner=kim"),
        format!("vm disk set {vm} name=boot-{vm},iops=5 --keep"),
        format!("vm nic add {vm} network=lan"),
    ];
    pick(rng, &lines).clone()
}

fn random_file(rng: &mut Rng, disk_mib: u64) -> Value {
    let (mut present, mut absent): (Vec<Value>, Vec<Value>) = (Vec::new(), Vec::new());
    let mut names = VMS;
    names.rotate_left(rng.below(3) as usize);
    for name in names {
        if rng.below(5) == 0 {
            absent.push(json!({ "name": name, "state": "absent" }));
            continue;
        }
        let mut start_after = Vec::new();
        if !present.is_empty() && is_heads(rng) {
            start_after.push(pick(rng, &present)["name"].clone());
        }
        present.push(json!({
            "name": name, "start_after": start_after, "nics": [],
            "disks": [{ "name": format!("boot-{name}"), "size": 1 }],
            "memory_mib": one_of(rng, json!([64, 96])),
            "priority": one_of(rng, json!([0, 1])),
            "tags": one_of(rng, json!([{}, { "tier": "web" }])),
            "cloud_init": one_of(rng, json!([{}, {}, { "user": "kim" }])),
        }));
    }
    let mut devices = Vec::new();
    for name in DISKS {
        devices.push(("disks", json!({ "name": name, "size": disk_mib })));
    }
    for mac in MACS {
        devices.push(("nics", json!({ "mac": mac, "network": pick(rng, &["lan", "dmz"]) })));
    }
    for (key, device) in devices {
        if let Some(vm) = present.get_mut(rng.below(3) as usize) {
            vm[key].as_array_mut().expect("devices are a list").push(device);
        }
    }
    present.extend(absent);
    json!({ "vms": present })
}

async fn snapshot(rest: &Rest) -> Result<Snapshot> {
    let mut all = Snapshot::new();
    for vm in VMS {
        let reply = rest.post("/api/v1/definitions/plan", json!({ "vm": vm })).await?;
        ensure!(reply.status == 200 || reply.status == 404, "{reply:?}");
        if reply.status == 200 {
            all.insert(vm, reply.json["current"].clone());
        }
    }
    Ok(all)
}

async fn apply(site: &Site, rest: &Rest, file: &Value) -> Result<()> {
    let path = site.cluster.root().join("random.json");
    std::fs::write(&path, file.to_string())?;
    let dry_run = format!("apply -f {} --dry-run", path.display());
    let before = snapshot(rest).await?;
    let plan = site.bell(&dry_run).await?;
    let done = site.bell(&format!("apply -f {} --yes", path.display())).await?;
    ensure!(done["changes"] == plan["changes"], "{plan} was planned, and {done} was done");
    let after = snapshot(rest).await?;
    for entry in items(&file["vms"]) {
        let name = text(&entry["name"]);
        let checked = check_vm(entry, &plan, before.get(name), after.get(name));
        checked.with_context(|| {
            format!("VM {name} in {plan}\nbefore: {before:?}\nafter: {after:?}")
        })?;
    }
    let second = site.bell(&dry_run).await?;
    ensure!(second["changes"] == json!([]), "the second plan is {second}");
    Ok(())
}

fn check_vm(
    entry: &Value,
    plan: &Value,
    before: Option<&Value>,
    after: Option<&Value>,
) -> Result<()> {
    let is_own = |it: &&Value| it["name"] == entry["name"];
    let steps = Vec::from_iter(items(&plan["changes"]).iter().filter(is_own));
    let is_planned = |action: &str| steps.iter().any(|it| it["action"] == action);
    ensure!(is_planned("create") == (before.is_none() && after.is_some()));
    ensure!(is_planned("delete") == (before.is_some() && after.is_none()));
    ensure!(after.is_none() == (entry["state"] == "absent"));
    let Some(after) = after else { return Ok(()) };
    for key in ["memory_mib", "priority", "tags", "start_after"] {
        ensure!(after[key] == entry[key], "`{key}` differs from the file");
    }
    for (key, identity) in [("disks", "name"), ("nics", "mac")] {
        let sorted = |vm: &Value| {
            let mut all = Vec::from_iter(items(&vm[key]).iter().map(|it| it[identity].to_string()));
            all.sort();
            all
        };
        ensure!(sorted(after) == sorted(entry), "`{key}` differs from the file");
    }
    let Some(before) = before else { return Ok(()) };
    let details = String::from_iter(steps.iter().map(|it| it["details"].to_string()));
    for (key, value) in after.as_object().into_iter().flatten() {
        let is_shown = SHOWN_AS.iter().any(|it| it.0 == key && details.contains(it.1));
        ensure!(is_shown == (before[key] != *value), "the plan is wrong about `{key}`");
    }
    let ignored = items(&plan["ignored"]).iter().find(is_own).map(|it| &it["keys"]);
    let expected = json!(["cloud_init.user"]);
    ensure!(
        ignored == entry["cloud_init"].get("user").map(|_| &expected),
        "it ignores {ignored:?}"
    );
    Ok(())
}
