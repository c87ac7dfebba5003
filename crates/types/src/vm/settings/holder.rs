//! Reads and writes settings in the structs that hold them.

use std::path::PathBuf;

use super::{Home, Setting, Value, Values, table};
use crate::vm::{Display, Extensions, Firmware, Spec, VmSpec};
use crate::{Arbiter, CpuModel, Failback, PreCopy, RestartLimit, RestartPolicy, VmRules};

/// A struct with a place for some of the settings, such as a specification or a request.
pub trait Holder {
    /// `None` if this has no place for the setting, or leaves it open.
    fn setting(&self, setting: &Setting) -> Option<Value>;

    /// Returns whether this has a place for the setting, and has taken the value.
    fn set_setting(&mut self, setting: &Setting, value: &Value) -> bool;

    fn setting_values(&self) -> Values {
        let mut values = Values::default();
        for setting in table::ALL {
            if let Some(value) = self.setting(setting) {
                values.insert(setting, value);
            }
        }
        values
    }

    /// Moves those values here for which this has a place.
    fn take_settings(&mut self, values: &mut Values) {
        for setting in table::ALL {
            if values.get(setting).is_some_and(|value| self.set_setting(setting, value)) {
                values.remove(setting);
            }
        }
    }
}

/// The type of a field that holds a setting.
pub trait Field: Sized {
    /// `None` if the field leaves the setting open.
    fn to_value(&self) -> Option<Value>;
    /// `None` if the value is of another kind.
    fn from_value(value: &Value) -> Option<Self>;

    /// Returns whether the value was of the field's kind.
    fn assign(&mut self, value: &Value) -> bool {
        let Some(new) = Self::from_value(value) else { return false };
        *self = new;
        true
    }
}

/// Implements [`Holder`] from a list of `ROW => field`. `named in field` adds a map of the named settings as texts.
#[macro_export]
macro_rules! bind_settings {
    ($holder:ty { $($row:ident => $($field:ident).+),* $(,)? } $(named in $map:ident)?) => {
        impl $crate::vm::settings::Holder for $holder {
            fn setting(&self, setting: &$crate::vm::settings::Setting) -> Option<$crate::vm::settings::Value> {
                $(if *setting == $crate::vm::settings::table::$row {
                    let value = $crate::vm::settings::Field::to_value(&self.$($field).+)?;
                    return setting.kind.unless_open(value);
                })*
                $(if setting.home == $crate::vm::settings::Home::Named {
                    return setting.read(self.$map.get(setting.name)?).ok();
                })?
                None
            }

            fn set_setting(
                &mut self,
                setting: &$crate::vm::settings::Setting,
                value: &$crate::vm::settings::Value,
            ) -> bool {
                $(if *setting == $crate::vm::settings::table::$row {
                    return $crate::vm::settings::Field::assign(&mut self.$($field).+, value);
                })*
                $(if setting.home == $crate::vm::settings::Home::Named {
                    self.$map.insert(setting.name.into(), setting.format(value));
                    return true;
                })?
                false
            }
        }
    };
}

bind_settings!(VmSpec {
    MEMORY => memory_mib,
    VCPUS => vcpus,
    KERNEL => kernel,
    INITRD => initrd,
    CMDLINE => cmdline,
    CPU => options.cpu,
    FIRMWARE => options.hardware.firmware,
    DISPLAY => options.hardware.display,
    TPM => options.hardware.tpm,
    HYPERV => options.hardware.hyperv,
    PRIORITY => priority,
    RESTART => restart,
});
bind_settings!(Extensions {
    SECURE_BOOT => secure_boot,
    MAX_VCPUS => max_vcpus,
    MAX_MEMORY => max_memory_mib,
    CLOCK_OFFSET => clock_offset_minutes,
});
bind_settings!(VmRules {
    FAILBACK => failback,
    RESTARTS => restart_limit,
    PRE_COPY => pre_copy,
    DOWNTIME => downtime_ms,
});

