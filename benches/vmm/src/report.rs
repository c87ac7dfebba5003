//! The rows of the result, their goals, and how they are printed.

use serde_json::{Value, json};

/// How a row's ratio is formed, and what is expected of it.
#[derive(Clone, Copy)]
pub enum Goal {
    /// Bellwether's value divided by QEMU's must be at least this.
    Rate(f64),
    /// QEMU's value divided by Bellwether's must be at least this.
    Cost(f64),
    /// Bellwether's value divided by QEMU's must be at most this.
    Fraction(f64),
    /// Bellwether's value must be at most this, in the row's unit. The reported ratio is Bellwether's value divided by
    /// QEMU's.
    Limit(f64),
    /// The row has no goal, and only explains another row. The ratio is Bellwether's value divided by QEMU's.
    None,
}

pub struct Row {
    name: String,
    unit: &'static str,
    goal: Goal,
    /// Bellwether's result in each repetition of the measurement. `qemu` holds QEMU's results, and is empty in rows
    /// that apply only to Bellwether.
    ours: Vec<f64>,
    qemu: Vec<f64>,
}

impl Row {
    pub fn new(
        name: impl Into<String>,
        unit: &'static str,
        goal: Goal,
        turns: [Vec<f64>; 2],
    ) -> Self {
        let [ours, qemu] = turns;
        Self { name: name.into(), unit, goal, ours, qemu }
    }

    fn ratio(&self) -> Option<f64> {
        let (ours, qemu) = (median(&self.ours)?, median(&self.qemu)?);
        let ratio = if matches!(self.goal, Goal::Cost(_)) { qemu / ours } else { ours / qemu };
        ratio.is_finite().then_some(ratio)
    }

    fn is_met(&self) -> Option<bool> {
        match self.goal {
            Goal::Rate(least) | Goal::Cost(least) => Some(self.ratio()? >= least),
            Goal::Fraction(most) => Some(self.ratio()? <= most),
            Goal::Limit(most) => Some(median(&self.ours)? <= most),
            Goal::None => None,
        }
    }

    fn goal(&self) -> Option<String> {
        match self.goal {
            Goal::Rate(least) | Goal::Cost(least) => Some(format!("at least {least}")),
            Goal::Fraction(most) => Some(format!("at most {most}")),
            Goal::Limit(most) => Some(format!("at most {most} {}", self.unit)),
            Goal::None => None,
        }
    }

    fn ratio_of(&self) -> &'static str {
        if matches!(self.goal, Goal::Cost(_)) { "qemu/ours" } else { "ours/qemu" }
    }

    pub fn json(&self) -> Value {
        json!({
            "name": self.name,
            "unit": self.unit,
            "ours": median(&self.ours),
            "qemu": median(&self.qemu),
            "ratio": self.ratio(),
            "ratio_of": self.ratio_of(),
            "goal": self.goal(),
            "met": self.is_met(),
            "ours_turns": self.ours,
            "qemu_turns": self.qemu,
        })
    }
}

pub fn table(rows: &[Row]) -> String {
    let line = |[name, unit, ours, qemu, ratio, goal]: [&str; 6]| {
        let line = format!("{name:<34}{unit:<12}{ours:>10}{qemu:>10}  {ratio:<17}{goal}");
        format!("{}\n", line.trim_end())
    };
    let mut table = line(["row", "unit", "ours", "QEMU", "ratio", "goal"]);
    for row in rows {
        let [ours, qemu] =
            [&row.ours, &row.qemu].map(|it| median(it).map_or(String::new(), number));
        let ratio = row.ratio().map_or(String::new(), |it| format!("{it:.2} {}", row.ratio_of()));
        let verdict = if row.is_met() == Some(false) { ", MISSED" } else { "" };
        let goal = row.goal().unwrap_or_default() + verdict;
        table += &line([&row.name, row.unit, &ours, &qemu, &ratio, &goal]);
    }
    table
}

fn number(value: f64) -> String {
    let decimals = [100.0, 10.0, 1.0].iter().filter(|limit| value < **limit).count();
    format!("{value:.decimals$}")
}

fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let last = sorted.len().checked_sub(1)?;
    Some(f64::midpoint(sorted[last / 2], sorted[last.div_ceil(2)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_goal_type_compares_the_medians_in_the_right_direction() {
        let judge = |goal| {
            let row = Row::new("row", "ms", goal, [vec![9.0, 1.0, 2.0], vec![3.0, 5.0]]);
            (row.ratio().unwrap(), row.is_met())
        };
        assert_eq!(judge(Goal::Rate(1.1)), (0.5, Some(false)));
        assert_eq!(judge(Goal::Cost(1.1)), (2.0, Some(true)));
        assert_eq!(judge(Goal::Fraction(0.33)), (0.5, Some(false)));
        assert_eq!(judge(Goal::Limit(5.0)), (0.5, Some(true)));
        assert_eq!(judge(Goal::None), (0.5, None));
    }
}
