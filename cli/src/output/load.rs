//! Adds what `--wide` shows to a list of VMs or nodes.

use std::collections::BTreeMap;

use bellwether_proto::v1;
use serde_json::Value;

use super::table::Table;
use super::time::coarse_s;
use super::{ToJson, protections};

const USAGE_COLUMNS: [&str; 5] = ["CPU", "MEM USED", "DISK R/W", "NET IN/OUT", "UPTIME"];

/// A list in both formats.
pub struct Listing {
    pub json: Value,
    pub table: Table,
}

impl Listing {
    pub fn add_vm_load(&mut self, vms: &[v1::Vm], loads: &[v1::VmLoad]) {
        let by_id = BTreeMap::from_iter(loads.iter().map(|load| (&load.vm_id, load)));
        let loads = vms.iter().map(|vm| by_id.get(&vm.id).copied());
        self.add(loads, "PROTECTION", |load| {
            let mut cells = usage_cells(load.usage, load.uptime_s);
            cells.push(protection(load.protection.as_ref()));
            cells
        });
    }

    pub fn add_node_load(&mut self, nodes: &[v1::Node], loads: &[v1::NodeLoad]) {
        let loads = nodes.iter().map(|node| loads.iter().find(|load| load.node == node.name));
        self.add(loads, "FAILOVER", |load| {
            let mut cells = usage_cells(load.usage, load.uptime_s);
            cells.push(match load.vms_protected {
                0 => "-".to_owned(),
                all => format!("{}/{all} ready", load.vms_failover_ready),
            });
            cells
        });
    }

    /// Adds the key `load` to each object, and the columns to the table. One that was deleted meanwhile has no load.
    fn add<'a, Load: ToJson + Default + 'a>(
        &mut self,
        loads: impl Iterator<Item = Option<&'a Load>>,
        last_column: &str,
        cells_of: impl Fn(&Load) -> Vec<String>,
    ) {
        let mut rows = Vec::new();
        for (object, load) in self.json.as_array_mut().into_iter().flatten().zip(loads) {
            object["load"] = load.map_or(Value::Null, ToJson::to_json);
            rows.push(cells_of(load.unwrap_or(&Load::default())));
        }
        self.table.add_columns(&[&USAGE_COLUMNS[..], &[last_column]].concat(), rows);
    }
}

fn usage_cells(usage: Option<v1::UsageSample>, uptime_s: Option<u64>) -> Vec<String> {
    let (Some(usage), Some(uptime_s)) = (usage, uptime_s) else {
        return vec!["-".to_owned(); USAGE_COLUMNS.len()];
    };
    let rates = |first, second| format!("{}/{}", size(first), size(second));
    vec![
        format!("{:.0}%", usage.cpu_percent),
        size(usage.memory_bytes),
        rates(usage.disk_read_bytes_per_s, usage.disk_write_bytes_per_s),
        rates(usage.network_in_bytes_per_s, usage.network_out_bytes_per_s),
        coarse_s(uptime_s.max(1)),
    ]
}

/// A short size, as `ls -h` writes it.
fn size(bytes: u64) -> String {
    let units = [("T", 40), ("G", 30), ("M", 20), ("K", 10)];
    let Some((unit, shift)) = units.into_iter().find(|(_, shift)| bytes >> shift > 0) else {
        return bytes.to_string();
    };
    let value = bytes as f64 / (1_u64 << shift) as f64;
    if value < 9.95 { format!("{value:.1}{unit}") } else { format!("{value:.0}{unit}") }
}

/// The protections that are configured, and the state of each that is not ready.
fn protection(protection: Option<&v1::VmProtection>) -> String {
    let mut words = Vec::new();
    for (name, status) in protection.into_iter().flat_map(protections) {
        match status.state.as_str() {
            "off" => {}
            "ready" => words.push(name.to_owned()),
            "not_ready" => words.push(format!("{name} NOT READY")),
            state => words.push(format!("{name} {state}")),
        }
    }
    if words.is_empty() { "-".to_owned() } else { words.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wide_list_has_the_load_of_each_vm_before_the_note() {
        let vms = ["idle", "busy", "gone"].map(|name| v1::Vm {
            id: name.into(),
            spec: Some(v1::VmSpec { name: name.into(), ..Default::default() }),
            pending: format!("note of {name}"),
            ..Default::default()
        });
        let status =
            |it: &str| Some(v1::ProtectionStatus { state: it.into(), detail: String::new() });
        let busy = v1::VmLoad {
            vm_id: "busy".into(),
            usage: Some(v1::UsageSample {
                cpu_percent: 41.6,
                memory_bytes: 3 << 29,
                disk_write_bytes_per_s: 20 << 20,
                network_in_bytes_per_s: 900,
                ..Default::default()
            }),
            uptime_s: Some(3 * 86_400),
            protection: Some(v1::VmProtection {
                failover: status("ready"),
                backup: status("not_ready"),
                replication: status("off"),
                ..Default::default()
            }),
            ..Default::default()
        };
        let idle = v1::VmLoad { vm_id: "idle".into(), ..Default::default() };
        let mut listing = Listing { json: vms.to_json(), table: crate::output::vms(&vms) };
        listing.add_vm_load(&vms, &[busy, idle]);

        let text = listing.table.render(None);
        let words = |line: &str| Vec::from_iter(line.split_whitespace()).join(" ");
        let lines = Vec::from_iter(text.lines().map(words));
        assert!(lines[0].ends_with("CPU MEM USED DISK R/W NET IN/OUT UPTIME PROTECTION NOTE"));
        assert!(
            lines[1].contains("0 - - - - - - - ") && lines[1].ends_with("note of idle"),
            "{text}"
        );
        assert!(
            lines[2].contains("42% 1.5G 0/20M 900/0 3 d failover, backup NOT READY "),
            "{text}"
        );
        assert_eq!(listing.json[1]["load"]["usage"]["cpu_percent"], 41.6);
        assert_eq!(listing.json[2].get("load"), Some(&Value::Null));
    }
}
