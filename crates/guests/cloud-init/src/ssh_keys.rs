//! Parses public SSH keys, in OpenSSH's format and in that of RFC 4716.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

const BLOCK_BEGIN: &str = "---- BEGIN SSH2 PUBLIC KEY ----";
const BLOCK_END: &str = "---- END SSH2 PUBLIC KEY ----";
/// The `authorized_keys` options of sshd(8), without the prefix `no-`. sshd ignores a key that is preceded by anything
/// other than these options.
const OPTIONS: [&str; 17] = [
    "agent-forwarding",
    "cert-authority",
    "command",
    "environment",
    "expiry-time",
    "from",
    "permitlisten",
    "permitopen",
    "port-forwarding",
    "principals",
    "pty",
    "restrict",
    "touch-required",
    "tunnel",
    "user-rc",
    "verify-required",
    "x11-forwarding",
];
/// Invisible characters that come with text from web pages and chats.
const INVISIBLE: [char; 7] =
    ['\u{ad}', '\u{200b}', '\u{200c}', '\u{200e}', '\u{200f}', '\u{2060}', '\u{feff}'];
const QUOTES: [char; 7] = ['"', '\'', '`', '“', '”', '‘', '’'];

pub fn has_private_key(text: &str) -> bool {
    text.lines().map(str::trim).any(|line| {
        (line.starts_with("----") && line.contains("PRIVATE KEY"))
            || line.starts_with("PuTTY-User-Key-File")
    })
}

/// Returns each key as a line for `authorized_keys`. An input line that is neither a single key nor a comment yields an
/// error with its line number.
pub fn parse(text: &str) -> Vec<Result<String, usize>> {
    let text =
        text.replace(INVISIBLE, "").replace(|it: char| it.is_whitespace() && it != '\n', " ");
    let mut keys = Vec::new();
    let mut lines = text.lines().map(str::trim).zip(1_usize..);
    while let Some((line, number)) = lines.next() {
        if line == BLOCK_BEGIN {
            let block = lines.by_ref().map(|(line, _)| line).take_while(|line| *line != BLOCK_END);
            keys.push(from_block(block).ok_or(number));
        } else if !line.is_empty() && !line.starts_with('#') {
            keys.push(from_line(without_list_syntax(line)).ok_or(number));
        }
    }
    keys
}

/// Whether every key in the text works as it is written, without the clean-up that [`parse`] applies.
pub(crate) fn is_clean(text: &str) -> bool {
    // Compare only the first two words, because the comment after them may hold anything.
    let is_unchanged = |key: &String, line: &str| {
        key.split_ascii_whitespace().take(2).eq(line.split_ascii_whitespace().take(2))
    };
    text.lines().all(|line| {
        parse(line).iter().all(|key| key.as_ref().is_ok_and(|key| is_unchanged(key, line)))
    })
}

/// Strips list markers and quotes, because keys are often copied out of a list in YAML, JSON or Markdown.
fn without_list_syntax(line: &str) -> &str {
    let item = line.strip_prefix(['-', '*', '•']).unwrap_or(line).trim_start();
    let quoted = item.trim_end_matches(',').strip_prefix(QUOTES);
    quoted.and_then(|rest| rest.strip_suffix(QUOTES)).map_or(item, str::trim)
}

/// Accepts `[OPTIONS] TYPE BASE64 [COMMENT]`. The options restrict the key, so they are kept.
fn from_line(line: &str) -> Option<String> {
    let words = split_unquoted(line, ' ');
    let has_options = words.first().is_some_and(|first| are_options(first));
    let [kind, blob, ..] = words[usize::from(has_options)..] else { return None };
    // Refuse a line with two keys, because the second key would be read as a comment. `cat` produces such a line if the
    // first file does not end in a line feed.
    let is_alone = line.split(' ').filter(|word| key_type(word).is_some()).count() == 1;
    if key_type(blob)? != kind || !is_alone {
        return None;
    }
    Some(words.join(" "))
}

