//! `bellwether_vm`. The cluster compares and changes the VM.

use std::sync::LazyLock;

use anyhow::{Context, Result, ensure};
use bellwether_types::vm::settings::{self, Effect, Setting, Shape, table};
use serde_json::{Value, json};

use crate::api::{Api, escape, unless_missing};
use crate::lifecycle::{Kind, Notes};
use crate::schema::Attribute;
use crate::schema::Mode::{Chosen, Free, Output, Required, Unread, Zero};
use crate::schema::Type::{Flag, List, Map, Number, Object, Objects, Secret, Set, Text, Word};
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
];
const NIC: &[Attribute] = &[
    Attribute("network", Text, Required),
    Attribute("mac", Text, Free),
    Attribute("model", Word("virtio e1000"), Free),
    Attribute("mbit_s", Number, Zero),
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
    Attribute("firmware", Word("bios uefi"), Chosen),
    Attribute("display", Word("none vga"), Chosen),
    Attribute("tpm", Flag, Chosen),
    Attribute("secure_boot", Flag, Chosen),
    Attribute("cdrom", Text, Zero),
    Attribute("kernel", Text, Chosen),
    Attribute("cmdline", Text, Chosen),
    Attribute("restart", Word("restart never"), Chosen),
    Attribute("priority", Number, Zero),
    Attribute("fault_tolerance", Word("off slow-down drop"), Chosen),
    Attribute("encrypt", Flag, Chosen),
    Attribute("tags", Map, Zero),
    Attribute("anti_affinity", Map, Zero),
    Attribute("possible_owners", Set, Chosen),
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

/// Says what happens to each disk and NIC. Terraform shows a list by positions, which hides that.
fn review_devices(api: &Api, prior: &Value, config: &Value, notes: &mut Notes) -> Result<()> {
    let wanted = Wanted::new(&ATTRIBUTES, prior, config, config);
    let (mut definition, mut clear) = (json!({}), Vec::new());
    for key in ["disks", "nics", "encrypt"] {
        if wanted.is_changed(key) && is_known(&config[key]) {
            definition[key] = wanted.changes[key].clone();
        }
        if definition[key] == json!([]) {
            clear.push(key);
        }
    }
    let request = json!({ "vm": prior["id"], "definition": definition, "clear": clear });
    for change in items(&feasible_plan(api, &request)?["changes"]) {
        notes.push(format!("VM {}: {}", text(&prior["name"]), text(change)));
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
        let definition =
            json!({ "state": known["state"], "disks": known["disks"], "nics": known["nics"] });
        let plan = unless_missing(api.send(
            "POST",
            "/definitions/plan",
            &json!({ "vm": vm, "definition": definition }),
        ))?;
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
            spread_settings(&mut plan["current"], known);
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
mod tests {
    use super::*;

    #[test]
    fn every_setting_is_an_attribute_that_reaches_the_cluster_and_returns() {
        for setting in table::ALL {
            let attributes = ATTRIBUTES.iter().filter(|it| it.0 == setting.name);
            assert_eq!(attributes.count(), 1, "{setting:?}");
        }
        for setting in other_settings() {
            let mut state = json!({ "settings": { setting.name: setting.example } });
            spread_settings(&mut state, &Value::Null);
            let wanted = Wanted::new(&ATTRIBUTES, &Value::Null, &state, &state);
            let sent = request(&Value::Null, &wanted)["definition"].take();
            let value = setting.read(text(&sent["settings"][setting.name]));
            assert_eq!(value, setting.parse(setting.example), "{setting:?}");
            assert!(sent[setting.name].is_null(), "{setting:?}");
        }
    }

    #[test]
    fn a_plan_refuses_a_bad_setting_and_notes_one_without_effect() {
        let (prior, mut notes) = (json!({ "name": "web" }), Notes::default());
        for bad in [json!({ "smbios_uuid": "x" }), json!({ "arbiter": "leas" })] {
            assert!(review_settings(&Value::Null, &bad, &mut notes).is_err(), "{bad}");
        }
        for setting in other_settings() {
            let config = json!({ setting.name: setting.example });
            let mut notes = Notes::default();
            review_settings(&prior, &config, &mut notes).unwrap();
            assert_eq!(notes.len(), usize::from(setting.effect == Effect::Creation), "{config}");
        }
    }

    #[test]
    fn another_spelling_of_a_value_is_no_change() {
        for (known, expected) in [("1m", "1m"), ("2m", "60s")] {
            let mut state = json!({ "settings": { "heartbeat_restart": "60s" } });
            spread_settings(&mut state, &json!({ "heartbeat_restart": known }));
            assert_eq!(state["heartbeat_restart"], expected);
        }
    }
}
