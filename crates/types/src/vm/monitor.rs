//! The limits of an application monitor's settings.

/// Checks the settings that are given.
///
/// # Errors
///
/// Names the first one that is out of range, and its range.
pub fn check_monitor_limits(
    interval_s: Option<u32>,
    failures: Option<u32>,
    start_period_s: Option<u32>,
) -> Result<(), String> {
    let limits = [
        ("interval", interval_s, 1, 3600, " s"),
        ("number of failures", failures, 1, 100, ""),
        ("start period", start_period_s, 0, 86_400, " s"),
    ];
    for (what, value, min, max, unit) in limits {
        if value.is_some_and(|it| !(min..=max).contains(&it)) {
            return Err(format!("the monitor's {what} is out of range; give {min} to {max}{unit}"));
        }
    }
    Ok(())
}
