//! `bellwether_vm`. The cluster compares and changes the VM.

use std::sync::LazyLock;

use anyhow::{Context, Result, ensure};
use bellwether_types::vm::settings::{self, Effect, Setting, Shape, table};
use bellwether_types::vm::{BootDevice, Revision, Trunk};
use bellwether_types::{DISKS_MAX, NICS_MAX};
use serde_json::{Value, json};

use crate::api::{Api, escape, unless_missing};
use crate::lifecycle::{Kind, Notes};
use crate::schema::Mode::{Chosen, Free, Given, Output, Required, Unread, Zero};
use crate::schema::Type::{Flag, List, Map, Number, Object, Objects, Secret, Set, Text, Word};
use crate::schema::{Attribute, without_nulls};
use crate::value::{is_known, items, text};
use crate::wanted::Wanted;

const DISK: &[Attribute] = &[
    Attribute("name", Text, Free),
    Attribute("image", Text, Unread),
    Attribute("size_mib", Number, Free),
    Attribute("storage", Text, Free),
    Attribute("bus", Word("virtio sata"), Free),
    Attribute("iops", Number, Zero),
    Attribute("mib_s", Number, Zero),
    Attribute("read_only", Flag, Given),
    Attribute("serial", Text, Given),
    Attribute("on_error", Word("stop report"), Given),
    Attribute("discard", Word("unmap ignore"), Given),
    Attribute("cache", Word("none host"), Given),
    Attribute("burst_ms", Number, Given),
    Attribute("slot", Number, Given),
    Attribute("sector_bytes", Number, Given),
];
const NIC: &[Attribute] = &[
    Attribute("network", Text, Required),
    Attribute("mac", Text, Free),
    Attribute("model", Word("virtio e1000"), Free),
    Attribute("mbit_s", Number, Zero),
    Attribute("trunk", Text, Given),
    Attribute("isolated", Flag, Given),
    Attribute("spoofing", Word("deny allow"), Given),
    Attribute("slot", Number, Given),
    Attribute("link", Word("up down"), Unread),
];
const MONITOR: &[Attribute] = &[
    Attribute("command", Secret, Required),
    Attribute("interval_s", Number, Given),
    Attribute("failures", Number, Given),
    Attribute("start_period_s", Number, Given),
    Attribute("restart", Flag, Given),
    Attribute("delays_dependents", Flag, Given),
];
const CLOUD_INIT: &[Attribute] = &[
    Attribute("hostname", Text, Unread),
    Attribute("user", Text, Unread),
    Attribute("ssh_keys", List, Unread),
    Attribute("user_data", Secret, Unread),
    Attribute("address", Text, Unread),
    Attribute("gateway", Text, Unread),
    Attribute("dns", List, Unread),
];
/// The attributes that have a field in the API's definition, and those of the provider itself.
const FIELDS: &[Attribute] = &[
    Attribute("id", Text, Output),
    Attribute("name", Text, Required),
    Attribute("state", Word("running stopped paused saved"), Chosen),
    Attribute("description", Text, Zero),
    Attribute("pool", Text, Chosen),
    Attribute("vcpus", Number, Chosen),
    Attribute("memory_mib", Number, Chosen),
    Attribute("max_vcpus", Number, Chosen),
    Attribute("max_memory_mib", Number, Chosen),
    Attribute("machine", Word("virt-1 pc-1"), Chosen),
    Attribute("machine_revision", Number, Chosen),
    Attribute("boot_order", List, Chosen),
    Attribute("oem_strings", List, Given),
    Attribute("firmware", Word("bios uefi"), Chosen),
    Attribute("display", Word("none vga"), Chosen),
    Attribute("tpm", Flag, Chosen),
    Attribute("secure_boot", Flag, Chosen),
    Attribute("cdrom", Text, Zero),
    Attribute("cdrom2", Text, Chosen),
    Attribute("kernel", Text, Chosen),
    Attribute("cmdline", Text, Chosen),
    Attribute("restart", Word("restart never"), Chosen),
    Attribute("priority", Number, Zero),
    Attribute("fault_tolerance", Word("off slow-down drop"), Chosen),
    Attribute("encrypt", Flag, Chosen),
    Attribute("tags", Map, Zero),
    Attribute("values", Map, Given),
    Attribute("monitor", Object(MONITOR), Given),
    Attribute("affinity", Map, Chosen),
    Attribute("anti_affinity", Map, Zero),
    Attribute("possible_owners", Set, Chosen),
    Attribute("preferred_owners", List, Chosen),
    Attribute("start_after", Set, Zero),
    Attribute("disks", Objects(DISK), Zero),
    Attribute("nics", Objects(NIC), Zero),
    Attribute("os", Word("windows linux other"), Unread),
    Attribute("cloud_init", Object(CLOUD_INIT), Unread),
    Attribute("delete_disks", Flag, Unread),
    Attribute("force_stop", Flag, Unread),
    Attribute("disk_paths", Map, Output),
    Attribute("addresses", List, Output),
];

