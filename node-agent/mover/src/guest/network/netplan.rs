//! Reads netplan's files. It knows only as much YAML as their interfaces need: no anchors, tags or escapes.

use std::collections::BTreeMap;

use super::Configuration;

/// Deeper keys say nothing about names.
const DEPTH_MAX: usize = 5;

#[derive(Default)]
struct Ethernet<'a> {
    has_match: bool,
    name: &'a str,
    mac: &'a str,
    new_name: &'a str,
}

/// Bonds, bridges and VLANs refer to the IDs under `ethernets`, so only those count.
pub fn parse(found: &mut Configuration, text: &str) {
    let mut ethernets = BTreeMap::<&str, Ethernet<'_>>::new();
    for_each_entry(text, |path, value| {
        let ["network", "ethernets", id, keys @ ..] = path else { return };
        let ethernet = ethernets.entry(id).or_default();
        match keys {
            ["match"] => ethernet.has_match = true,
            ["match", "name"] => ethernet.name = value,
            ["match", "macaddress"] => ethernet.mac = value,
            ["set-name"] => ethernet.new_name = value,
            _ => {}
        }
    });
    ethernets.remove("renderer");
    for (id, ethernet) in ethernets {
        found.add_match(if ethernet.has_match { ethernet.name } else { id }, ethernet.mac);
        found.add_renamed(ethernet.mac, ethernet.new_name);
    }
}

/// How deep a key is nested: first by the brackets around it, and outside of brackets by its indentation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Level {
    brackets: usize,
    indentation: usize,
}

/// Visits each key with the keys above it, and with the scalar that follows it, which may be empty.
fn for_each_entry<'a>(text: &'a str, mut visit: impl FnMut(&[&'a str], &'a str)) {
    let (mut path, mut levels) = (Vec::new(), Vec::<Level>::new());
    let mut brackets: usize = 0;
    for line in text.lines() {
        let line = line.split('#').next().unwrap_or_default();
        let indentation = line.len() - line.trim_start().len();
        for piece in line.split_inclusive(['{', '}', '[', ']', ',']) {
            let entry = piece.trim_end_matches(['{', '}', '[', ']', ',']).trim();
            let pair = entry.split_once(": ").or_else(|| Some((entry.strip_suffix(':')?, "")));
            if let Some((key, value)) = pair {
                let level =
                    Level { brackets, indentation: if brackets == 0 { indentation } else { 0 } };
                let depth = levels.partition_point(|above| *above < level);
                if depth < DEPTH_MAX {
                    path.truncate(depth);
                    levels.truncate(depth);
                    path.push(unquote(key));
                    levels.push(level);
                    visit(&path, unquote(value));
                }
            }
            if piece.ends_with(['{', '[']) {
                brackets += 1;
            } else if piece.ends_with(['}', ']']) {
                brackets = brackets.saturating_sub(1);
            }
        }
    }
}

fn unquote(scalar: &str) -> &str {
    scalar.trim().trim_matches(['"', '\''])
}
