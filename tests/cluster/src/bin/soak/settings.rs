//! The VM settings that the model tracks.

use std::collections::BTreeMap;

use bellwether_types::vm::settings::{self as product, Purpose};
use serde_json::Value;

/// A VM's expected settings, keyed by their JSON pointer in `bell vm show`. If a setting is absent, the model has no
/// expectation for it, and adopts the value that the cluster reports.
pub type Settings = BTreeMap<&'static str, Value>;

pub const MEMORY: &str = "/spec/memory_mib";
pub const VCPUS: &str = "/spec/vcpus";
pub const RESTART: &str = "/spec/restart";
pub const MEMORY_TARGET: &str = "/spec/memory_target_mib";
pub const GUEST_VALUE: &str = "/values/role";
pub const AFFINITY: &str = "/rules/affinity";
pub const ANTI_AFFINITY: &str = "/rules/anti_affinity";
pub const PRE_COPY: &str = "/rules/pre_copy";
pub const CDROM: &str = "/cdrom_image";
pub const QUARANTINED: &str = "/quarantined";
pub const QUARANTINE_ALLOW: &str = "/quarantine_allow";
/// The settings that a test failover's copy does not inherit. The copy has their default values.
pub const PRODUCTION_ONLY: [&str; 7] = [
    "/spec/priority",
    "/tags/tier",
    "/rules/downtime_ms",
    PRE_COPY,
    "/rules/failback",
    ANTI_AFFINITY,
    AFFINITY,
];

pub struct Setting {
    pub pointer: &'static str,
    /// Whether a change takes effect only after the next stop.
    pub is_hardware: bool,
    /// The options of `bell vm set` for this setting, each with the resulting JSON value. The first is the default.
    pub choices: &'static [(&'static str, &'static str)],
}

const fn hardware(
    pointer: &'static str,
    choices: &'static [(&'static str, &'static str)],
) -> Setting {
    Setting { pointer, is_hardware: true, choices }
}

const fn immediate(
    pointer: &'static str,
    choices: &'static [(&'static str, &'static str)],
) -> Setting {
    Setting { pointer, is_hardware: false, choices }
}

pub const SETTINGS: &[Setting] = &[
    hardware(MEMORY, &[("--memory 32M", "32"), ("--memory 40M", "40"), ("--memory 48M", "48")]),
    hardware(VCPUS, &[("--vcpus 1", "1"), ("--vcpus 2", "2")]),
    hardware("/spec/oem_strings", &[("--oem-string none", "[]"), ("--oem-string a", r#"["a"]"#)]),
    hardware(
        "/spec/settings/smbios_uuid",
        &[
            ("--smbios-uuid default", "null"),
            (
                "--smbios-uuid 4C4C4544-0042-3510-8054-B4C04F4D3732",
                r#""4c4c4544-0042-3510-8054-b4c04f4d3732""#,
            ),
        ],
    ),
    immediate(
        "/spec/priority",
        &[("--priority 0", "0"), ("--priority 5", "5"), ("--priority 9", "9")],
    ),
    immediate(RESTART, &[("--restart restart", r#""restart""#), ("--restart never", r#""never""#)]),
    immediate(MEMORY_TARGET, &[("--memory-target all", "0"), ("--memory-target 24M", "24")]),
    immediate("/description", &[("--description=", r#""""#), ("--description shop", r#""shop""#)]),
    immediate(
        "/tags/tier",
        &[("--untag tier", "null"), ("--tag tier=1", r#""1""#), ("--tag tier=2", r#""2""#)],
    ),
    immediate(GUEST_VALUE, &[("--remove-value role", "null"), ("--value role=a", r#""a""#)]),
    immediate(
        "/heartbeat_restart_s",
        &[("--heartbeat-restart off", "0"), ("--heartbeat-restart 600s", "600")],
    ),
    immediate("/cpu_weight", &[("--cpu-weight default", "0"), ("--cpu-weight 200", "200")]),
    immediate("/cpu_limit_percent", &[("--cpu-limit off", "0"), ("--cpu-limit 150%", "150")]),
    immediate("/rules/downtime_ms", &[("--downtime-ms 0", "0"), ("--downtime-ms 200", "200")]),
    immediate(
        PRE_COPY,
        &[("--pre-copy finish", r#""finish""#), ("--pre-copy never", r#""never""#)],
    ),
    immediate(
        "/rules/failback",
        &[("--failback never", r#""never""#), ("--failback immediately", r#""immediately""#)],
    ),
    immediate("/rules/restarts_max", &[("--restarts none", "0"), ("--restarts 50/10m", "50")]),
    immediate(
        ANTI_AFFINITY,
        &[("--apart none", "{}"), ("--apart spread:soft", r#"{"spread":"soft"}"#)],
    ),
    immediate(
        AFFINITY,
        &[("--affinity none", "{}"), ("--affinity near:soft", r#"{"near":"soft"}"#)],
    ),
    // The following settings are changed by their own commands, so only their defaults are listed.
    immediate(CDROM, &[("", r#""""#)]),
    immediate(QUARANTINED, &[("", "false")]),
    immediate(QUARANTINE_ALLOW, &[("", "[]")]),
];

pub fn parse(json: &str) -> Value {
    json.parse().expect("the table of settings holds JSON")
}

/// The settings of a new VM.
pub fn defaults() -> Settings {
    SETTINGS.iter().map(|it| (it.pointer, parse(it.choices[0].1))).collect()
}

pub fn only_hardware(settings: &Settings) -> Settings {
    let pointers = SETTINGS.iter().filter(|it| it.is_hardware).map(|it| it.pointer);
    pointers.filter_map(|pointer| Some((pointer, settings.get(pointer)?.clone()))).collect()
}

/// The row of the product's table, if the pointer leads to a named setting. Those came with release 0.4.
pub fn named(pointer: &str) -> Option<&'static product::Setting> {
    product::Setting::find(pointer.strip_prefix("/spec/settings/")?).ok()
}

/// The settings of a copy, without the named ones that it does not keep.
pub fn of_copy(settings: &Settings, purpose: Purpose) -> Settings {
    let mut copy = settings.clone();
    for (pointer, default) in defaults() {
        if named(pointer).is_some_and(|it| !it.kept_by.contains(&purpose)) {
            copy.insert(pointer, default);
        }
    }
    copy
}
