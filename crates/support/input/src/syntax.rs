//! Parses TOML and JSON, with errors of one short line.

use std::fmt;

use bellwether_types::text::{excerpt, shorten};
use serde::de::{DeserializeOwned, IgnoredAny};

/// The length limit for the part of a parser's message before ", expected ". That part can quote text from the file.
const FOUND_CHARS_MAX: usize = 120;
/// The most characters that are shown of a parser's list of expected values.
const EXPECTED_CHARS_MAX: usize = 600;
const NO_BREAK_SPACE: char = '\u{a0}';

/// A file has wrong syntax, an unknown key or a value of the wrong type.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SyntaxError {
    /// Line and column, from 1.
    position: Option<(usize, usize)>,
    message: String,
    /// An excerpt of the line; `None` if it is not to be shown.
    line: Option<String>,
}

impl SyntaxError {
    fn new(text: &str, position: Option<(usize, usize)>, message: &str) -> Self {
        // serde quotes the offending key or value in full, and then lists what it expected.
        let (found, expected) =
            message.split_at(message.rfind(", expected ").unwrap_or(message.len()));
        // A long list of keys fits without its quotes.
        let is_long = expected.len() > EXPECTED_CHARS_MAX;
        let expected = if is_long { expected.replace('`', "") } else { expected.into() };
        let message = shorten(found, FOUND_CHARS_MAX) + &shorten(&expected, EXPECTED_CHARS_MAX);
        let line = position.and_then(|(line, _)| text.lines().nth(line.checked_sub(1)?));
        // Text copied from a web page can have no-break spaces, which look like spaces and are invalid.
        let line = line.unwrap_or_default().replace(NO_BREAK_SPACE, r"\u00a0");
        // Do not quote a line with a URL that may hold a password.
        let may_hold_password = line.contains("://") && line.contains('@');
        let line = line.trim();
        let line = if may_hold_password || line.is_empty() { None } else { Some(excerpt(line)) };
        Self { position, message, line }
    }

    /// Leaves out the excerpt of the line, for a file that holds secrets.
    #[must_use]
    pub fn without_line(self) -> Self {
        Self { line: None, ..self }
    }
}

impl fmt::Display for SyntaxError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((line, column)) = self.position {
            write!(f, "line {line}, column {column}: ")?;
        }
        f.write_str(&self.message)?;
        match &self.line {
            None => Ok(()),
            Some(line) => write!(f, "; the line is `{line}`"),
        }
    }
}

impl std::error::Error for SyntaxError {}

/// Parses a TOML document.
pub fn from_toml<T: DeserializeOwned>(text: &str) -> Result<T, SyntaxError> {
    toml::from_str(text).map_err(|error| {
        if let Some(error) = misplaced_no_break_space(text, toml_problem) {
            return error;
        }
        // An error about the document as a whole, such as a missing key, has an empty span at its start.
        let span = error.span().filter(|span| span.end > 0);
        let position = span.and_then(|span| text.get(..span.start)).map(position_after);
        SyntaxError::new(text, position, error.message().trim_end())
    })
}

/// Parses a JSON document.
pub fn from_json<T: DeserializeOwned>(text: &str) -> Result<T, SyntaxError> {
    serde_json::from_str(text).map_err(|error| {
        if let Some(error) = misplaced_no_break_space(text, json_problem) {
            return error;
        }
        let (line, column) = (error.line(), error.column());
        let message = error.to_string();
        let suffix = format!(" at line {line} column {column}");
        let position = (line > 0).then_some((line, column.max(1)));
        SyntaxError::new(text, position, message.strip_suffix(&suffix).unwrap_or(&message))
    })
}

fn toml_problem(text: &str) -> Option<String> {
    let error = toml::from_str::<IgnoredAny>(text).err()?;
    Some(format!("{:?}: {}", error.span(), error.message()))
}

fn json_problem(text: &str) -> Option<String> {
    serde_json::from_str::<IgnoredAny>(text).err().map(|error| error.to_string())
}

