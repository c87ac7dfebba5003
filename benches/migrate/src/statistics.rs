//! Summaries of repeated measurements.

use bellwether_cluster_tests::measure::percentile;
use serde_json::{Value, json};

/// The median, the 99th percentile and the maximum.
pub fn spread(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    [0.5, 0.99, 1.0].map(|part| percentile(&values, part))
}

/// The result of [`spread`] as a JSON object.
pub fn distribution(values: Vec<f64>) -> Value {
    let [p50, p99, max] = spread(values);
    json!({ "p50": p50, "p99": p99, "max": max })
}
