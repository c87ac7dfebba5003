//! Binds the released fields of the API to their rows in the table of settings.

use bellwether_types::vm::settings::{
    Effect, Field, Holder, Setting, SettingError, Value, Values, table,
};
use bellwether_types::{RestartLimit, bind_settings};

use crate::{rules, v1};

bind_settings!(v1::VmSpec {
    MEMORY => memory_mib,
    VCPUS => vcpus,
    MAX_VCPUS => max_vcpus,
    MAX_MEMORY => max_memory_mib,
    KERNEL => kernel,
    INITRD => initrd,
    CMDLINE => cmdline,
    CPU => cpu,
    CLOCK_OFFSET => clock_offset_minutes,
    PRIORITY => priority,
    RESTART => restart,
    MEMORY_TARGET => memory_target_mib,
} named in settings);
bind_settings!(v1::Hardware {
    FIRMWARE => firmware,
    DISPLAY => display,
    TPM => tpm,
    HYPERV => hyperv,
    SECURE_BOOT => secure_boot,
});
bind_settings!(v1::VmRules {
    FAILBACK => failback,
    PRE_COPY => pre_copy,
    DOWNTIME => downtime_ms,
});
bind_settings!(v1::Vm {
    ARBITER => arbiter,
    DESCRIPTION => description,
    HEARTBEAT_RESTART => heartbeat_restart_s,
    CPU_WEIGHT => cpu_weight,
    CPU_LIMIT => cpu_limit_percent,
    FAULT_TOLERANCE => fault_tolerance,
});
bind_settings!(v1::BackedUpVm {
    DESCRIPTION => description,
    HEARTBEAT_RESTART => heartbeat_restart_s,
    CPU_WEIGHT => cpu_weight,
    CPU_LIMIT => cpu_limit_percent,
    FAULT_TOLERANCE => fault_tolerance,
});
bind_settings!(v1::HardwareChanges {
    MEMORY => memory_mib,
    VCPUS => vcpus,
    MAX_VCPUS => max_vcpus,
    MAX_MEMORY => max_memory_mib,
    KERNEL => kernel,
    INITRD => initrd,
    CMDLINE => cmdline,
    CPU => cpu,
    ARBITER => arbiter,
    FIRMWARE => firmware,
    DISPLAY => display,
    TPM => tpm,
    HYPERV => hyperv,
    SECURE_BOOT => secure_boot,
} named in settings);
bind_settings!(v1::VmChanges {
    PRIORITY => priority,
    RESTART => restart,
    MEMORY_TARGET => memory_target_mib,
    FAILBACK => failback,
    RESTARTS => restart_limit,
    PRE_COPY => pre_copy,
    DOWNTIME => downtime_ms,
});
bind_settings!(v1::EditVmRequest {
    DESCRIPTION => description,
    HEARTBEAT_RESTART => heartbeat_restart_s,
    CPU_WEIGHT => cpu_weight,
    CPU_LIMIT => cpu_limit_percent,
    FAULT_TOLERANCE => fault_tolerance,
});
bind_settings!(v1::VmDefinition {
    MEMORY => memory_mib,
    VCPUS => vcpus,
    MAX_VCPUS => max_vcpus,
    MAX_MEMORY => max_memory_mib,
    KERNEL => kernel,
    CMDLINE => cmdline,
    FIRMWARE => firmware,
    DISPLAY => display,
    TPM => tpm,
    SECURE_BOOT => secure_boot,
    PRIORITY => priority,
    RESTART => restart,
    DESCRIPTION => description,
    FAULT_TOLERANCE => fault_tolerance,
});

impl Field for v1::RestartLimit {
    fn to_value(&self) -> Option<Value> {
        rules::restart_limit(*self).to_value()
    }

    fn from_value(value: &Value) -> Option<Self> {
        match Option::<RestartLimit>::from_value(value)? {
            Some(RestartLimit { times, period_s }) => Some(Self { times, period_s }),
            None => Some(Self::default()),
        }
    }
}

impl v1::VmSpec {
    /// The settings that differ from their defaults, with those in `hardware`.
    pub fn given_settings(&self) -> Values {
        let mut values = self.setting_values();
        values.extend(self.hardware.as_ref().map(Holder::setting_values).unwrap_or_default());
        values.without_defaults()
    }
}

impl v1::Vm {
    /// All settings, as they will be after the VM's next stop.
    pub fn next_settings(&self) -> Values {
        let mut values = self.setting_values();
        if !self.next_arbiter.is_empty() {
            values.insert(&table::ARBITER, Value::Text(self.next_arbiter.clone()));
        }
        let spec = self.next_spec.as_ref().or(self.spec.as_ref());
        values.extend(spec.cloned().unwrap_or_default().given_settings());
        if let Some(rules) = &self.rules {
            values.extend(rules.setting_values());
            let limit =
                v1::RestartLimit { times: rules.restarts_max, period_s: rules.restarts_period_s };
            values.insert(&table::RESTARTS, limit.to_value().unwrap_or(Value::Unset));
        }
        values.with_defaults()
    }
}

