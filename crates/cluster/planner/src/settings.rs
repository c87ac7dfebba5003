//! Compares a VM's plain settings, its profile and its rules.

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::vm::settings::{Effect, Holder, Values, table};

use crate::differences::Differences;
use crate::{Planner, Wording};

impl Planner<'_> {
    pub(crate) fn compare_name_and_pool(&mut self) {
        let lines = &mut self.plan.lines.settings;
        self.plan.name = lines.if_given("name", &self.current.spec.name, &self.wanted.name);
        self.plan.pool = lines.if_given("pool", &self.current.vm.pool, &self.wanted.pool);
    }

    pub(crate) fn compare_plain_settings(&mut self) {
        let is = &self.current.settings;
        let mut wanted = self.wanted.settings.clone();
        // The cluster stores a balloon target of the whole memory as none.
        let memory = wanted.get(&table::MEMORY).or(is.get(&table::MEMORY));
        if memory.is_some() && wanted.get(&table::MEMORY_TARGET) == memory {
            wanted.insert(&table::MEMORY_TARGET, table::MEMORY_TARGET.default_value());
        }
        let mut changes = Values::default();
        for difference in is.differences(&wanted) {
            let setting = difference.setting;
            let lines = &mut self.plan.lines.settings;
            lines.shown_as(setting.name, &difference.is, &difference.wanted, |value| {
                setting.format(value)
            });
            changes.insert(setting, difference.wanted);
        }
        self.plan.edit.take_settings(&mut changes);
        self.plan.rules.take_settings(&mut changes);
        self.plan.hardware.take_settings(&mut changes);

        if self.current.is_new() {
            return;
        }
        for (setting, value) in wanted.clone().without_defaults().iter() {
            if setting.effect == Effect::Creation && is.get(setting) != Some(value) {
                self.plan.ignored.insert(setting.name);
            }
        }
    }

    pub(crate) fn compare_tags(&mut self) {
        let is = &self.current.vm.tags;
        if let Some(tags) = self.plan.lines.settings.of_maps("tags", is, &self.wanted.tags) {
            self.plan.edit.remove_tags =
                is.keys().filter(|key| !tags.contains_key(*key)).cloned().collect();
            self.plan.edit.set_tags = tags;
        }
    }

    /// The values may be secrets, so the lines have only their keys.
    pub(crate) fn compare_values(&mut self) {
        let Some(wanted) = &self.wanted.values else { return };
        let is = &self.current.vm.values;
        let (lines, edit) = (&mut self.plan.lines.settings.0, &mut self.plan.edit);
        for (key, value) in wanted {
            if is.get(key) != Some(value) {
                lines.push(format!("set the guest value {}", excerpt(key)));
                edit.set_values.insert(key.clone(), value.clone());
            }
        }
        for key in is.keys().filter(|key| !wanted.contains_key(*key)) {
            lines.push(format!("remove the guest value {key}"));
            edit.remove_values.push(key.clone());
        }
    }

    pub(crate) fn compare_monitor(&mut self) {
        let Some(wanted) = &self.wanted.monitor else { return };
        let is = self.current.vm.monitor.clone().unwrap_or_default();
        let changes =
            monitor_changes(&mut self.plan.lines.settings, &is, wanted, self.options.wording);
        if changes == v1::ApplicationMonitor::default() {
            return;
        }
        // A field that is 0 does not differ from a missing monitor, but a new monitor would take a default for it.
        let is_new = self.current.vm.monitor.is_none();
        self.plan.edit.monitor = Some(if is_new { wanted.clone() } else { changes });
    }

    pub(crate) fn compare_rules(&mut self) {
        let (wanted, is) = (self.wanted, self.current.vm.rules.clone().unwrap_or_default());
        let (lines, rules) = (&mut self.plan.lines.settings, &mut self.plan.rules);
        if let Some(owners) = &wanted.possible_owners {
            let has = sorted_nodes(&self.current.possible_owners);
            let changed = lines.of_lists("possible_owners", has, sorted_nodes(owners));
            rules.possible_owners = changed.map(|nodes| v1::NodeNames { nodes });
        }
        if let Some(owners) = &wanted.preferred_owners {
            let has = self.current.preferred_owners.clone();
            let changed = lines.of_lists("preferred_owners", has, owners.clone());
            rules.preferred_owners = changed.map(|nodes| v1::NodeNames { nodes });
        }
        if let Some(groups) =
            lines.of_maps("anti_affinity", &is.anti_affinity, &wanted.anti_affinity)
        {
            rules.anti_affinity = Some(v1::Groups { groups });
        }
        if let Some(groups) = lines.of_maps("affinity", &is.affinity, &wanted.affinity) {
            rules.affinity = Some(v1::Groups { groups });
        }
        if let Some(names) = &wanted.start_after {
            let changed = lines.of_lists("start_after", sorted(&is.start_after), sorted(names));
            rules.start_after = changed.map(|vms| v1::VmNames { vms });
        }
    }
}

fn monitor_changes(
    lines: &mut Differences,
    is: &v1::ApplicationMonitor,
    wanted: &v1::ApplicationMonitor,
    wording: Wording,
) -> v1::ApplicationMonitor {
    let command = match wording {
        Wording::File => lines.if_given("monitor", &is.command().to_owned(), &wanted.command),
        Wording::Definition => {
            secret_command_change(lines, is.command(), wanted.command.as_deref())
        }
    };
    if wanted.command.as_deref() == Some("") {
        return v1::ApplicationMonitor { command, ..Default::default() };
    }
    v1::ApplicationMonitor {
        command,
        interval_s: lines.if_given("monitor.interval", &is.interval_s(), &wanted.interval_s),
        failures: lines.if_given("monitor.failures", &is.failures(), &wanted.failures),
        start_period_s: lines.if_given(
            "monitor.start_period",
            &is.start_period_s(),
            &wanted.start_period_s,
        ),
        restart: lines.if_given("monitor.restart", &is.restart(), &wanted.restart),
        delays_dependents: lines.if_given(
            "monitor.delays_dependents",
            &is.delays_dependents(),
            &wanted.delays_dependents,
        ),
    }
}

/// The command may hold a secret, and clients log the lines of a definition's plan.
fn secret_command_change(
    lines: &mut Differences,
    is: &str,
    wanted: Option<&str>,
) -> Option<String> {
    let wanted = wanted?;
    if wanted == is {
        return None;
    }
    let line = if wanted.is_empty() { "remove the monitor" } else { "set the monitor's command" };
    lines.0.push(line.into());
    Some(wanted.into())
}

fn sorted(names: &[String]) -> Vec<String> {
    let mut names = names.to_vec();
    names.sort_unstable();
    names.dedup();
    names
}

/// Sorts numbers by their value, so that node 2 comes before node 10.
fn sorted_nodes(nodes: &[String]) -> Vec<String> {
    let mut nodes = sorted(nodes);
    nodes.sort_by_key(|node| node.parse::<u64>().ok());
    nodes
}
