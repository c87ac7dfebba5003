//! A minimal Rust source scanner that lists the paths used in a file.
//!
//! It understands comments, strings, and `use` trees with braces, which is enough to parse
//! `use std::{collections::BTreeMap, time::{Duration, Instant}}`.

/// Returns all Rust paths in `source` whose first segment is `first`. Braces are expanded, so `std::{fs, io}` yields
/// `std::fs` and `std::io`.
pub fn paths(source: &str, first: &str) -> Vec<String> {
    let code = without_comments_and_strings(source);
    let start = format!("{first}::");
    let mut found = Vec::new();
    for (at, _) in code.match_indices(&start) {
        // Skip `mystd::`, which is another name, and `my::std::`, which starts with another module. Accept `::std::`,
        // which is the same path.
        let before = code[..at].strip_suffix("::").unwrap_or(&code[..at]);
        if !before.ends_with(is_name) {
            expand(&code[at + start.len()..], first, &mut found);
        }
    }
    found
}

fn is_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Parses the rest of a path, or a `use` tree in braces, and adds each complete path to `found`. Returns the remaining
/// text.
fn expand<'a>(rest: &'a str, prefix: &str, found: &mut Vec<String>) -> &'a str {
    let rest = rest.trim_start();
    if let Some(inside) = rest.strip_prefix('{') {
        return expand_tree(inside, prefix, found);
    }
    let end = rest.find(|c| !is_name(c)).unwrap_or(rest.len());
    let (name, after) = rest.split_at(end);
    let path = format!("{prefix}::{name}");
    match after.trim_start().strip_prefix("::") {
        Some(deeper) if !name.is_empty() => expand(deeper, &path, found),
        _ => {
            found.push(path);
            after
        }
    }
}

fn expand_tree<'a>(mut rest: &'a str, prefix: &str, found: &mut Vec<String>) -> &'a str {
    loop {
        rest = rest.trim_start();
        if let Some(after) = rest.strip_prefix('}') {
            return after;
        }
        rest = expand(rest, prefix, found);
        // Skip to the next comma. Only a rename, such as `as Alias`, can stand between an imported name and that comma.
        let Some(end) = rest.find([',', '}']) else { return "" };
        rest = rest[end..].strip_prefix(',').unwrap_or(&rest[end..]);
    }
}

/// Replaces comments and strings with blanks.
pub fn without_comments_and_strings(source: &str) -> String {
    let mut code = String::with_capacity(source.len());
    let mut rest = source;
    while let Some(c) = rest.chars().next() {
        let skip = skipped(rest);
        match skip {
            0 => {
                code.push(c);
                rest = &rest[c.len_utf8()..];
            }
            length => {
                code.push(' ');
                rest = &rest[length.min(rest.len())..];
            }
        }
    }
    code
}

/// The length in bytes of the comment or string at the start of `rest`, or 0 if there is none.
fn skipped(rest: &str) -> usize {
    if rest.starts_with("//") {
        return rest.find('\n').unwrap_or(rest.len());
    }
    if rest.starts_with("/*") {
        return rest.find("*/").map_or(rest.len(), |end| end + 2);
    }
    if let Some(raw) = rest.strip_prefix("r#\"") {
        return raw.find("\"#").map_or(rest.len(), |end| end + 5);
    }
    // Skip the character literal `'"'`, whose quotation mark does not start a string.
    if rest.starts_with("'\"'") {
        return 3;
    }
    if rest.starts_with("'\\\"'") {
        return 4;
    }
    let Some(text) = rest.strip_prefix('"') else { return 0 };
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            '"' if !escaped => return at + 2,
            '\\' => escaped = !escaped,
            _ => escaped = false,
        }
    }
    rest.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn braces_are_expanded() {
        let source = "use std::{fs, io::{self, Read as R}, time::{Duration, Instant}};\nlet x = std::net::TcpStream::connect();";
        let expected = [
            "std::fs",
            "std::io::self",
            "std::io::Read",
            "std::time::Duration",
            "std::time::Instant",
            "std::net::TcpStream::connect",
        ];
        assert_eq!(paths(source, "std"), expected);
    }

    #[test]
    fn comments_and_strings_are_ignored() {
        let source = "// std::fs\n/* std::net */ let s = \"std::fs \\\" std::net\"; let c = '\"'; mystd::fs; my::std::fs; r#\"std::fs\"#";
        assert_eq!(paths(source, "std"), Vec::<String>::new());
        assert_eq!(paths("::std::fs::read()", "std"), ["std::fs::read"]);
    }

    #[test]
    fn truncated_source_is_tolerated() {
        for source in ["use std::{", "use std::", "std::{fs, {net", "\"", "/*"] {
            paths(source, "std");
        }
    }
}
