//! One message to a notification target, and its wording.

use bellwether_proto::v1;
use bellwether_types::text::shorten;

const SUMMARY_CHARS_MAX: usize = 160;
const LINE_CHARS_MAX: usize = 1_000;

/// A batch of events. One that tells nothing is a test message.
#[derive(Clone, Default, Debug)]
pub struct Notice {
    pub cluster: String,
    pub cluster_id: String,
    /// The events, oldest first.
    pub events: Vec<v1::Event>,
    /// The incidents to which the events belong, and those whose end a mail reports.
    pub incidents: Vec<v1::Incident>,
    /// How many events left the event log before they could be sent.
    pub dropped: u64,
}

impl Notice {
    pub(crate) fn is_test(&self) -> bool {
        self.events.is_empty() && self.incidents.is_empty() && self.dropped == 0
    }

    /// A one-line summary that quotes the most severe event, or the first of several equally severe ones.
    pub(crate) fn summary(&self) -> String {
        let first = |level: &str| self.events.iter().find(|event| event.level == level);
        let quote = match first("error").or(first("warn")).or(self.events.first()) {
            Some(event) => {
                let quote =
                    format!("{}: {}", event.level, shorten(&text(event), SUMMARY_CHARS_MAX));
                match self.events.len() - 1 {
                    0 => quote,
                    more => format!("{quote} (and {more} more)"),
                }
            }
            None if self.is_test() => "test message".to_owned(),
            None => "events were dropped".to_owned(),
        };
        format!("[{}] {quote}", self.cluster)
    }

    /// A mail is about its first open incident, or else its first, unless it has an error that belongs to none.
    pub(crate) fn subject(&self) -> String {
        let has_other_error = self.events.iter().any(|it| it.incident == 0 && it.level == "error");
        let incident = self.incidents.iter().find(|it| it.ended_ms == 0).or(self.incidents.first());
        let (Some(incident), false) = (incident, has_other_error) else { return self.summary() };
        let state = if incident.ended_ms == 0 { incident.level.as_str() } else { "over" };
        let others = self.events.iter().filter(|it| it.incident == 0 && it.level != "info");
        let more = match self.incidents.len() - 1 + others.count() {
            0 => String::new(),
            more => format!(" (and {more} more)"),
        };
        format!("[{}] {state}: {}{more}", self.cluster, shorten(&incident.title, SUMMARY_CHARS_MAX))
    }

    /// A paragraph for each incident, and then the events.
    pub(crate) fn body(&self) -> String {
        let mut body = String::new();
        for it in &self.incidents {
            let when = match it.ended_ms {
                0 => format!("since {}", time(it.began_ms)),
                ended => format!("({} to {})", time(it.began_ms), time(ended)),
            };
            let text = shorten(&format!("{} {when}. {}", it.title, it.text), LINE_CHARS_MAX);
            body += &format!("{text}\nFor the timeline, run `bell incident show {}`.\n\n", it.id);
        }
        for line in self.lines(usize::MAX) {
            body += &format!("{line}\n");
        }
        body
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

fn time(at_ms: u64) -> jiff::Timestamp {
    let seconds = i64::try_from(at_ms / 1_000).unwrap_or_default();
    jiff::Timestamp::from_second(seconds).unwrap_or_default()
}

fn line(event: &v1::Event) -> String {
    format!("{} {} {}", time(event.at_ms), event.level, shorten(&text(event), LINE_CHARS_MAX))
}

/// An event's text after the VM and the node that it is about. A list of events has columns for those, so the text may
/// name neither. The VM is always named, because a name such as `backup` can be in the text by chance.
fn text(event: &v1::Event) -> String {
    let v1::Event { vm, node, text, .. } = event;
    let mut words = text.split(|it: char| it.is_whitespace() || ",;:()".contains(it));
    let lacks_node = !node.is_empty() && !words.any(|word| word == node.as_str());
    match (vm.as_str(), lacks_node) {
        ("", false) => text.clone(),
        ("", true) => format!("node {node}: {text}"),
        (vm, false) => format!("VM {vm}: {text}"),
        (vm, true) => format!("VM {vm}, node {node}: {text}"),
    }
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
            ..Notice::default()
        }
    }

    #[test]
    fn the_summary_and_each_line_name_the_vm_and_the_node() {
        for (vm, node, text, expected) in [
            ("web", "", "start failed", "VM web: start failed"),
            ("web", "n1", "start failed on n10", "VM web, node n1: start failed on n10"),
            ("", "n1", "the watchdog is off", "node n1: the watchdog is off"),
            ("", "n1", "n1 is unreachable", "n1 is unreachable"),
        ] {
            let mut notice = notice(&[("error", text)]);
            (notice.events[0].vm, notice.events[0].node) = (vm.into(), node.into());
            assert_eq!(notice.summary(), format!("[lab] error: {expected}"));
            assert_eq!(notice.lines(1), [format!("1970-01-01T00:00:00Z error {expected}")]);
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
