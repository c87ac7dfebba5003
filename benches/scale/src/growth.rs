//! Estimates the growth exponent of a measure: the slope of a log-log regression.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use serde_json::{Value, json};

/// Two growth exponents for each measure: one for more VMs on a fixed number of nodes, and one for more nodes with a
/// fixed number of VMs.
pub fn exponents(cells: &[Value], measures: &[&str]) -> Value {
    let over = |varied: &str, fixed: &str, measure: &str| {
        let points: Vec<(f64, f64)> = most_alike(cells, fixed)
            .into_iter()
            .filter_map(|cell| Some((cell[varied].as_f64()?, cell[measure].as_f64()?)))
            .collect();
        slope(&points)
    };
    let both = |measure: &str| json!({ "vms": over("vms", "nodes", measure), "nodes": over("nodes", "vms", measure) });
    measures
        .iter()
        .map(|measure| ((*measure).to_owned(), both(measure)))
        .collect::<BTreeMap<_, _>>()
        .into_iter()
        .collect()
}

/// The value of `measure` in the result with the most VMs, divided by its value in the result with the fewest.
pub fn ratio(cells: &[Value], measure: &str) -> Option<f64> {
    let vms = |cell: &&Value| cell["vms"].as_u64();
    let (fewest, most) = (cells.iter().min_by_key(vms)?, cells.iter().max_by_key(vms)?);
    let base = fewest[measure].as_f64().filter(|base| *base > 0.0 && vms(&fewest) < vms(&most))?;
    Some(most[measure].as_f64()? / base)
}

/// The largest group of results (cells) that have the same value for `key`.
fn most_alike<'a>(cells: &'a [Value], key: &str) -> Vec<&'a Value> {
    let values: BTreeSet<u64> = cells.iter().filter_map(|cell| cell[key].as_u64()).collect();
    let alike = |value: &u64| -> Vec<&Value> {
        cells.iter().filter(|cell| cell[key].as_u64() == Some(*value)).collect()
    };
    values.iter().map(alike).max_by_key(Vec::len).unwrap_or_default()
}

/// The slope of a least-squares line through `points` on log-log axes; null for fewer than two points.
fn slope(points: &[(f64, f64)]) -> Value {
    let logs: Vec<(f64, f64)> = points
        .iter()
        .filter(|(x, y)| *x > 0.0 && *y > 0.0)
        .map(|(x, y)| (x.ln(), y.ln()))
        .collect();
    let n = logs.len() as f64;
    let mean = |part: &dyn Fn(&(f64, f64)) -> f64| logs.iter().map(part).sum::<f64>() / n;
    let (mx, my) = (mean(&|p| p.0), mean(&|p| p.1));
    let above: f64 = logs.iter().map(|(x, y)| (x - mx) * (y - my)).sum();
    let below: f64 = logs.iter().map(|(x, _)| (x - mx).powi(2)).sum();
    if logs.len() >= 2 && below > 0.0 {
        json!((above / below * 100.0).round() / 100.0)
    } else {
        Value::Null
    }
}

/// Formats a table with a row for each measure and a column for each cluster size. The last two columns are the growth
/// exponents.
pub fn table(cells: &[Value], growth: &Value, measures: &[&str]) -> String {
    let mut text = String::new();
    for name in ["nodes", "vms"].iter().chain(measures) {
        let _ = write!(text, "{name:>26}");
        for cell in cells {
            let _ = write!(text, " {:>12}", number(&cell[*name]));
        }
        for over in ["vms", "nodes"] {
            let _ = match growth[*name][over].as_f64() {
                Some(exponent) => write!(text, "  {over}^{exponent:<5}"),
                None => Ok(()),
            };
        }
        text.push('\n');
    }
    text
}

fn number(value: &Value) -> String {
    match value.as_f64() {
        None => "-".into(),
        Some(value) if value.fract() == 0.0 => format!("{value:.0}"),
        Some(value) if value < 10.0 => format!("{value:.2}"),
        Some(value) => format!("{value:.1}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exponent_of_a_power_law_is_recovered() {
        let cells: Vec<Value> = [10_u64, 20, 40]
            .iter()
            .map(|vms| json!({ "nodes": 5, "vms": vms, "encode_ms": (vms * vms) as f64 / 7.0 }))
            .collect();
        let growth = exponents(&cells, &["encode_ms"]);
        assert_eq!(growth["encode_ms"]["vms"], 2.0);
        assert_eq!(growth["encode_ms"]["nodes"], Value::Null);
        assert_eq!(ratio(&cells, "encode_ms"), Some(16.0));
        assert_eq!(ratio(&cells[..1], "encode_ms"), None);
        let table = table(&cells, &growth, &["encode_ms"]);
        assert!(
            table.lines().nth(2).unwrap().contains("57.1") && table.contains("vms^2"),
            "{table}"
        );
    }
}