impl v1::VmDefinition {
    /// The settings that the definition gives, in its fields and in `settings`.
    pub fn given_settings(&self) -> Result<Values, SettingError> {
        let mut values = self.setting_values();
        for (name, text) in &self.settings {
            let setting = Setting::find(name)?;
            let value = setting.read(text)?;
            if Self::default().set_setting(setting, &value) {
                return Err(SettingError::HasField(setting.name));
            }
            setting.check(&value)?;
            values.insert(setting, value);
        }
        Ok(values)
    }

    /// Puts each value into its field, or else into `settings`.
    pub fn put_settings(&mut self, mut values: Values) {
        self.take_settings(&mut values);
        self.settings.extend(values.to_texts());
    }
}

impl From<&Setting> for v1::NamedSetting {
    fn from(setting: &Setting) -> Self {
        Self {
            name: setting.name.into(),
            title: setting.title(),
            help: setting.summary().into(),
            default_value: setting.default.into(),
            live: setting.effect == Effect::Live,
        }
    }
}

/// The prefixes of the keys in a record's `values` that repeat its named settings. No guest's value has a colon in its key.
const PRESENT_PREFIX: &str = "setting:";
const PENDING_PREFIX: &str = "pending-setting:";
/// The prefix of those that repeat a trunk. The NIC's position follows it.
const TRUNK_PREFIX: &str = "trunk:";

impl v1::BackedUpVm {
    /// Repeats the named settings and the trunks in `values`. Releases 0.2 and 0.3 would drop them unnoticed. But their
    /// data movers pass `values` on, and their controllers refuse a record with such a key.
    pub fn guard_named_settings(&mut self) {
        for (name, text) in self.spec.iter().flat_map(|spec| &spec.settings) {
            self.values.insert(format!("{PRESENT_PREFIX}{name}"), text.clone());
        }
        for (name, text) in self.pending.iter().flat_map(|pending| &pending.settings) {
            self.values.insert(format!("{PENDING_PREFIX}{name}"), text.clone());
        }
        for (position, nic) in self.spec.iter().flat_map(|spec| &spec.nics).enumerate() {
            if nic.has_trunk() {
                self.values.insert(format!("{TRUNK_PREFIX}{position}"), nic.trunk.clone());
            }
        }
    }

    /// Undoes [`Self::guard_named_settings`], and puts back what a data mover has dropped.
    pub fn recover_named_settings(&mut self) {
        for (key, text) in std::mem::take(&mut self.values) {
            if let Some(name) = key.strip_prefix(PRESENT_PREFIX) {
                self.spec.get_or_insert_default().settings.insert(name.into(), text);
            } else if let Some(name) = key.strip_prefix(PENDING_PREFIX) {
                self.pending.get_or_insert_default().settings.insert(name.into(), text);
            } else if let Some(position) = key.strip_prefix(TRUNK_PREFIX) {
                // A restore without NICs has removed them by now.
                let mut nics = self.spec.iter_mut().flat_map(|spec| &mut spec.nics);
                if let Some(nic) = position.parse().ok().and_then(|position| nics.nth(position)) {
                    nic.trunk = text;
                }
            } else {
                self.values.insert(key, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn examples() -> Values {
        let mut values = Values::default();
        for setting in table::ALL {
            values.insert(setting, setting.parse(setting.example).unwrap());
        }
        values
    }

    #[test]
    fn a_definition_reaches_every_setting() {
        let mut definition = v1::VmDefinition::default();
        definition.put_settings(examples());
        assert_eq!(definition.given_settings(), Ok(examples()));
        for (name, cause) in [("colour", "no setting `colour`"), ("vcpus", "a field of its own")] {
            definition.settings = [(name.into(), "2".into())].into();
            assert!(definition.given_settings().unwrap_err().to_string().contains(cause));
        }
    }

    #[test]
    fn some_request_changes_every_setting_that_can_change() {
        let mut left = examples();
        v1::HardwareChanges::default().take_settings(&mut left);
        v1::VmChanges::default().take_settings(&mut left);
        v1::EditVmRequest::default().take_settings(&mut left);
        assert!(left.iter().all(|(setting, _)| setting.effect == Effect::Creation), "{left:?}");
    }

    #[test]
    fn a_vm_shows_every_setting() {
        let mut left = examples();
        let mut hardware = v1::Hardware::default();
        hardware.take_settings(&mut left);
        let mut spec = v1::VmSpec { hardware: Some(hardware), ..Default::default() };
        spec.take_settings(&mut left);
        let mut rules =
            v1::VmRules { restarts_max: 3, restarts_period_s: 600, ..Default::default() };
        rules.take_settings(&mut left);
        let mut vm = v1::Vm { spec: Some(spec), rules: Some(rules), ..Default::default() };
        vm.take_settings(&mut left);
        assert_eq!(vm.next_settings(), examples());
    }

    #[test]
    fn a_trunk_survives_a_data_mover_that_drops_it() {
        let record_of = |trunk: &str| {
            let nics = vec![v1::Nic::default(), v1::Nic { trunk: trunk.into(), ..<_>::default() }];
            v1::BackedUpVm { spec: Some(v1::VmSpec { nics, ..<_>::default() }), ..<_>::default() }
        };
        let mut guarded = record_of("10,20-29");
        guarded.guard_named_settings();
        let mut passed_on = v1::BackedUpVm { values: guarded.values, ..record_of("") };
        passed_on.recover_named_settings();
        assert_eq!(passed_on, record_of("10,20-29"));
    }
}
