use std::collections::BTreeSet;

use super::table::{self, ALL};
use super::*;
use crate::RestartLimit;
use crate::capability::CLUSTER_VERSION;

#[test]
fn every_row_is_complete() {
    let mut names = BTreeSet::new();
    for setting in ALL {
        assert!(names.insert(setting.name), "{setting:?}");
        assert!(!setting.label.is_empty() && !setting.summary().ends_with('.'), "{setting:?}");
        let (default, example) = (setting.default_value(), setting.parse(setting.example).unwrap());
        assert_ne!(default, example, "{setting:?}");
        for value in [default, example] {
            assert_eq!(setting.check(&value), Ok(()), "{setting:?}");
            assert_eq!(setting.parse(&setting.format(&value)), Ok(value), "{setting:?}");
        }
        assert!(setting.version <= CLUSTER_VERSION, "{setting:?}");
        assert_eq!(setting.home == Home::Named, setting.version >= NAMED_VERSION, "{setting:?}");
    }
}

#[test]
fn an_unknown_name_or_one_with_a_field_is_not_a_named_setting() {
    assert_eq!(Assignment::named("colour", "red"), Err(SettingError::Unknown("colour".into())));
    assert_eq!(Assignment::named("vcpus", "2"), Err(SettingError::HasField("vcpus")));
}

#[test]
fn only_the_wanted_settings_that_can_change_are_compared() {
    let (mut is, mut wanted) = (Values::default(), Values::default());
    is.insert(&table::VCPUS, Value::Number(2));
    wanted.insert(&table::CPU_LIMIT, Value::Number(150));
    wanted.insert(&table::PRIORITY, Value::Number(0));
    wanted.insert(&table::CLOCK_OFFSET, Value::Offset(60));
    let names =
        |wanted: &Values| Vec::from_iter(is.differences(wanted).iter().map(|it| it.setting.name));
    assert_eq!(names(&wanted), ["cpu_limit"]);
    assert_eq!(names(&wanted.with_defaults()), ["vcpus", "cpu_limit"]);
}

#[test]
fn restart_limits_parse_from_their_short_form() {
    let limit = RestartLimit { times: 3, period_s: 600 };
    assert_eq!(table::RESTARTS.parse("3/10m"), Ok(Value::Limit(limit)));
    assert_eq!(table::RESTARTS.parse("none"), Ok(Value::Unset));
    for bad in ["3", "0/10m", "x/10m", "3/10", "3/"] {
        assert!(table::RESTARTS.parse(bad).is_err(), "{bad}");
    }
    assert!(table::FAILBACK.parse("25-3").unwrap_err().to_string().contains("22-6"));
}

#[test]
fn values_that_would_silently_mean_something_else_are_refused() {
    let heartbeat = &table::HEARTBEAT_RESTART;
    assert_eq!(heartbeat.parse("2m"), Ok(Value::Number(120)));
    assert_eq!(heartbeat.parse("off"), Ok(Value::Number(0)));
    assert!(heartbeat.parse("500ms").unwrap_err().to_string().contains("whole number"));
    assert!(table::CPU_LIMIT.read("2").is_err() && table::MEMORY.read("0").is_err());
    assert!(table::MEMORY_TARGET.parse("0").is_err());
    assert_eq!(table::MEMORY_TARGET.read("0"), Ok(Value::Number(0)));
}
