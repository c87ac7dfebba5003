//! The syntax of the environment variable `BELLWETHER_FAILPOINTS`.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

/// The action that a failpoint performs when it is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Kill,
    Hold(PathBuf),
    Error(String),
}

/// One `name=action` entry of `BELLWETHER_FAILPOINTS`, and how often its failpoint has been reached.
#[derive(Debug)]
pub(crate) struct Point {
    pub(crate) name: String,
    action: Action,
    only: Option<u64>,
    hits: AtomicU64,
}

impl Point {
    /// If this failpoint pauses the process (`hold:DIR`), the directory of the files through which the test controls
    /// the pause.
    #[cfg(debug_assertions)]
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        match &self.action {
            Action::Hold(dir) => Some(dir.clone()),
            Action::Kill | Action::Error(_) => None,
        }
    }

    /// Counts a hit of the failpoint, and returns its action. A failpoint with the suffix `@N` returns the action only
    /// on its Nth hit.
    pub(crate) fn fire(&self) -> Option<&Action> {
        let hit = self.hits.fetch_add(1, Ordering::Relaxed) + 1;
        self.only.is_none_or(|only| only == hit).then_some(&self.action)
    }
}

/// The parsed value of `BELLWETHER_FAILPOINTS`.
#[derive(Debug)]
pub(crate) enum Spec {
    /// The failpoints that were listed when the process started.
    Listed(Vec<Point>),
    /// All failpoints, controlled by the files in this directory at each hit.
    Directory(PathBuf),
}

/// A mistake in `BELLWETHER_FAILPOINTS`, with the part that has it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SpecError {
    #[error("`dir:{0}`: give an absolute directory")]
    RelativeDirectory(String),
    #[error("`{0}` is not `name=action`")]
    NoAction(String),
    #[error("`{0}` is not a name of letters, digits, `.`, `_` and `-`")]
    InvalidName(String),
    #[error("`@{0}`: the first hit is @1")]
    InvalidCount(String),
    #[error("`hold:{0}`: give an absolute directory")]
    RelativeHold(String),
    #[error("`{0}` is not kill, hold:DIR or error:TEXT")]
    UnknownAction(String),
}

/// Parses the whole value of `BELLWETHER_FAILPOINTS`.
pub(crate) fn parse(text: &str) -> Result<Spec, SpecError> {
    match text.strip_prefix("dir:") {
        Some(dir) if dir.starts_with('/') => Ok(Spec::Directory(dir.into())),
        Some(dir) => Err(SpecError::RelativeDirectory(dir.to_owned())),
        None => parse_list(text).map(Spec::Listed),
    }
}

/// Parses a list of failpoints. Empty entries are allowed, so that lists can be concatenated.
fn parse_list(text: &str) -> Result<Vec<Point>, SpecError> {
    text.split(';').map(str::trim).filter(|entry| !entry.is_empty()).map(parse_point).collect()
}

fn parse_point(entry: &str) -> Result<Point, SpecError> {
    let (name, rest) =
        entry.split_once('=').ok_or_else(|| SpecError::NoAction(entry.to_owned()))?;
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if name.is_empty() || name.starts_with('.') || !name.chars().all(fits) {
        return Err(SpecError::InvalidName(name.to_owned()));
    }
    let (action, only) = parse_count(rest)?;
    let action = parse_action(action)?;
    Ok(Point { name: name.to_owned(), action, only, hits: AtomicU64::new(0) })
}

/// Splits off a trailing `@N`. Only digits after the last `@` are a count, because a text or a path may contain an `@`.
fn parse_count(text: &str) -> Result<(&str, Option<u64>), SpecError> {
    let Some((action, count)) = text.rsplit_once('@') else {
        return Ok((text, None));
    };
    if count.is_empty() || !count.bytes().all(|b| b.is_ascii_digit()) {
        return Ok((text, None));
    }
    match count.parse() {
        Ok(count) if count > 0 => Ok((action, Some(count))),
        _ => Err(SpecError::InvalidCount(count.to_owned())),
    }
}

fn parse_action(text: &str) -> Result<Action, SpecError> {
    match text.split_once(':') {
        None if text == "kill" => Ok(Action::Kill),
        Some(("hold", dir)) if dir.starts_with('/') => Ok(Action::Hold(dir.into())),
        Some(("hold", dir)) => Err(SpecError::RelativeHold(dir.to_owned())),
        Some(("error", text)) if !text.is_empty() => Ok(Action::Error(text.to_owned())),
        _ => Err(SpecError::UnknownAction(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn kill_hold_and_error_actions_are_parsed() {
        let points = parse_list("a=kill; b.c-d_e=hold:/x@y ;f=error:no space@2;").unwrap();
        let read: Vec<_> = points.iter().map(|p| (p.name.as_str(), &p.action, p.only)).collect();
        let expected = [
            ("a", &Action::Kill, None),
            ("b.c-d_e", &Action::Hold("/x@y".into()), None),
            ("f", &Action::Error("no space".into()), Some(2)),
        ];
        assert_eq!(read, expected);
    }

    #[test]
    fn a_spec_is_parsed_as_a_directory_or_a_list_of_failpoints() {
        assert!(matches!(parse("dir:/x").unwrap(), Spec::Directory(dir) if dir == Path::new("/x")));
        assert!(matches!(parse("a=kill").unwrap(), Spec::Listed(points) if points.len() == 1));
    }

    #[test]
    fn a_failpoint_with_a_count_fires_only_at_that_hit() {
        let points = parse_list("a=kill@2").unwrap();
        let fired: Vec<bool> = (0..4).map(|_| points[0].fire().is_some()).collect();
        assert_eq!(fired, [false, true, false, false]);
    }

    #[test]
    fn parse_errors_name_the_invalid_input() {
        for (text, part) in [
            ("a", "name=action"),
            ("=kill", "is not a name"),
            ("../a=kill", "is not a name"),
            ("a=kil", "is not kill"),
            ("a=kill@0", "the first hit"),
            ("a=hold:here", "absolute"),
            ("dir:here", "absolute"),
            ("a=error:", "is not kill"),
            ("a=kill@99999999999999999999", "the first hit"),
        ] {
            let refused = parse(text).unwrap_err().to_string();
            assert!(refused.contains(part), "{text}: {refused}");
        }
    }
}
