//! The duration of each phase of a failover, from the cluster's own records. Hosts set their clocks from the lab's
//! at boot, so the times are comparable.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::timeline::Timeline;
use crate::watch::Vm;

/// The milestones of a failover, in seconds since the fault that caused it.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Failover {
    pub vm: String,
    /// When the old node was marked unknown.
    pub detected: Option<f64>,
    /// The kind of the fence proof.
    pub proof: String,
    /// When a node was chosen for the attempt that succeeded.
    pub placed: Option<f64>,
    /// When the fence proof was obtained.
    pub proven: Option<f64>,
    /// When the new VMM ran the guest, measured by the arrival of its first output line.
    pub started: Option<f64>,
    /// When the agent reported that the guest runs.
    pub running: Option<f64>,
    /// When the new guest printed its first `tick` line.
    pub ticked: Option<f64>,
}

/// Measures a successful failover from its task, the cluster's events and the guest's output.
pub fn measure(
    task: &Value,
    events: &[Value],
    guest: &Vm,
    fault: Duration,
    timeline: &Timeline,
) -> Option<Failover> {
    if task["kind"] != "failover" || task["outcome"] != "done" {
        return None;
    }
    let since_fault = |at_ms: &Value| {
        let at = at_ms.as_u64()?.checked_sub(timeline.began_ms())?;
        Some((at as f64 - fault.as_millis() as f64) / 1000.0)
    };
    let empty = Vec::new();
    let log = task["log"].as_array().unwrap_or(&empty);
    let logged_at = |text: &str| {
        let line = log.iter().rev().find(|line| contains(line, text));
        line.and_then(|line| since_fault(&line["at_ms"]))
    };
    // The previous release's controller words the event for an unreachable node differently, so accept both wordings.
    let mut later = events.iter().filter(|event| since_fault(&event["at_ms"]) >= Some(0.0));
    let lost = later.find(|event| {
        contains(event, "is unreachable; it may") || contains(event, "is not heard from")
    });
    let placed = logged_at("is chosen");
    // Use the first incarnation after a node was chosen. Later ones may come from a migration or a restore, not from
    // this failover.
    let ticks = guest.incarnations.values().filter_map(|it| it.first_tick);
    let ticks = ticks.map(|tick| tick.as_secs_f64() - fault.as_secs_f64());
    let ticked =
        ticks.filter(|tick| placed.is_some_and(|placed| *tick > placed)).min_by(f64::total_cmp);
    let chosen_at = placed.map(|placed| fault + Duration::from_secs_f64(placed.max(0.0)));
    let started = chosen_at.and_then(|at| guest.start_after(at));
    Some(Failover {
        vm: task["vm_name"].as_str().unwrap_or_default().to_owned(),
        detected: lost.and_then(|event| since_fault(&event["at_ms"])),
        proof: task["fence_proof"].as_str().unwrap_or_default().to_owned(),
        placed,
        proven: logged_at("proof: "),
        started: started.map(|at| (at - fault).as_secs_f64()),
        running: since_fault(&task["ended_at_ms"]),
        ticked,
    })
}

/// Returns the time of the last fault that was injected before the task was created.
pub fn cause(task: &Value, faults: &[Duration], timeline: &Timeline) -> Option<Duration> {
    let began_ms = task["created_at_ms"].as_u64()?.checked_sub(timeline.began_ms())?;
    faults.iter().rev().find(|at| **at <= Duration::from_millis(began_ms)).copied()
}

fn contains(line: &Value, text: &str) -> bool {
    line["text"].as_str().is_some_and(|line| line.contains(text))
}

impl std::fmt::Display for Failover {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let at = |time: Option<f64>| time.map_or_else(|| "-".into(), |s| format!("{s:.1}"));
        write!(
            f,
            "{}: detected {}, placed {}, proof {} {}, VMM started {}, running {}, first tick {}",
            self.vm,
            at(self.detected),
            at(self.placed),
            self.proof,
            at(self.proven),
            at(self.started),
            at(self.running),
            at(self.ticked)
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::watch::Incarnation;

    #[test]
    fn failover_phases_are_timed_separately() {
        let directory = std::env::temp_dir().join(format!("bw-failover-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir(&directory).unwrap();
        let timeline = Timeline::create(&directory.join("timeline")).unwrap();
        let at = |ms: u64| timeline.began_ms() + 10_000 + ms;
        let task = json!({
            "kind": "failover", "outcome": "done", "vm_name": "web", "fence_proof": "storage",
            "created_at_ms": at(1_500), "ended_at_ms": at(9_000),
            "log": [
                { "at_ms": at(2_000), "text": "node2 is chosen, epoch 3" },
                { "at_ms": at(6_000), "text": "node3 is chosen, epoch 4" },
                { "at_ms": at(8_000), "text": "proof: storage: node 3 holds the lock" },
            ],
        });
        let lost = |at_ms: u64| json!({ "at_ms": at_ms, "text": "node1 is unreachable; it may" });
        let events = [lost(at(0) - 5_000), lost(at(1_500))];
        let fault = cause(&task, &[2, 10, 30].map(Duration::from_secs), &timeline).unwrap();
        let mut guest = Vm::default();
        let ticks = [("node1", 1, 3_000), ("node3", 4, 19_500), ("node1", 5, 40_000)];
        for (host, epoch, ms) in ticks {
            let first_tick = Some(Duration::from_millis(ms));
            let first_seen = Duration::from_millis(ms - 700);
            let incarnation = Incarnation { first_seen, first_tick, ..Incarnation::default() };
            guest.incarnations.insert((host.to_owned(), epoch), incarnation);
        }
        let found = measure(&task, &events, &guest, fault, &timeline).unwrap();
        assert_eq!(
            found.to_string(),
            "web: detected 1.5, placed 6.0, proof storage 8.0, VMM started 8.8, running 9.0, \
             first tick 9.5"
        );
        let other = json!({ "kind": "start", "outcome": "done" });
        assert_eq!(measure(&other, &events, &Vm::default(), fault, &timeline), None);
        std::fs::remove_dir_all(directory).unwrap();
    }
}
