//! The results of a benchmark: a line for each figure as it is measured, and one JSON object.

use serde_json::{Map, Value, json};

#[derive(Clone, Copy)]
pub enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

#[derive(Default)]
pub struct Report {
    pub figures: Map<String, Value>,
}

impl Report {
    /// Adds a figure with its goal. `details` is a JSON object with the measurements from which `value` was derived.
    pub fn add(&mut self, name: &str, value: f64, goal: Goal, mut details: Value) {
        let (key, limit, is_met) = match goal {
            Goal::AtLeast(limit) => ("goal_min", limit, value >= limit),
            Goal::AtMost(limit) => ("goal_max", limit, value <= limit),
        };
        let verdict = if is_met { "met" } else { "MISSED" };
        eprintln!("{name:<46} {value:>8.2}  {key} {limit:<5} {verdict:<6} {details}");
        (details["value"], details[key], details["met"]) =
            (json!(value), json!(limit), json!(is_met));
        self.figures.insert(name.to_owned(), details);
    }

    /// Adds our speedup over the faster of restic and borg.
    pub fn add_speedup(&mut self, name: &str, ours_s: f64, peers_s: [f64; 2], goal: f64) {
        let [restic_s, borg_s] = peers_s;
        let details = json!({ "bellwether_s": ours_s, "restic_s": restic_s, "borg_s": borg_s });
        self.add(name, restic_s.min(borg_s) / ours_s, Goal::AtLeast(goal), details);
    }
}