impl Holder for Spec {
    fn setting(&self, setting: &Setting) -> Option<Value> {
        if setting.home == Home::Named {
            Some(self.ext.settings.get_or_default(setting))
        } else if *setting == table::MEMORY_TARGET {
            Some(Value::Number(self.options.memory_target_mib.unwrap_or(0)))
        } else {
            self.base.setting(setting).or_else(|| self.ext.setting(setting))
        }
    }

    fn set_setting(&mut self, setting: &Setting, value: &Value) -> bool {
        if setting.home == Home::Named {
            self.ext.set_named(setting, value.clone());
            true
        } else if *setting == table::MEMORY_TARGET {
            self.options.memory_target_mib = Some(value.number()).filter(|mib| *mib > 0);
            true
        } else {
            self.base.set_setting(setting, value) || self.ext.set_setting(setting, value)
        }
    }
}

impl Holder for Arbiter {
    fn setting(&self, setting: &Setting) -> Option<Value> {
        if *setting == table::ARBITER { self.to_value() } else { None }
    }

    fn set_setting(&mut self, setting: &Setting, value: &Value) -> bool {
        *setting == table::ARBITER && self.assign(value)
    }
}

macro_rules! scalar_fields {
    ($($type:ty => $variant:ident),*) => {$(
        impl Field for $type {
            fn to_value(&self) -> Option<Value> {
                Some(Value::$variant(self.clone()))
            }

            fn from_value(value: &Value) -> Option<Self> {
                match value {
                    Value::$variant(inner) => Some(inner.clone()),
                    _ => None,
                }
            }
        }
    )*};
}

scalar_fields!(u64 => Number, i32 => Offset, bool => Switch, String => Text);

macro_rules! word_fields {
    ($($type:ty => $to_word:ident),*) => {$(
        impl Field for $type {
            fn to_value(&self) -> Option<Value> {
                Some(Value::Text(self.$to_word().into()))
            }

            fn from_value(value: &Value) -> Option<Self> {
                Self::from_word(&String::from_value(value)?)
            }
        }
    )*};
}

word_fields!(Arbiter => as_str, Firmware => as_str, Display => as_str, PreCopy => as_str);
word_fields!(CpuModel => to_string, Failback => to_string);

impl Field for u32 {
    fn to_value(&self) -> Option<Value> {
        Some(Value::Number((*self).into()))
    }

    fn from_value(value: &Value) -> Option<Self> {
        u64::from_value(value)?.try_into().ok()
    }
}

impl Field for RestartPolicy {
    fn to_value(&self) -> Option<Value> {
        let word = match self {
            Self::Restart => "restart",
            Self::Never => "never",
        };
        Some(Value::Text(word.into()))
    }

    fn from_value(value: &Value) -> Option<Self> {
        [Self::Restart, Self::Never].into_iter().find(|it| it.to_value().as_ref() == Some(value))
    }
}

/// A field of a request, in which `None` leaves the setting as it is.
impl<T: Field> Field for Option<T> {
    fn to_value(&self) -> Option<Value> {
        self.as_ref()?.to_value()
    }

    fn from_value(value: &Value) -> Option<Self> {
        T::from_value(value).map(Some)
    }
}

impl Field for Option<PathBuf> {
    fn to_value(&self) -> Option<Value> {
        Some(Value::Text(self.as_ref().map(|it| it.display().to_string()).unwrap_or_default()))
    }

    fn from_value(value: &Value) -> Option<Self> {
        let text = String::from_value(value)?;
        Some(if text.is_empty() { None } else { Some(text.into()) })
    }
}

impl Field for Option<RestartLimit> {
    fn to_value(&self) -> Option<Value> {
        Some(self.map_or(Value::Unset, Value::Limit))
    }

    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Limit(limit) => Some(Some(*limit)),
            Value::Unset => Some(None),
            _ => None,
        }
    }
}
