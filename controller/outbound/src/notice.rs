//! One message to a notification target, and its wording.

use bellwether_proto::v1;
use bellwether_types::text::shorten;

const SUMMARY_CHARS_MAX: usize = 160;
const LINE_CHARS_MAX: usize = 1_000;

/// A batch of events. A batch with no events and `dropped == 0` is a test message.
#[derive(Clone, Default, Debug)]
pub struct Notice {
    pub cluster: String,
    pub cluster_id: String,
    /// The events, oldest first.
    pub events: Vec<v1::Event>,
    /// How many events left the event log before they could be sent.
    pub dropped: u64,
}

impl Notice {
    pub(crate) fn is_test(&self) -> bool {
        self.events.is_empty() && self.dropped == 0
    }

    /// A one-line summary that quotes the most severe event, or the first of several equally severe ones.
    pub(crate) fn summary(&self) -> String {
        let first = |level: &str| self.events.iter().find(|event| event.level == level);
        let text = match first("error").or(first("warn")).or(self.events.first()) {
            Some(event) => {
                let text = format!("{}: {}", event.level, shorten(&event.text, SUMMARY_CHARS_MAX));
                match self.events.len() - 1 {
                    0 => text,
                    more => format!("{text} (and {more} more)"),
                }
            }
            None if self.is_test() => "test message".to_owned(),
            None => "events were dropped".to_owned(),
        };
        format!("[{}] {text}", self.cluster)
    }

    /// One line for each of the first `events_max` events, and lines that count the omitted and the dropped events.
    pub(crate) fn lines(&self, events_max: usize) -> Vec<String> {
        let mut lines = Vec::new();
        if self.is_test() {
            lines.push("Notifications from this cluster reach you.".to_owned());
        }
        if self.dropped > 0 {
            lines.push(format!(
                "Events that left the log before they could be sent: {}",
                self.dropped
            ));
        }
        lines.extend(self.events.iter().take(events_max).map(line));
        if self.events.len() > events_max {
            lines.push(format!(
                "and {} more; see `bell event list`",
                self.events.len() - events_max
            ));
        }
        lines
    }
}

fn line(event: &v1::Event) -> String {
    let seconds = i64::try_from(event.at_ms / 1_000).unwrap_or_default();
    let time = jiff::Timestamp::from_second(seconds).unwrap_or_default();
    format!("{time} {} {}", event.level, shorten(&event.text, LINE_CHARS_MAX))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub fn notice(events: &[(&str, &str)]) -> Notice {
        let events = events.iter().zip(1..).map(|(&(level, text), seq)| v1::Event {
            seq,
            level: level.into(),
            text: text.into(),
            ..v1::Event::default()
        });
        Notice {
            cluster: "lab".into(),
            cluster_id: "c1".into(),
            events: events.collect(),
            dropped: 0,
        }
    }

    #[test]
    fn the_summary_quotes_the_most_severe_event_and_omitted_events_are_counted() {
        let notice =
            Notice { dropped: 7, ..notice(&[("warn", "a"), ("error", "b"), ("error", "c")]) };
        assert_eq!(notice.summary(), "[lab] error: b (and 2 more)");
        let lines = notice.lines(1);
        assert!(lines[0].ends_with(": 7"), "{lines:?}");
        assert_eq!(
            lines[1..],
            ["1970-01-01T00:00:00Z warn a", "and 2 more; see `bell event list`"]
        );
    }
}
