//! `bell simulate FILE`: runs a scenario in the simulator, without a cluster.

use std::path::Path;

use bellwether_input::read_text;
use bellwether_simulation::script::{Played, Script};
use bellwether_types::text::shorten;
use serde_json::{Value, json};

use super::Session;
use crate::exit::{Exit, Failure};

/// The maximum number of characters that an error quotes from a line of the file.
const QUOTE_CHARS_MAX: usize = 300;

pub fn run(session: &Session<'_>, path: &Path) -> Result<(), Failure> {
    let script = Script::parse(&read(path)?).map_err(|error| {
        Failure::usage(format!("{}: {error}", path.display()))
            .remedy("docs/reference/scenarios.md describes the format; `bell simulate --help` has an example")
    })?;
    let played = script.play();
    let shown = session.output.result(&result(&script, &played), || text(&script, &played));
    if script.expectations.is_empty() && script.recorded.is_none() {
        session.output.warning(
            "The scenario has no expectation, so its outcome was not checked; add a line such as \
             `expect web runs on n2 by 40s`.",
        );
    }
    verdict(&script, &played).map_or(shown, Err)
}

fn read(path: &Path) -> Result<String, Failure> {
    read_text(path).map_err(|error| {
        Failure::new(Exit::NotFound, format!("cannot read {}: {error}", path.display()))
    })
}

fn text(script: &Script, played: &Played) -> String {
    let mut lines = Vec::new();
    if !script.title.is_empty() {
        lines.push(script.title.clone());
        lines.push(String::new());
    }
    lines.extend(played.log.iter().cloned());
    let met = script.expectations.len() - played.unmet.len();
    if met > 0 {
        lines.push(String::new());
        lines.push(format!("{met} of {} expectations are met", script.expectations.len()));
    }
    lines.join("\n")
}

/// Returns a failure if the run violated an invariant, or did not match the scenario file's expectations or recorded
/// log.
fn verdict(script: &Script, played: &Played) -> Option<Failure> {
    if let Some(broken) = &played.broken {
        let message = format!("an invariant was violated, which is a bug in Bellwether: {broken}");
        return Some(Failure::new(Exit::Refused, message));
    }
    let quote = |text: &str| shorten(text, QUOTE_CHARS_MAX);
    let mut lines: Vec<String> = played
        .unmet
        .iter()
        .map(|unmet| {
            format!("line {}: `{}`: {}", unmet.line, quote(&unmet.expected), quote(&unmet.seen))
        })
        .collect();
    if let (Some(differs), Some(_)) = (&played.differs, &script.recorded) {
        let line = |line: &Option<String>| match line {
            Some(line) => format!("`{}`", quote(line.trim())),
            None => "nothing".to_owned(),
        };
        let recorded = line(&differs.recorded);
        let now = line(&differs.now);
        lines.push(format!("line {}: expected {recorded}, got {now}", differs.line));
    }
    let mut lines = lines.into_iter();
    let message = format!("the scenario failed: {}", lines.next()?);
    Some(Failure::new(Exit::Refused, message).details(lines))
}

fn result(script: &Script, played: &Played) -> Value {
    let expectation = |it: &bellwether_simulation::script::Expectation| {
        let unmet = played.unmet.iter().find(|unmet| unmet.line == it.line);
        json!({
            "line": it.line,
            "text": it.text,
            "met": unmet.is_none(),
            "seen": unmet.map(|unmet| unmet.seen.as_str()),
        })
    };
    let differs = played.differs.as_ref();
    json!({
        "title": script.title,
        "held": played.held(),
        "broken": played.broken,
        "expectations": script.expectations.iter().map(expectation).collect::<Vec<_>>(),
        "log": played.entries.iter().map(|entry| json!({
            "at_ms": entry.at_ms, "source": entry.source, "text": entry.text,
        })).collect::<Vec<_>>(),
        "log_differs_at_line": differs.map(|it| it.line),
        "virtual_ms": played.virtual_ms,
    })
}