fn are_options(word: &str) -> bool {
    split_unquoted(word, ',').iter().all(|option| {
        let name = option.split('=').next().unwrap_or_default().to_ascii_lowercase();
        OPTIONS.contains(&name.trim_start_matches("no-"))
    })
}

/// The non-empty parts between the separators that are outside of double quotes.
fn split_unquoted(text: &str, separator: char) -> Vec<&str> {
    let (mut is_quoted, mut previous) = (false, separator);
    let parts = text.split(|it| {
        is_quoted ^= it == '"' && previous != '\\';
        previous = it;
        it == separator && !is_quoted
    });
    parts.filter(|part| !part.is_empty()).collect()
}

/// Converts the lines inside an RFC 4716 block to an OpenSSH key. A header line has a colon, and continues after a
/// backslash.
fn from_block<'a>(lines: impl Iterator<Item = &'a str>) -> Option<String> {
    let (mut body, mut continues) = (String::new(), false);
    for line in lines {
        if continues || line.contains(':') {
            continues = line.ends_with('\\');
        } else {
            body.push_str(line);
        }
    }
    Some(format!("{} {body}", key_type(&body)?))
}

/// The type of a base64-encoded key; `None` if the key is incomplete. A key is a series of length-prefixed fields, and
/// the first field is the type (RFC 4253, 6.6).
fn key_type(base64: &str) -> Option<String> {
    let blob = STANDARD.decode(base64).ok()?;
    let (mut fields, mut rest) = (Vec::new(), blob.as_slice());
    while !rest.is_empty() {
        let (length, tail) = rest.split_first_chunk::<4>()?;
        let (field, tail) = tail.split_at_checked(u32::from_be_bytes(*length).try_into().ok()?)?;
        fields.push(field);
        rest = tail;
    }
    let kind =
        fields.first().filter(|kind| fields.len() > 1 && kind.iter().all(u8::is_ascii_graphic))?;
    String::from_utf8(kind.to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOB: &str = "AAAAC3NzaC1lZDI1NTE5AAAAIAEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB";

    #[test]
    fn openssh_and_rfc_4716_formats_parse_to_the_same_key() {
        let key = format!("ssh-ed25519 {BLOB}");
        let restricted =
            format!("from=\"10.0.0.1,::1\",no-pty,command=\"a  \\\" b\" {key} me@host");
        let (head, tail) = BLOB.split_at(30);
        let text = format!(
            "# team\n\n{restricted}\n{BLOCK_BEGIN}\nComment: \"a\\\nb\"\n{head}\n{tail}\n{BLOCK_END}\n{key}"
        );
        assert_eq!(parse(&text), [restricted, key.clone(), key].map(Ok));
    }

    #[test]
    fn a_pasted_key_is_cleaned() {
        let key = format!("ssh-ed25519 {BLOB} me@host");
        for pasted in [
            key.replace(' ', "\u{a0}"),
            key.replace(' ', " \t"),
            key.replace("AAAAC", "\u{200b}AAAAC"),
            format!("\u{feff}{key}\r"),
            format!("  - {key}"),
            format!("- '{key}'"),
            format!("\"{key}\","),
        ] {
            assert_eq!(parse(&pasted), [Ok(key.clone())], "{pasted:?}");
        }
    }

    #[test]
    fn a_damaged_key_is_refused_with_its_line() {
        let key = format!("ssh-ed25519 {BLOB}");
        for damaged in [
            format!("ssh-ed25519 {}", &BLOB[..64]),
            format!("ssh-rsa {BLOB}"),
            BLOB.into(),
            format!("host.example {key}"),
            format!("my key: {key}"),
            format!("{key} me@host{key}"),
            "-".into(),
        ] {
            assert_eq!(parse(&format!("\n{damaged}\n")), [Err(2)], "{damaged}");
        }
    }
}
