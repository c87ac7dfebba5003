//! Reads a recovery plan from a TOML file. The cluster checks its names, gates and schedule.

use std::collections::BTreeMap;
use std::path::Path;

use bellwether_input::{from_toml, read_text};
use bellwether_proto::v1;
use serde::Deserialize;

use crate::exit::Failure;
use crate::parse;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanFile {
    name: String,
    #[serde(default)]
    drill: String,
    time_zone: Option<String>,
    #[serde(default)]
    networks: BTreeMap<String, String>,
    #[serde(default)]
    addresses: BTreeMap<String, String>,
    tier: Vec<Tier>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Tier {
    name: String,
    vms: Vec<String>,
    #[serde(default)]
    gate: String,
    timeout: Option<String>,
}

pub fn read(path: &Path) -> Result<v1::RecoveryPlan, Failure> {
    let text = read_text(path).map_err(|error| error.to_string());
    text.and_then(|text| plan(&text)).map_err(|reason| {
        Failure::usage(format!("{}: {reason}", path.display()))
            .remedy("`bell dr plan apply --help` shows a complete plan file")
    })
}

fn plan(text: &str) -> Result<v1::RecoveryPlan, String> {
    let file: PlanFile = from_toml(text).map_err(|error| error.to_string())?;
    let time_zone = file.time_zone.as_deref().map(parse::time_zone).transpose();
    let time_zone = time_zone.map_err(|error| error.to_string())?;
    Ok(v1::RecoveryPlan {
        name: parse::name(&file.name).map_err(|error| error.to_string())?,
        tiers: file.tier.into_iter().map(tier).collect::<Result<_, _>>()?,
        networks: file.networks,
        addresses: file.addresses,
        drill_schedule: file.drill,
        time_zone: time_zone.unwrap_or_default(),
        next_drill_ms: 0,
    })
}

fn tier(Tier { name, vms, gate, timeout }: Tier) -> Result<v1::RecoveryTier, String> {
    let timeout = timeout.as_deref().map_or(Ok(0), parse::seconds);
    let gate_timeout_s = timeout.map_err(|error| format!("the timeout of tier {name}: {error}"))?;
    Ok(v1::RecoveryTier { name, vms, gate, gate_timeout_s })
}
