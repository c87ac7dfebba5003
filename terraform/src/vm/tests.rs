use super::*;
use crate::schema::{conform, to_state};
use crate::value::UNKNOWN;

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
fn a_balloon_target_of_the_whole_memory_is_no_change() {
    let read = |known_mib: u64| {
        let mut state = json!({ "memory_mib": 512, "settings": { "memory_target_mib": "all" } });
        spread_settings(&mut state, &json!({ "memory_target_mib": known_mib }));
        state["memory_target_mib"].take()
    };
    assert_eq!(read(512), 512);
    assert_eq!(read(256), 0, "a target that was removed is drift");
}

#[test]
fn a_trunk_in_another_order_or_form_is_no_drift() {
    let with_trunk = |trunk: &str| json!({ "nics": [{ "network": "a", "trunk": trunk }] });
    for (known, actual, read) in [
        ("20-29,10", "10,20-29", "20-29,10"),
        ("10+11", "10-11", "10+11"),
        ("1-4094", "all", "1-4094"),
        ("none", "", "none"),
        ("20-29,10", "10", "10"),
        ("10", "", ""),
    ] {
        let mut state = with_trunk(actual);
        keep_trunk_spellings(&mut state, &with_trunk(known));
        assert_eq!(state, with_trunk(read), "{known}");
    }
    review_device_options(&with_trunk(UNKNOWN)).unwrap();
    assert!(review_device_options(&with_trunk("29-20")).is_err());
}

#[test]
fn a_plan_refuses_a_bad_revision_or_boot_device() {
    review_machine(&json!({ "machine_revision": 2, "boot_order": ["cdrom", UNKNOWN] })).unwrap();
    for bad in [json!({ "machine_revision": 0 }), json!({ "boot_order": ["floppy"] })] {
        assert!(review_machine(&bad).is_err(), "{bad}");
    }
}

#[test]
fn attributes_that_are_left_out_are_neither_sent_nor_drift() {
    let config =
        json!({ "name": "web", "disks": [{ "name": "data" }], "nics": [{ "network": "a" }] });
    let state = conform(&ATTRIBUTES, &config);
    let wanted = Wanted::new(&ATTRIBUTES, &Value::Null, &state, &state);
    for sent in [request(&Value::Null, &wanted), read_request(None, &state)] {
        for later in ["machine", "boot_order", "oem_strings", "monitor", "serial", "spoofing"] {
            assert!(!sent.to_string().contains(later), "{later}: {sent}");
        }
    }
    let actual = json!({
        "oem_strings": ["a"], "values": { "a": "b" }, "monitor": { "command": "true" },
        "disks": [{ "name": "data", "serial": "A" }], "nics": [{ "network": "a", "isolated": true }],
    });
    for prior in [state.clone(), json!({ "id": "imported" })] {
        let read = to_state(&ATTRIBUTES, &prior, &actual);
        for name in ["oem_strings", "values", "monitor", "disks", "nics"] {
            assert_eq!(read[name], state[name], "{name}");
        }
    }
}

#[test]
fn a_configured_machine_is_sent_with_a_change_that_could_alter_it() {
    let prior = json!({ "machine": "virt-1", "machine_revision": 1 });
    let sent = |next: Value, config: Value| {
        request(&Value::Null, &Wanted::new(&ATTRIBUTES, &prior, &next, &config))["definition"]
            .take()
    };
    let pc = json!({ "machine": "pc-1", "machine_revision": 1 });
    assert_eq!(sent(pc.clone(), pc.clone()), pc);
    assert_eq!(sent(pc, json!({ "machine": "pc-1" })), json!({ "machine": "pc-1" }));
    let larger = json!({ "machine": "virt-1", "machine_revision": 1, "vcpus": 2 });
    assert_eq!(sent(larger.clone(), larger), json!({ "vcpus": 2 }));
}

#[test]
fn another_spelling_of_a_value_is_no_change() {
    for (known, expected) in [("1m", "1m"), ("2m", "60s")] {
        let mut state = json!({ "settings": { "heartbeat_restart": "60s" } });
        spread_settings(&mut state, &json!({ "heartbeat_restart": known }));
        assert_eq!(state["heartbeat_restart"], expected);
    }
}

#[test]
fn a_plan_refuses_device_options_and_monitors_that_would_never_converge() {
    let disks = json!([{ "serial": "A", "sector_bytes": 4096, "slot": 15 }, { "slot": UNKNOWN }]);
    review_device_options(&json!({ "disks": disks, "nics": [{ "slot": 7 }] })).unwrap();
    for bad in [
        json!({ "disks": [{ "serial": "" }] }),
        json!({ "disks": [{ "sector_bytes": 0 }] }),
        json!({ "disks": [{ "slot": 16 }] }),
        json!({ "nics": [{ "slot": 8 }] }),
    ] {
        assert!(review_device_options(&bad).is_err(), "{bad}");
    }
    for fine in [Value::Null, json!({ "command": "" }), json!({ "command": "a", "failures": 5 })] {
        review_monitor(&fine).unwrap();
    }
    assert!(review_monitor(&json!({ "command": "", "failures": 5 })).is_err());
}

#[test]
fn a_plan_reviews_values_and_oem_strings_that_the_state_lacks() {
    let prior = json!({ "id": "imported" });
    let config = json!({ "values": { "a": "b" }, "oem_strings": ["c"] });
    assert_eq!(review_request(&prior, &config)["definition"], config);
    let emptying = review_request(&prior, &json!({ "values": {}, "oem_strings": [] }));
    assert_eq!(emptying["clear"], json!(["values", "oem_strings"]));
    assert_eq!(review_request(&prior, &json!({}))["definition"], json!({}));
}

#[test]
fn only_a_cluster_that_knows_the_flag_is_asked_for_all_fields() {
    let released = |request: &Value| -> Result<Value> {
        ensure!(request.get("full").is_none(), "unknown field");
        Ok(json!({ "current": { "name": "web" } }))
    };
    read_in_full(json!({ "vm": "web" }), released).unwrap();
    let later = |request: &Value| -> Result<Value> {
        let machine = if request["full"] == true { json!("pc-1") } else { Value::Null };
        Ok(json!({ "current": { "cdrom2": "", "machine": machine } }))
    };
    assert_eq!(read_in_full(json!({ "vm": "web" }), later).unwrap()["current"]["machine"], "pc-1");
}
