//! Collects metrics as tables, and encodes them later, when no lock is held.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

pub type Labels = Vec<(&'static str, String)>;

/// One metric with all its series.
#[derive(Debug)]
pub struct Family {
    name: &'static str,
    help: &'static str,
    series: Series,
}

#[derive(Debug)]
enum Series {
    /// Plain numeric series: one for each entry of `labels`, with the matching entry of `values`. An entry whose value
    /// is `None` is left out.
    Numbers {
        kind: MetricType,
        labels: Arc<[Labels]>,
        values: Vec<Option<f64>>,
    },
    Histogram(Histogram),
}

#[derive(Default)]
pub struct Page {
    pub families: Vec<Family>,
}

/// A set of objects of one kind. Each object is a row, and each metric is a column.
pub struct Table<'a, T> {
    page: &'a mut Page,
    rows: &'a [T],
    labels: Arc<[Labels]>,
}

/// A type that can be the value of a series.
pub trait Value {
    fn number(self) -> Option<f64>;
}

impl Value for f64 {
    fn number(self) -> Option<f64> {
        Some(self)
    }
}

impl Value for u64 {
    fn number(self) -> Option<f64> {
        Some(self as f64)
    }
}

impl Value for bool {
    fn number(self) -> Option<f64> {
        Some(f64::from(u8::from(self)))
    }
}

impl<V: Value> Value for Option<V> {
    fn number(self) -> Option<f64> {
        self?.number()
    }
}

impl Page {
    pub fn table<'a, T>(
        &'a mut self,
        rows: &'a [T],
        labels: impl Fn(&T) -> Labels,
    ) -> Table<'a, T> {
        Table { page: self, rows, labels: rows.iter().map(labels).collect() }
    }

    /// A gauge with one series.
    pub fn gauge(&mut self, name: &'static str, help: &'static str, value: impl Value) {
        self.table(&[value.number()], |_| Labels::new()).gauge(name, help, |value| *value);
    }

    pub fn histogram(&mut self, name: &'static str, help: &'static str, histogram: Histogram) {
        self.families.push(Family { name, help, series: Series::Histogram(histogram) });
    }
}

impl<T> Table<'_, T> {
    pub fn gauge<V: Value>(
        &mut self,
        name: &'static str,
        help: &'static str,
        value: impl Fn(&T) -> V,
    ) -> &mut Self {
        self.column(MetricType::Gauge, name, help, value)
    }

    /// Adds a counter, whose series get the suffix `_total`.
    pub fn counter<V: Value>(
        &mut self,
        name: &'static str,
        help: &'static str,
        value: impl Fn(&T) -> V,
    ) -> &mut Self {
        self.column(MetricType::Counter, name, help, value)
    }

    fn column<V: Value>(
        &mut self,
        kind: MetricType,
        name: &'static str,
        help: &'static str,
        value: impl Fn(&T) -> V,
    ) -> &mut Self {
        let values = self.rows.iter().map(|row| value(row).number()).collect();
        let series = Series::Numbers { kind, labels: Arc::clone(&self.labels), values };
        self.page.families.push(Family { name, help, series });
        self
    }
}

impl Family {
    /// Encodes the metric as OpenMetrics text, adding the common name prefix and the label `cluster`.
    pub fn into_text(self, cluster: &str) -> String {
        let label = (Cow::Borrowed("cluster"), Cow::Owned(cluster.to_owned()));
        let mut registry = Registry::with_prefix_and_labels("bellwether", std::iter::once(label));
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        encode_registry(&mut text, &registry).map(|()| text).unwrap_or_default()
    }
}

impl Collector for Family {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let (kind, labels, values) = match &self.series {
            Series::Numbers { kind, labels, values } => (*kind, labels, values),
            Series::Histogram(histogram) => {
                let kind = MetricType::Histogram;
                return histogram
                    .encode(encoder.encode_descriptor(self.name, self.help, None, kind)?);
            }
        };
        let mut family = encoder.encode_descriptor(self.name, self.help, None, kind)?;
        for (labels, value) in labels.iter().zip(values) {
            let Some(value) = value else { continue };
            match kind {
                MetricType::Counter => {
                    ConstCounter::new(*value).encode(family.encode_family(labels)?)?
                }
                _ if labels.is_empty() => family.encode_gauge(value)?,
                _ => family.encode_family(labels)?.encode_gauge(value)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_missing_values_are_left_out() {
        let mut page = Page::default();
        let rows = [("a\"}\n\\", Some(7_u64)), ("b", None)];
        page.table(&rows, |row| vec![("vm", row.0.into())]).counter("reads", "Reads.", |row| row.1);
        page.gauge("up", "Up.", true);
        let text: String = page.families.into_iter().map(|it| it.into_text("x\"")).collect();
        let series = Vec::from_iter(text.lines().filter(|line| !line.starts_with('#')));
        let expected = [
            r#"bellwether_reads_total{cluster="x\"",vm="a\"}\n\\"} 7.0"#,
            r#"bellwether_up{cluster="x\""} 1.0"#,
        ];
        assert_eq!(series, expected);
    }
}