/// These may hold secrets. Marking them as sensitive would break every output that has a whole VM.
const CONFIDENTIAL: [&str; 3] = ["oem_strings", "values", "monitor"];
/// A change of one of these can make the cluster choose another machine type or revision.
const MACHINE_INPUTS: &[&str] = &[
    "machine",
    "firmware",
    "display",
    "tpm",
    "hyperv",
    "secure_boot",
    "boot_order",
    "cdrom",
    "cdrom2",
    "disks",
    "nics",
];

static ATTRIBUTES: LazyLock<Vec<Attribute>> = LazyLock::new(|| {
    let mut all = FIELDS.to_vec();
    for setting in other_settings() {
        let kind = match setting.kind.shape {
            Shape::Number => Number,
            Shape::Switch => Flag,
            _ => Text,
        };
        let mode = if setting.effect == Effect::Creation { Unread } else { Chosen };
        all.push(Attribute(setting.name, kind, mode));
    }
    all
});

pub struct Vm;

/// The settings that a definition has in its map `settings`. Each is an attribute too.
fn other_settings() -> impl Iterator<Item = &'static Setting> {
    table::ALL.iter().copied().filter(|it| FIELDS.iter().all(|field| field.0 != it.name))
}

/// An attribute's value, as the map `settings` has it.
fn setting_text(value: &Value) -> String {
    match value {
        Value::Bool(true) => "on".into(),
        Value::Bool(false) => "off".into(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Moves the attributes without a field into the map `settings`. Release 0.3 refuses that map, even if it is empty.
fn gather_settings(definition: &mut Value) {
    for setting in other_settings() {
        if let Some(value) = definition.as_object_mut().and_then(|it| it.remove(setting.name)) {
            definition["settings"][setting.name] = setting_text(&value).into();
        }
    }
}

/// Makes attributes of the map `settings`. A value keeps its spelling in `known` if both mean the same.
fn spread_settings(definition: &mut Value, known: &Value) {
    let texts = definition["settings"].take();
    for setting in other_settings() {
        let Some(text) = texts[setting.name].as_str() else { continue };
        let (value, old) = (setting.read(text), &known[setting.name]);
        let is_same = !old.is_null() && setting.read(&setting_text(old)) == value;
        // The cluster reports a balloon target of the whole memory as none.
        let is_all_memory = *setting == table::MEMORY_TARGET
            && value == Ok(setting.default_value())
            && !old.is_null()
            && *old == definition["memory_mib"];
        definition[setting.name] = match value {
            _ if is_same || is_all_memory => old.clone(),
            Ok(settings::Value::Number(number)) if setting.kind.shape == Shape::Number => {
                number.into()
            }
            Ok(settings::Value::Switch(is_on)) => is_on.into(),
            _ => text.into(),
        };
    }
}

/// Gives each NIC's trunk its spelling in `known`, if both have the same VLANs. The NICs are in the known order.
fn keep_trunk_spellings(definition: &mut Value, known: &Value) {
    let Some(nics) = definition.get_mut("nics").and_then(Value::as_array_mut) else { return };
    for (nic, old) in nics.iter_mut().zip(items(&known["nics"])) {
        let (Some(now), Some(spelling)) = (nic["trunk"].as_str(), old["trunk"].as_str()) else {
            continue;
        };
        if Trunk::parse_optional(now).is_ok_and(|it| Trunk::parse_optional(spelling) == Ok(it)) {
            nic["trunk"] = spelling.into();
        }
    }
}

/// Checks the settings that Terraform knows only as texts and numbers. The cluster would refuse a bad one only after a
/// replacement has destroyed the old VM.
fn review_settings(prior: &Value, config: &Value, notes: &mut Notes) -> Result<()> {
    for setting in other_settings() {
        let (name, given) = (setting.name, &config[setting.name]);
        if given.is_null() || !is_known(given) {
            continue;
        }
        let value = setting.read(&setting_text(given)).with_context(|| format!("`{name}`"))?;
        setting.check(&value).with_context(|| format!("`{name}`"))?;
        if setting.effect == Effect::Creation && !prior.is_null() && prior[name] != *given {
            let vm = text(&prior["name"]);
            notes.push(format!("VM {vm}: `{name}` takes effect only when a VM is created"));
        }
    }
    Ok(())
}

/// Like [`review_settings`], for the values of the machine that the schema cannot check.
fn review_machine(config: &Value) -> Result<()> {
    if let Some(number) = config["machine_revision"].as_u64() {
        ensure!(
            u32::try_from(number).ok().and_then(Revision::from_number).is_some(),
            "`machine_revision` is {number}; give 1 to {}",
            Revision::NEWEST.number()
        );
    }
    for device in items(&config["boot_order"]) {
        ensure!(
            !is_known(device) || BootDevice::from_word(text(device)).is_some(),
            "`boot_order` has {device}; give disk, cdrom or network"
        );
    }
    Ok(())
}

/// Like [`review_settings`], for the options of disks and NICs.
fn review_device_options(config: &Value) -> Result<()> {
    for disk in items(&config["disks"]) {
        ensure!(disk["serial"] != "", "a disk's `serial` is empty; give one, or leave it out");
        if let Some(bytes) = disk["sector_bytes"].as_u64() {
            ensure!(matches!(bytes, 512 | 4096), "`sector_bytes` is {bytes}; give 512 or 4096");
        }
    }
    for trunk in items(&config["nics"]).iter().map(|nic| &nic["trunk"]).filter(|it| is_known(it)) {
        Trunk::parse_optional(text(trunk)).map_err(anyhow::Error::msg).context("`trunk`")?;
    }
    for (key, slots) in [("disks", DISKS_MAX), ("nics", NICS_MAX)] {
        for slot in items(&config[key]).iter().filter_map(|device| device["slot"].as_u64()) {
            ensure!(slot < slots as u64, "a `slot` in `{key}` is {slot}; give 0 to {}", slots - 1);
        }
    }
    Ok(())
}

/// An empty command removes the monitor, so the cluster would never return its other attributes.
fn review_monitor(monitor: &Value) -> Result<()> {
    if monitor["command"] != "" {
        return Ok(());
    }
    for &Attribute(name, ..) in MONITOR {
        ensure!(
            name == "command" || monitor[name].is_null(),
            "`monitor` has an empty command, which removes it; give a command, or leave `{name}` out"
        );
    }
    Ok(())
}

/// Reads a VM with all fields. Release 0.3 refuses `full`, so that is sent only after a reply has shown a later field.
fn read_in_full(mut request: Value, send: impl Fn(&Value) -> Result<Value>) -> Result<Value> {
    let plan = send(&request)?;
    if plan["current"]["cdrom2"].is_null() {
        return Ok(plan);
    }
    request["full"] = true.into();
    send(&request)
}

/// Asks for the definition of the VM, with its devices in the known order. Release 0.3 refuses a later field even if it
/// is null.
fn read_request(vm: Option<&str>, known: &Value) -> Value {
    let part = json!({ "state": known["state"], "disks": known["disks"], "nics": known["nics"] });
    json!({ "vm": vm, "definition": without_nulls(FIELDS, &part) })
}

/// The request for the planned changes. The cluster leaves the attributes alone that it lacks.
fn request(id: &Value, wanted: &Wanted<'_>) -> Value {
    let mut definition = wanted.changes.clone();
    gather_settings(&mut definition);
    // This is what encrypts a plain disk that is attached.
    if wanted.is_changed("disks")
        && wanted.is_configured("encrypt")
        && wanted.planned["encrypt"] == true
    {
        definition["encrypt"] = true.into();
    }
    if MACHINE_INPUTS.iter().any(|name| wanted.is_changed(name)) {
        for name in ["machine", "machine_revision"] {
            if wanted.is_configured(name) && !wanted.planned[name].is_null() {
                definition[name] = wanted.planned[name].clone();
            }
        }
    }
    if let Some(all) = definition.as_object_mut() {
        all.retain(|key, _| !["delete_disks", "force_stop"].contains(&key.as_str()));
    }
    if let Some(data) = definition.pointer_mut("/cloud_init/user_data") {
        *data = bellwether_types::hex::encode(text(data).as_bytes()).into();
    }
    let all = definition.as_object().into_iter().flatten();
    let clear = Vec::from_iter(
        all.filter(|it| it.0 != "cloud_init" && [json!([]), json!({})].contains(it.1))
            .map(|it| it.0),
    );
    json!({ "vm": id, "definition": definition, "clear": clear, "force": wanted.planned["force_stop"] })
}

/// The disks that a destruction deletes. They come from the state, so none that was attached after the plan is among them.
fn doomed(state: &Value) -> impl Iterator<Item = (&String, &Value)> {
    state["disk_paths"].as_object().into_iter().flatten().filter(|_| state["delete_disks"] == true)
}

/// Asks the cluster for a plan, and fails if it could not be applied.
fn feasible_plan(api: &Api, request: &Value) -> Result<Value> {
    let plan = api.send("POST", "/definitions/plan", request)?;
    ensure!(plan["problem"] == "", "{}", text(&plan["problem"]));
    Ok(plan)
}

/// Asks for the plan of the changes that Terraform's own plan hides.
fn review_request(prior: &Value, config: &Value) -> Value {
    let wanted = Wanted::new(&ATTRIBUTES, prior, config, config);
    let (mut definition, mut clear) = (json!({}), Vec::new());
    for key in ["disks", "nics", "encrypt", "values", "oem_strings"] {
        if wanted.is_changed(key) && is_known(&config[key]) {
            definition[key] = wanted.changes[key].clone();
        }
        if definition[key] == json!([]) || definition[key] == json!({}) {
            clear.push(key);
        }
    }
    json!({ "vm": prior["id"], "definition": definition, "clear": clear })
}

/// Says what happens to each disk and NIC, which Terraform hides by showing a list by positions. It also says what happens
/// to the guest values and OEM strings, which the state lacks until they are first configured.
fn review_devices(api: &Api, prior: &Value, config: &Value, notes: &mut Notes) -> Result<()> {
    let vm = text(&prior["name"]);
    for change in items(&feasible_plan(api, &review_request(prior, config))?["changes"]) {
        notes.push(format!("VM {vm}: {}", text(change)));
    }
    for key in ["values", "oem_strings"] {
        if prior[key].is_null() && !is_known(&config[key]) {
            notes.push(format!("VM {vm}: `{key}` replaces any that the VM has now"));
        }
    }
    Ok(())
}

impl Kind for Vm {
    fn attributes(&self) -> &'static [Attribute] {
        &ATTRIBUTES
    }

    fn fixed(&self, prior: &Value, next: &Value) -> &'static [&'static str] {
        // If the unnamed first disk has been detached, the state begins with another of the configured disks.
        let first = &prior["disks"][0]["name"];
        let is_another =
            !first.is_null() && items(&next["disks"]).iter().any(|it| it["name"] == *first);
        if next["disks"][0]["name"].is_null() && !is_another {
            &["/os", "/cloud_init", "/disks/0/image"]
        } else {
            &["/os", "/cloud_init"]
        }
    }

    fn find(&self, api: &Api, known: &Value) -> Result<Option<Value>> {
        let vm = known["id"].as_str().or(known["name"].as_str());
        let send = |request: &Value| api.send("POST", "/definitions/plan", request);
        let plan = unless_missing(read_in_full(read_request(vm, known), send))?;
        // An earlier release lacks the route, and that must not pass for a deleted VM.
        if plan.is_none() {
            let probe =
                api.send("POST", "/definitions/plan", &json!({ "definition": { "name": vm } }));
            ensure!(
                unless_missing(probe)?.is_some(),
                "the provider needs release 0.3 on every controller"
            );
        }
        Ok(plan.map(|mut plan| {
            for key in ["id", "disk_paths", "addresses"] {
                plan["current"][key] = plan[key].take();
            }
            // A data source would show them.
            for key in CONFIDENTIAL.into_iter().filter(|key| known[key].is_null()) {
                plan["current"][key] = Value::Null;
            }
            spread_settings(&mut plan["current"], known);
            keep_trunk_spellings(&mut plan["current"], known);
            plan["current"].take()
        }))
    }

    fn unsettled(&self, prior: &Value, next: &Value) -> Vec<&'static str> {
        let sources = [("addresses", ["nics", "state"]), ("disk_paths", ["disks", "encrypt"])];
        sources
            .into_iter()
            .filter(|it| it.1.iter().any(|key| prior[key] != next[key]))
            .map(|it| it.0)
            .collect()
    }

    fn review(&self, api: &Api, prior: &Value, config: &Value, notes: &mut Notes) -> Result<()> {
        let name = text(if prior.is_null() { &config["name"] } else { &prior["name"] });
        review_settings(prior, config, notes)?;
        review_machine(config)?;
        review_device_options(config)?;
        review_monitor(&config["monitor"])?;
        let image = |it: &&Value| it["name"].is_string() && it["image"].is_string();
        for (old, new) in items(&prior["disks"])
            .iter()
            .filter(image)
            .flat_map(|old| items(&config["disks"]).iter().filter(image).map(move |new| (old, new)))
        {
            ensure!(
                old["name"] != new["name"] || old["image"] == new["image"],
                "disk {} keeps its data; for another image, give it another name",
                old["name"]
            );
        }
        if config.is_null() {
            let checkpoints =
                api.get(&format!("/vms/{}", escape(&prior["id"])))?["checkpoints"].take();
            ensure!(items(&checkpoints).is_empty(), "VM {name} has checkpoints; delete them first");
            let names = Vec::from_iter(doomed(prior).map(|it| it.0.as_str())).join(", ");
            let fate = if names.is_empty() {
                "keeps its disks".into()
            } else {
                format!("deletes the disks {names}")
            };
            notes.push(format!("Destroying VM {name} {fate}"));
        } else if prior.is_null() {
            if is_known(&config["name"]) {
                let plan = feasible_plan(api, &json!({ "definition": { "name": name } }))?;
                let loses_encryption =
                    plan["current"]["encrypt"] == true && config["encrypt"].is_null();
                ensure!(
                    !loses_encryption,
                    "VM {name} is encrypted; set `encrypt` for its replacement, or import it"
                );
            }
            for disk in items(&config["disks"])
                .iter()
                .map(|it| &it["name"])
                .filter(|it| it.is_string() && is_known(it))
            {
                if !api
                    .list(&format!("/volumes?kind=disk&filter=name={}&", escape(disk)), "volumes")?
                    .is_empty()
                {
                    notes.push(format!("VM {name} gets the existing disk {} with its data, unless that is deleted first", text(disk)));
                }
            }
        } else {
            review_devices(api, prior, config, notes)?;
        }
        Ok(())
    }

    fn write(
        &self,
        api: &Api,
        actual: Option<Value>,
        wanted: &Wanted<'_>,
        notes: &mut Notes,
    ) -> Result<()> {
        let done = api.send(
            "POST",
            "/definitions/apply",
            &request(&actual.unwrap_or_default()["id"], wanted),
        )?;
        notes.extend(
            items(&done["notes"])
                .iter()
                .map(|it| format!("VM {}: {}", text(&wanted.planned["name"]), text(it))),
        );
        Ok(())
    }

    fn delete(&self, api: &Api, _: &Value, state: &Value) -> Result<Value> {
        let disks = Vec::from_iter(doomed(state).map(|it| it.1));
        let body = json!({ "vm": state["id"], "definition": { "state": "absent" }, "force": state["force_stop"], "delete_disks": disks });
        api.send("POST", "/definitions/apply", &body)
    }
}

#[cfg(test)]
mod tests;