/// Reports the first no-break space that breaks the syntax. Those in strings and comments are valid, and the parser may
/// blame a later line, so this searches for the first one that changes what `problem_of` finds.
fn misplaced_no_break_space(
    text: &str,
    problem_of: fn(&str) -> Option<String>,
) -> Option<SyntaxError> {
    let problem_if_replaced_from = |offset: usize| {
        let (kept, rest) = text.split_at(offset);
        // Two spaces have as many bytes, so the position of another error stays the same.
        problem_of(&format!("{kept}{}", rest.replace(NO_BREAK_SPACE, "  ")))
    };
    let offsets: Vec<usize> = text.match_indices(NO_BREAK_SPACE).map(|it| it.0).collect();
    let other_problem = problem_if_replaced_from(*offsets.first()?);
    let harmless = offsets.partition_point(|offset| {
        problem_if_replaced_from(offset + NO_BREAK_SPACE.len_utf8()) == other_problem
    });
    let position = position_after(&text[..*offsets.get(harmless)?]);
    let message = "invalid no-break space (U+00A0), as in text copied from a web page; replace each with an \
                   ordinary space";
    Some(SyntaxError::new(text, Some(position), message))
}

/// Line and column of the character that follows this text.
fn position_after(before: &str) -> (usize, usize) {
    let last_line = before.rsplit('\n').next().unwrap_or_default();
    (before.matches('\n').count() + 1, last_line.chars().count() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(serde::Deserialize, PartialEq, Debug)]
    #[serde(deny_unknown_fields)]
    struct Settings {
        vcpus: u32,
    }

    #[test]
    fn an_error_has_the_position_the_cause_and_the_line() {
        assert_eq!(from_toml("vcpus = 2"), Ok(Settings { vcpus: 2 }));
        let error = from_toml::<Settings>("# ä\nvcpus = 'two'\n").unwrap_err();
        let cause = "invalid type: string \"two\", expected u32";
        assert_eq!(
            error.to_string(),
            format!("line 2, column 9: {cause}; the line is `vcpus = 'two'`")
        );
        assert_eq!(error.without_line().to_string(), format!("line 2, column 9: {cause}"));
        let error = from_json::<Settings>("{\n  \"vcpus\": \"two\"\n}").unwrap_err().to_string();
        assert!(error.starts_with("line 2, column "), "{error}");
        assert!(error.ends_with(&format!("{cause}; the line is `\"vcpus\": \"two\"`")), "{error}");
    }

    #[test]
    fn a_no_break_space_is_made_visible() {
        let error = from_toml::<Settings>("vcpus =\u{a0}2").unwrap_err().to_string();
        assert!(error.ends_with(r"`vcpus =\u00a02`"), "{error}");
    }

    #[test]
    fn a_misplaced_no_break_space_is_named_with_its_line_and_the_remedy() {
        let error_of = |text: &str| {
            from_toml::<Settings>(&text.replace('~', "\u{a0}")).unwrap_err().to_string()
        };
        for (text, position) in [
            ("vcpus~= 2", "line 1, column 6"),
            ("vcpus = 2~", "line 1, column 10"),
            ("# a~b\n~~vcpus =~2", "line 2, column 1"),
            ("a = ['b~c',~\n'd']", "line 1, column 12"),
        ] {
            let error = error_of(text);
            let start = format!("{position}: invalid no-break space (U+00A0)");
            assert!(error.starts_with(&start), "{error}");
            assert!(error.contains("; replace each with an ordinary space;"), "{error}");
        }
        for text in ["vcpus = 'a~b'", "vcpus = two # a~b"] {
            let error = error_of(text);
            assert!(!error.contains("U+00A0"), "{error}");
        }
        let error = from_json::<Settings>("{\n\u{a0}\"vcpus\": 2}").unwrap_err().to_string();
        assert!(error.starts_with("line 2, column 1: invalid no-break space"), "{error}");
    }

    #[test]
    fn a_long_key_or_value_is_truncated_in_the_error() {
        let long = "x y".repeat(300_000);
        for error in [
            from_toml::<Settings>(&format!("vcpus = '{long}'")),
            from_toml::<Settings>(&format!("'{long}' = 1")),
            from_toml::<Settings>(&format!("vcpus = {long}")),
            from_json::<Settings>(&format!("{{\"vcpus\": \"{long}\"}}")),
            from_json::<Settings>(&format!("{{\"{long}\": 1}}")),
        ] {
            let error = error.unwrap_err().to_string();
            assert!(error.len() < 400 && error.starts_with("line 1"), "{error:.400}");
        }
    }
}
