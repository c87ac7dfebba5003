//! User-supplied text in output: escaping, excerpts and shell quoting.
//!
//! Values are stored and sent exactly as they were given. These functions are for the place where a
//! value is shown to an operator or written to a log.

use std::ffi::OsStr;
use std::fmt::{self, Write};

/// The most characters of a value that an error message quotes.
pub const EXCERPT_CHARS_MAX: usize = 80;

/// Displays a value on one line, with control characters escaped. It does not allocate.
///
/// The escapes are those of JSON (`\n`, `\r`, `\t`, `\u001b`) and backslashes are left alone. Escaping
/// twice therefore changes nothing, and a compact JSON document keeps its exact value.
#[derive(Clone, Copy, Debug)]
pub struct Escaped<T>(pub T);

impl<T: fmt::Display> fmt::Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(EscapingWriter(f), "{}", self.0)
    }
}

struct EscapingWriter<'a, 'b>(&'a mut fmt::Formatter<'b>);

impl Write for EscapingWriter<'_, '_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        text.chars().try_for_each(|character| match character {
            '\n' => self.0.write_str("\\n"),
            '\r' => self.0.write_str("\\r"),
            '\t' => self.0.write_str("\\t"),
            _ if needs_escape(character) => write!(self.0, "\\u{:04x}", u32::from(character)),
            _ => self.0.write_char(character),
        })
    }
}

/// Whether a character can break a line, control a terminal, reorder text or hide in it.
pub fn needs_escape(character: char) -> bool {
    let is_separator = matches!(character, '\u{2028}' | '\u{2029}');
    let is_bidi_override = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let is_invisible = matches!(character, '\u{200b}' | '\u{feff}');
    character.is_control() || is_separator || is_bidi_override || is_invisible
}

/// The text on one line, with control characters escaped as by [`Escaped`].
pub fn escape(text: &str) -> String {
    Escaped(text).to_string()
}

/// A value for an error message: escaped, and shortened to [`EXCERPT_CHARS_MAX`] characters.
pub fn excerpt(text: &str) -> String {
    shorten(text, EXCERPT_CHARS_MAX)
}

/// Escapes the text, and replaces its middle with a count if it has more than `chars_max` characters.
pub fn shorten(text: &str, chars_max: usize) -> String {
    let count = text.chars().count();
    if count <= chars_max {
        return escape(text);
    }
    let kept = chars_max / 2;
    let head: String = text.chars().take(kept).collect();
    let tail: String = text.chars().skip(count - kept).collect();
    format!("{}[... {} characters ...]{}", Escaped(head), count - 2 * kept, Escaped(tail))
}

/// Quotes a value so that a shell reads it as one word, for commands that are printed to be pasted.
///
/// A word with control characters or invalid UTF-8 is written as `$'...'`, which keeps it on one line.
pub fn shell_word(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref();
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-./,:=+@%".contains(&byte);
    match word.to_str().filter(|text| !text.contains(needs_escape)) {
        Some(text) if !text.is_empty() && text.bytes().all(is_plain) => text.to_owned(),
        Some(text) => format!("'{}'", text.replace('\'', r"'\''")),
        None => {
            // Use three octal digits. With `\x`, some shells would read a following digit as part of the escape.
            let spell = |byte: &u8| {
                if is_plain(*byte) {
                    char::from(*byte).to_string()
                } else {
                    format!("\\{byte:03o}")
                }
            };
            format!("$'{}'", word.as_encoded_bytes().iter().map(spell).collect::<String>())
        }
    }
}

/// Appends bytes to `key` that sort names whatever their case, and with numbers by their value. Different names get
/// different keys.
pub fn write_natural_key(name: &str, key: &mut Vec<u8>) {
    for run in name.as_bytes().chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit()) {
        if run.iter().all(u8::is_ascii_digit) {
            // Without leading zeros, the number with more digits is the larger one.
            let digits = &run[run.iter().take_while(|digit| **digit == b'0').count()..];
            key.extend([b'0', u8::try_from(digits.len()).unwrap_or(u8::MAX)]);
            key.extend(digits);
        } else {
            key.extend(run.iter().map(u8::to_ascii_lowercase));
        }
    }
    key.push(0);
    key.extend(name.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_other_text_is_kept() {
        assert_eq!(escape("a\nState  FAKE\r\t"), r"a\nState  FAKE\r\t");
        assert_eq!(escape("\x1b[2J\u{9b}\x7f\0"), r"\u001b[2J\u009b\u007f\u0000");
        assert_eq!(escape("a\u{2028}b\u{202e}c"), r"a\u2028b\u202ec");
        for kept in [r"C:\new", "Größe 日本語 🙂", r"a\nb"] {
            assert_eq!(escape(kept), kept);
        }
    }

    #[test]
    fn an_excerpt_keeps_both_ends_of_a_long_value() {
        assert_eq!(excerpt(&"ä".repeat(80)), "ä".repeat(80));
        assert_eq!(shorten("a\n34567z", 4), r"a\n[... 4 characters ...]7z");
        assert!(excerpt(&"ä".repeat(900_000)).chars().count() < 120);
    }

    #[test]
    fn shell_words_are_quoted_only_where_needed() {
        for (word, quoted) in [
            ("path=/srv/a,,b.raw,format=raw", "path=/srv/a,,b.raw,format=raw"),
            ("", "''"),
            ("/srv/my disk $HOME", "'/srv/my disk $HOME'"),
            ("it's", r"'it'\''s'"),
            ("~x", "'~x'"),
            ("a\n1'", r"$'a\0121\047'"),
        ] {
            assert_eq!(shell_word(word), quoted);
        }
    }
}
