//! Formats a task's measurements for display.

use bellwether_proto::v1;

use super::time::duration_us;

/// The phases of a migration's downtime, in order.
const DOWNTIME_PHASES: [&str; 8] =
    ["stop", "save", "seal", "keep", "commit", "load", "lock", "resume"];

/// Formats a task's measurements: first the phases of the downtime in chronological order, then all others. The total
/// downtime is left out.
pub(super) fn measures(task: &v1::Task, show: fn(&str, u64) -> (&str, String)) -> Vec<String> {
    let rank = |name: &str| {
        DOWNTIME_PHASES.iter().position(|part| *part == name).unwrap_or(DOWNTIME_PHASES.len())
    };
    let mut parts = Vec::new();
    for (key, value) in &task.measures {
        if key != "outage_us" {
            parts.push(show(key, *value));
        }
    }
    // The sort is stable, so unranked measurements stay in key order.
    parts.sort_by_key(|(name, _)| rank(name));
    parts.into_iter().map(|(name, value)| format!("{} {value}", label(name))).collect()
}

/// The label for a measurement's key. Keys cannot change between releases, so some keys use older terms than their
/// labels.
fn label(name: &str) -> String {
    match name {
        "dirty" => "dirty rate".into(),
        "held_back" => "source delayed".into(),
        "pieces_left_out" => "pieces not prefetched".into(),
        "predicted_outage" => "predicted downtime".into(),
        "residue" => "remaining dirty memory".into(),
        "seal_order" => "seal command".into(),
        "slowed" => "throttled".into(),
        _ => name.replace("precopy", "pre-copy").replace('_', " "),
    }
}

/// The downtime and all other measurements, to the microsecond.
pub(super) fn exact_measures(task: &v1::Task) -> Vec<String> {
    let downtime = task.measures.get("outage_us").map(|us| format!("downtime {us} us"));
    let parts = if task.measures.contains_key("commit_us") {
        measures(task, exact_measure_beside_commit)
    } else {
        measures(task, exact_measure)
    };
    downtime.into_iter().chain(parts).collect()
}

/// Like `exact_measure`, but marks the load phase as part of the commit phase. Otherwise a reader who adds up the
/// phases would count that time twice.
fn exact_measure_beside_commit(key: &str, value: u64) -> (&str, String) {
    let (name, shown) = exact_measure(key, value);
    (name, if key == "load_us" { format!("{shown} (within commit)") } else { shown })
}

fn exact_measure(key: &str, value: u64) -> (&str, String) {
    match key.strip_suffix("_us") {
        Some(name) => (name, format!("{value} us")),
        None => measure(key, value),
    }
}

/// Formats the name and value of a measurement. The end of `key` gives the unit.
pub(super) fn measure(key: &str, value: u64) -> (&str, String) {
    match key.rsplit_once('_') {
        Some((name, "ns")) => (name, duration_us(value / 1_000)),
        Some((name, "us")) => (name, duration_us(value)),
        Some((name, "ms")) => (name, duration_us(value.saturating_mul(1_000))),
        Some((name, "bytes")) => (name, mebibytes(value)),
        Some((name, "percent")) => (name, format!("{value} %")),
        Some((name, "s")) if name.ends_with("_bytes_per") => {
            (name.trim_end_matches("_bytes_per"), format!("{}/s", mebibytes(value)))
        }
        _ => (key, value.to_string()),
    }
}

/// The bytes that a task has processed, and the total. The total is 0 if it is unknown.
pub fn disk_progress(task: &v1::Task) -> (u64, u64) {
    let part = |name: &str| task.measures.get(name).copied().unwrap_or(0);
    (part("disk_bytes"), part("disk_total_bytes"))
}

/// What a task of long work is doing now, with its progress in percent if that is known. `None` if the task reports no
/// activity.
pub(super) fn activity(task: &v1::Task) -> Option<String> {
    if task.activity.is_empty() {
        return None;
    }
    let (bytes, total_bytes) = disk_progress(task);
    let percent = (u128::from(bytes.min(total_bytes)) * 100).checked_div(total_bytes.into());
    let percent = percent.map(|percent| format!(": {percent} %")).unwrap_or_default();
    Some(format!("{}{percent}", task.activity))
}

/// The progress of a memory or disk copy, to append to its step's name. Empty if nothing is known.
pub fn copied(task: &v1::Task) -> String {
    let part = |name: &str| task.measures.get(name).copied();
    let disks = (part("disk_bytes"), part("disk_total_bytes"));
    if let ("checkpoint" | "bring-back" | "copy-disk" | "copy", (Some(bytes), Some(total))) =
        (task.step.as_str(), disks)
    {
        return format!(", {} of {} of disk data copied", mebibytes(bytes), mebibytes(total));
    }
    let values = (part("precopy_rounds"), part("precopy_bytes"), part("predicted_outage_us"));
    let (Some(rounds), Some(bytes), Some(downtime)) = values else { return String::new() };
    if task.step != "pre-copy" {
        return String::new();
    }
    // The dirty rate and the estimated downtime are unknown until the first pre-copy round has ended.
    if downtime == 0 {
        return format!(", round {rounds}: {} written", mebibytes(bytes));
    }
    let dirty = part("dirty_bytes_per_s").unwrap_or(0);
    format!(
        ", round {rounds}: {} written, dirty rate {}/s, estimated downtime {}",
        mebibytes(bytes),
        mebibytes(dirty),
        duration_us(downtime)
    )
}

/// A size in MiB, with a decimal place for small sizes.
pub(super) fn mebibytes(bytes: u64) -> String {
    match bytes >> 20 {
        mib @ 100.. => format!("{mib} MiB"),
        mib => format!("{mib}.{} MiB", ((bytes % (1 << 20)) * 10) >> 20),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_downtime_is_predicted_in_the_first_round() {
        let values =
            [("precopy_rounds", 1), ("precopy_bytes", 300 << 20), ("predicted_outage_us", 0)];
        let measures = values.map(|(key, value)| (key.to_owned(), value)).into();
        let task = v1::Task { step: "pre-copy".into(), measures, ..Default::default() };
        assert_eq!(copied(&task), ", round 1: 300 MiB written");
    }

    #[test]
    fn running_work_shows_its_activity_and_its_percent_if_known() {
        assert_eq!(activity(&v1::Task::default()), None);
        let mut task = v1::Task { activity: "copying".into(), ..Default::default() };
        assert_eq!(activity(&task).unwrap(), "copying");
        task.measures = [("disk_bytes".into(), 1), ("disk_total_bytes".into(), 4)].into();
        assert_eq!(activity(&task).unwrap(), "copying: 25 %");
    }
}
