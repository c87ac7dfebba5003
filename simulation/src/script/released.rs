//! Keeps scenario files that were written for release 0.1 working, although the log has been reworded.
//!
//! `expect log` also matches each line as release 0.1 would have worded it. If a scenario file contains a log that
//! release 0.1 recorded, that log's times and wording are not compared. Each VM must still run on the recorded nodes,
//! in the recorded order.

/// Maps phrases of the current log to their wording in release 0.1, one per line: `|CURRENT| <= |RELEASED|`. `{}`
/// stands for any text without parentheses, and `$` for the end of the line.
const PHRASES: &str = include_str!("released-wording.txt");

/// Whether release 0.1 recorded this log. The first line of such a log names the leader.
pub fn is_released_log(log: &[String]) -> bool {
    log.first().is_some_and(|line| line.ends_with(" leads"))
}

/// Whether release 0.2 recorded this log, and the log includes a rolling maintenance. That release began a host's
/// maintenance command before the last migration had ended, so all later times differ from those of this version.
pub fn has_released_maintenance(log: &[String]) -> bool {
    log.iter().any(|line| line.contains("s  host     ") && !line.ends_with(", and has no VMs"))
}

/// Finds the first VM start in `recorded` that `log` does not repeat. Returns its index in `recorded`, and the start
/// that `log` has instead.
pub fn first_difference<'a>(
    recorded: &[String],
    log: &'a [String],
) -> Option<(usize, Option<&'a String>)> {
    let mut unmatched: Vec<_> = log.iter().filter_map(|line| Some((run_of(line)?, line))).collect();
    let mut runs = recorded.iter().enumerate().filter_map(|(at, line)| Some((at, run_of(line)?)));
    runs.find_map(|(at, run)| {
        let next = unmatched.iter().position(|((vm, _), _)| *vm == run.0);
        match next.map(|position| unmatched.remove(position)) {
            Some((same, _)) if same == run => None,
            other => Some((at, other.map(|(_, line)| line))),
        }
    })
}

/// The VM and the node, if the line says that a VM has started to run there.
fn run_of(line: &str) -> Option<(&str, &str)> {
    let (_, event) = line.split_once(" cluster  VM ")?;
    let (vm, rest) = event.split_once(" runs on ")?;
    Some((vm, rest.split_once(", epoch ")?.0))
}

/// A line of the log as release 0.1 worded it.
pub fn worded(line: &str) -> String {
    let phrases = PHRASES.lines().filter_map(|phrase| phrase.split_once(" <= "));
    let worded = phrases.fold(format!("{line}$"), |line, (current, released)| {
        replace_all(&line, current.trim_matches('|'), released.trim_matches('|'))
    });
    worded.trim_end_matches('$').to_owned()
}

fn replace_all(text: &str, pattern: &str, replacement: &str) -> String {
    let (mut result, mut rest) = (String::new(), text);
    while let Some(next) = rest.chars().next() {
        let Some((values, after)) = match_start(rest, pattern) else {
            result.push(next);
            rest = &rest[next.len_utf8()..];
            continue;
        };
        let values = values.into_iter().chain([""]);
        result.extend(replacement.split("{}").zip(values).flat_map(|(part, value)| [part, value]));
        rest = after;
    }
    result
}

/// If `text` begins with the pattern, returns the value of each `{}` and the remaining text.
fn match_start<'a>(text: &'a str, pattern: &str) -> Option<(Vec<&'a str>, &'a str)> {
    let mut parts = pattern.split("{}");
    let mut rest = text.strip_prefix(parts.next()?)?;
    let mut values = Vec::new();
    for part in parts {
        let (value, after) = rest.split_once(part).filter(|(it, _)| !it.contains(['(', ')']))?;
        values.push(value);
        rest = after;
    }
    Some((values, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_occurrence_is_replaced_and_keeps_its_values() {
        let text = "n1 (busy), n2 (2 vCPUs free), n3 (1 vCPUs free)";
        let replaced = replace_all(text, " ({} vCPUs free)", " has {} left");
        assert_eq!(replaced, "n1 (busy), n2 has 2 left, n3 has 1 left");
    }

    #[test]
    fn a_released_log_differs_if_a_vm_runs_elsewhere_or_not_at_all() {
        let log = |nodes: &[&str]| -> Vec<String> {
            nodes
                .iter()
                .map(|node| format!("1.0s  cluster  VM web runs on {node}, epoch 2"))
                .collect()
        };
        let (recorded, other) = (log(&["n2", "n1"]), log(&["n2", "n3"]));
        assert_eq!(first_difference(&recorded, &recorded), None);
        assert_eq!(first_difference(&recorded, &other), Some((1, Some(&other[1]))));
        assert_eq!(first_difference(&recorded, &other[..1]), Some((1, None)));
    }

    #[test]
    fn every_phrase_has_text_at_both_ends_and_as_many_values_as_its_replacement() {
        for line in PHRASES.lines() {
            let (current, released) = line.split_once(" <= ").expect(line);
            assert_eq!(current.matches("{}").count(), released.matches("{}").count(), "{line}");
            assert!(!current.starts_with("{}") && !current.ends_with("{}"), "{line}");
        }
    }
}
