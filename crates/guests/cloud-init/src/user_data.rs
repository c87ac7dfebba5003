//! Finds user data that cloud-init would ignore.

use std::collections::BTreeSet;

use saphyr_parser::{Event, Parser, ScalarStyle};

use crate::ssh_keys;

pub const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const CLOUD_CONFIG: &str = "#cloud-config";
/// The prefixes by which cloud-init recognises the formats of user data (its `INCLUSION_TYPES_MAP`).
const HEADERS: [&str; 6] =
    [CLOUD_CONFIG, "#!", "#include", "#cloud-boothook", "#part-handler", "## template: jinja"];
/// cloud-init looks for the header of a MIME archive in this many bytes.
const MIME_SEARCH_BYTES: usize = 4096;

/// Returns a warning if the user data probably has a mistake. It is only a warning, because only the guest's cloud-init
/// can tell for certain.
pub fn warning(data: &[u8]) -> Option<String> {
    let start = String::from_utf8_lossy(&data[..data.len().min(MIME_SEARCH_BYTES)]).to_lowercase();
    if data.is_empty() || data.starts_with(GZIP_MAGIC) || start.contains("mime-version:") {
        return None;
    }
    let start = start.trim_start();
    if !HEADERS.iter().any(|header| start.starts_with(header)) {
        return Some(
            "The user data does not begin with #cloud-config, #! or another header that cloud-init knows, so the \
             guest will ignore it."
                .into(),
        );
    }
    // `#cloud-config-archive` and `#cloud-config-jsonp` are other formats.
    start.strip_prefix(CLOUD_CONFIG).filter(|rest| !rest.starts_with('-'))?;
    let text = String::from_utf8_lossy(data);
    if let Some((line, problem)) = first_problem(&text) {
        return Some(format!(
            "The user data is not a valid cloud-config, so the guest may ignore all of it: line {line}: {problem}."
        ));
    }
    let line = first_damaged_key(&text)?;
    Some(format!(
        "The SSH key in line {line} of the user data is incomplete or has stray characters, such as a no-break \
         space, so it may allow no login."
    ))
}

/// Finds the first unusable key in an `ssh_authorized_keys` list, and returns its line number.
fn first_damaged_key(text: &str) -> Option<usize> {
    let (mut follows_name, mut is_in_list) = (false, false);
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        if let Event::Scalar(value, ..) = event {
            if is_in_list && !ssh_keys::is_clean(&value) {
                return Some(span.start.line());
            }
            follows_name = value.replace('-', "_") == "ssh_authorized_keys";
        } else {
            is_in_list = follows_name && matches!(event, Event::SequenceStart(..));
            follows_name = false;
        }
    }
    None
}

fn first_problem(text: &str) -> Option<(usize, String)> {
    // Check this separately, because a line with a no-break space is often valid YAML with another meaning.
    let has_no_break_space = |line: &str| {
        let line = line.trim_start_matches([' ', '-']);
        line.starts_with('\u{a0}')
            || line.split(' ').next().is_some_and(|it| it.contains(":\u{a0}"))
    };
    if let Some(index) = text.lines().position(has_no_break_space) {
        return Some((index + 1, "a no-break space stands in place of a space".into()));
    }
    let (mut documents, mut is_at_top, mut is_first_key, mut first) = (0, false, false, None);
    for event in Parser::new_from_str(text) {
        let (event, span) = match event {
            Ok(event) => event,
            Err(error) => return Some((error.marker().line(), error.info().to_owned())),
        };
        let problem = match event {
            Event::DocumentStart(_) if documents > 0 => Some("a second YAML document begins"),
            Event::Scalar(ref value, ..) if value.is_empty() || value == "~" => None,
            Event::Scalar(..) | Event::SequenceStart(..) if is_at_top => {
                Some("expected `key: value` at the top level")
            }
            Event::MappingStart(..) if is_first_key => {
                Some("`{{` needs quotation marks, or `## template: jinja` as the first line")
            }
            _ => None,
        };
        is_first_key = matches!(event, Event::MappingStart(..));
        first = first.or(problem.map(|problem| (span.start.line(), problem.to_owned())));
        is_at_top = matches!(event, Event::DocumentStart(_));
        documents += usize::from(is_at_top);
    }
    first.or_else(|| Some((first_stray_tab(text)?, "a tab stands in place of a space".into())))
}

/// Finds the first line with a tab that cloud-init would refuse. YAML allows a tab between words, but cloud-init's
/// PyYAML allows it only in comments, and in quoted and block scalars.
fn first_stray_tab(text: &str) -> Option<usize> {
    let mut literal_lines = BTreeSet::new();
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        if matches!(event, Event::Scalar(_, style, ..) if style != ScalarStyle::Plain) {
            literal_lines.extend(span.start.line()..=span.end.line());
        }
    }
    let has_tab = |line: &str| line.split('#').next().is_some_and(|code| code.contains('\t'));
    let mut lines = text.lines().zip(1..);
    lines.find(|(line, number)| has_tab(line) && !literal_lines.contains(number)).map(|it| it.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistake_in_a_cloud_config_is_reported_with_its_line() {
        for (body, line) in [
            ("users:\n  - name: a\n   shell: sh\n", 4),
            ("packages:\n\t- nginx\n", 3),
            ("password: a: SECRET\n", 2),
            ("users:\n\u{a0}\u{a0}name: a\n", 3),
            ("a: 1\nb:\u{a0}2\n", 3),
            ("a: *nowhere\n", 2),
            ("a: 1\nb: c\t\n", 3),
            ("hostname: {{ name }}\n", 2),
            ("- a\n", 2),
            ("a: 1\n---\nb: 2\n", 3),
        ] {
            let reported = warning(format!("#cloud-config\n{body}").as_bytes()).unwrap_or_default();
            assert!(reported.contains(&format!("line {line}:")), "{body}: {reported}");
            assert!(!reported.contains("SECRET"), "{reported}");
        }
    }

    #[test]
    fn a_damaged_key_in_a_cloud_config_is_reported_with_its_line() {
        let key =
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB";
        let warning_for = |second: &str| {
            let list = format!("  - {key}\n  - {second}\n");
            let text =
                format!("#cloud-config\nusers:\n- ssh_authorized_keys:\n{list}  groups: [adm]\n");
            warning(text.as_bytes())
        };
        assert_eq!(warning_for(&format!("'{key}  me\u{a0}too'")), None);
        for damaged in [key.replace(' ', "\u{a0}"), format!("“{key}”"), key[..60].to_owned()] {
            assert!(warning_for(&damaged).unwrap().contains("key in line 5 "), "{damaged}");
        }
    }

    #[test]
    fn valid_user_data_and_other_formats_pass() {
        for data in [
            "",
            "#cloud-config\n",
            "#cloud-config\n---\n",
            "#cloud-config\r\n---\r\nruncmd:\r\n- [ls, -l]\r\n- |\r\n  a: b: c\r\n",
            "#cloud-config\npackages: [\n  nginx,\n  git\n]\n",
            "#cloud-config\n#\tnote\na: 'b\tc'\nd: |\n  e:\n  \tf\n",
            "#cloud-config-archive\n- type: text/cloud-config\n",
            "## template: jinja\n#cloud-config\n{% if a %}\n",
            "#!/bin/sh\na: b: c\n",
        ] {
            assert_eq!(warning(data.as_bytes()), None, "{data}");
        }
    }
}
