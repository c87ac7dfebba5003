//! Translates key names, text and X11 keysyms into make (key-down) codes of scan code set 1, for a US keyboard layout.
//!
//! A *chord* is a list of keys that are pressed in order and released in reverse order.

use bellwether_proto::v1::screen_input::Input;
use bellwether_proto::v1::{KeyEvent, ScreenInput};

/// The left Shift key.
pub const SHIFT: u32 = 0x2a;
/// The most keys in a chord.
pub const CHORD_KEYS_MAX: usize = 8;

/// Rows of keys with consecutive codes: the first code, and their characters without and with Shift.
const ROWS: [(u32, &str, &str); 5] = [
    (0x02, "1234567890-=", "!@#$%^&*()_+"),
    (0x10, "qwertyuiop[]", "QWERTYUIOP{}"),
    (0x1e, "asdfghjkl;'`", "ASDFGHJKL:\"~"),
    (0x2b, "\\zxcvbnm,./", "|ZXCVBNM<>?"),
    (0x39, " ", ""),
];

/// For each key: its scan code, its names, and its X11 keysyms. Keysyms of printable characters are not listed.
const KEYS: &[(u32, &[&str], &[u32])] = &[
    (0x01, &["esc", "escape"], &[0xff1b]),
    (0x0c, &["minus"], &[]),
    (0x0d, &["equal"], &[]),
    (0x0e, &["backspace"], &[0xff08]),
    (0x0f, &["tab"], &[0xff09, 0xfe20]),
    (0x1a, &["leftbracket"], &[]),
    (0x1b, &["rightbracket"], &[]),
    (0x1c, &["enter", "return", "ret"], &[0xff0d]),
    (0x1d, &["ctrl", "control"], &[0xffe3]),
    (0x27, &["semicolon"], &[]),
    (0x28, &["apostrophe"], &[]),
    (0x29, &["grave"], &[]),
    (SHIFT, &["shift"], &[0xffe1]),
    (0x2b, &["backslash"], &[]),
    (0x33, &["comma"], &[]),
    (0x34, &["period", "dot"], &[]),
    (0x35, &["slash"], &[]),
    (0x36, &["rightshift"], &[0xffe2]),
    (0x37, &["kpmultiply"], &[0xffaa]),
    (0x38, &["alt"], &[0xffe9, 0xffe7]),
    (0x39, &["space", "spc"], &[]),
    (0x3a, &["capslock"], &[0xffe5]),
    (0x3b, &["f1"], &[0xffbe]),
    (0x3c, &["f2"], &[0xffbf]),
    (0x3d, &["f3"], &[0xffc0]),
    (0x3e, &["f4"], &[0xffc1]),
    (0x3f, &["f5"], &[0xffc2]),
    (0x40, &["f6"], &[0xffc3]),
    (0x41, &["f7"], &[0xffc4]),
    (0x42, &["f8"], &[0xffc5]),
    (0x43, &["f9"], &[0xffc6]),
    (0x44, &["f10"], &[0xffc7]),
    (0x45, &["numlock"], &[0xff7f]),
    (0x46, &["scrolllock"], &[0xff14]),
    (0x47, &["kp7"], &[0xffb7, 0xff95]),
    (0x48, &["kp8"], &[0xffb8, 0xff97]),
    (0x49, &["kp9"], &[0xffb9, 0xff9a]),
    (0x4a, &["kpminus"], &[0xffad]),
    (0x4b, &["kp4"], &[0xffb4, 0xff96]),
    (0x4c, &["kp5"], &[0xffb5, 0xff9d]),
    (0x4d, &["kp6"], &[0xffb6, 0xff98]),
    (0x4e, &["kpplus"], &[0xffab]),
    (0x4f, &["kp1"], &[0xffb1, 0xff9c]),
    (0x50, &["kp2"], &[0xffb2, 0xff99]),
    (0x51, &["kp3"], &[0xffb3, 0xff9b]),
    (0x52, &["kp0"], &[0xffb0, 0xff9e]),
    (0x53, &["kpperiod"], &[0xffae, 0xff9f, 0xffac]),
    (0x54, &["sysrq"], &[0xff15]),
    (0x56, &["102nd"], &[]),
    (0x57, &["f11"], &[0xffc8]),
    (0x58, &["f12"], &[0xffc9]),
    (0xe01c, &["kpenter"], &[0xff8d]),
    (0xe01d, &["rightctrl"], &[0xffe4]),
    (0xe035, &["kpdivide"], &[0xffaf]),
    (0xe037, &["print", "printscreen"], &[0xff61]),
    (0xe038, &["altgr", "rightalt"], &[0xffea, 0xffe8, 0xfe03, 0xff7e]),
    (0xe046, &["pause", "break"], &[0xff13, 0xff6b]),
    (0xe047, &["home"], &[0xff50]),
    (0xe048, &["up"], &[0xff52]),
    (0xe049, &["pageup", "pgup"], &[0xff55]),
    (0xe04b, &["left"], &[0xff51]),
    (0xe04d, &["right"], &[0xff53]),
    (0xe04f, &["end"], &[0xff57]),
    (0xe050, &["down"], &[0xff54]),
    (0xe051, &["pagedown", "pgdn"], &[0xff56]),
    (0xe052, &["insert", "ins"], &[0xff63]),
    (0xe053, &["delete", "del"], &[0xffff]),
    (0xe05b, &["win", "super", "meta"], &[0xffeb]),
    (0xe05c, &["rightwin"], &[0xffec]),
    (0xe05d, &["menu"], &[0xff67]),
];

/// Why keys cannot be sent.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error(
        "unknown key {key:?} in {chord:?}; join keys with `-`, as in ctrl-alt-del, and use letters, digits, \
         f1 to f12, or one of: {}",
        names()
    )]
    Unknown { key: String, chord: String },
    #[error("{0:?} has too many keys; at most {CHORD_KEYS_MAX} can be pressed together")]
    TooMany(String),
    /// A character cannot be typed. The error gives only its position, counted from 1, because the text may be a
    /// password.
    #[error(
        "character {0} of the text is not on a US keyboard; only printable ASCII, tabs and newlines can be \
         typed"
    )]
    Untypable(usize),
}

/// The main name of each key, except the function keys.
fn names() -> String {
    let names = KEYS.iter().map(|(_, names, _)| names[0]);
    names.filter(|name| !name.starts_with('f')).collect::<Vec<_>>().join(", ")
}

/// Parses keys joined by `-` or `+`, such as `ctrl-alt-del`. Case is ignored, so a capital letter is `shift-a`.
pub fn parse_chord(chord: &str) -> Result<Vec<u32>, KeyError> {
    let mut codes = Vec::new();
    let mut rest = Some(chord);
    while let Some(text) = rest {
        // A `-` or `+` in the position of a key is a key itself, as in `ctrl--`.
        let end = text.char_indices().skip(1).find(|(_, it)| matches!(it, '-' | '+'));
        let key = end.map_or(text, |(end, _)| &text[..end]);
        rest = end.map(|(end, _)| &text[end + 1..]);
        let unknown = || KeyError::Unknown { key: key.into(), chord: chord.into() };
        for code in chord_of_name(&key.to_ascii_lowercase()).ok_or_else(unknown)? {
            if !codes.contains(&code) {
                codes.push(code);
            }
        }
    }
    if codes.len() <= CHORD_KEYS_MAX { Ok(codes) } else { Err(KeyError::TooMany(chord.into())) }
}

fn chord_of_name(name: &str) -> Option<Vec<u32>> {
    match name.parse() {
        Ok(character) => chord_of_char(character),
        Err(_) => KEYS.iter().find(|(_, names, _)| names.contains(&name)).map(|key| vec![key.0]),
    }
}

/// One chord for each character of a text.
pub fn type_text(text: &str) -> Result<Vec<Vec<u32>>, KeyError> {
    let chord = |(position, it)| chord_of_char(it).ok_or(KeyError::Untypable(position));
    (1..).zip(text.replace("\r\n", "\n").chars()).map(chord).collect()
}

/// The chord that types a character: its key, preceded by [`SHIFT`] if necessary.
pub fn chord_of_char(character: char) -> Option<Vec<u32>> {
    match character {
        '\n' | '\r' => Some(vec![0x1c]),
        '\t' => Some(vec![0x0f]),
        _ => ROWS.iter().find_map(|(first, plain, shifted)| {
            let code = |row: &str| row.find(character).map(|index| first + index as u32);
            code(plain).map(|it| vec![it]).or_else(|| code(shifted).map(|it| vec![SHIFT, it]))
        }),
    }
}

/// The key that produces an X11 keysym. Shift is ignored, because a VNC client sends it separately.
pub fn code_of_keysym(keysym: u32) -> Option<u32> {
    match keysym {
        0x20..=0x7e => chord_of_char(char::from_u32(keysym)?)?.pop(),
        _ => KEYS.iter().find(|(_, _, keysyms)| keysyms.contains(&keysym)).map(|key| key.0),
    }
}

/// The input that presses and releases a chord.
pub fn inputs(chord: &[u32]) -> Vec<ScreenInput> {
    let presses = chord.iter().map(|&code| KeyEvent { code, down: true });
    let releases = chord.iter().rev().map(|&code| KeyEvent { code, down: false });
    presses.chain(releases).map(|key| ScreenInput { input: Some(Input::Key(key)) }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chords_are_parsed() {
        let cases: [(&str, &[u32]); 8] = [
            ("ctrl-alt-del", &[0x1d, 0x38, 0xe053]),
            ("Ctrl+C", &[0x1d, 0x2e]),
            ("F12", &[0x58]),
            ("0", &[0x0b]),
            ("-", &[0x0c]),
            ("ctrl--", &[0x1d, 0x0c]),
            ("?", &[SHIFT, 0x35]),
            ("shift-+", &[SHIFT, 0x0d]),
        ];
        for (chord, codes) in cases {
            assert_eq!(parse_chord(chord).unwrap(), codes, "{chord}");
        }
    }

    #[test]
    fn an_unknown_key_is_named_with_the_alternatives() {
        let message = parse_chord("ctrl-entr").unwrap_err().to_string();
        assert!(message.contains("\"entr\"") && message.contains(" enter, "), "{message}");
        for chord in ["", "ctrl-", "é", "f13"] {
            assert!(matches!(parse_chord(chord), Err(KeyError::Unknown { .. })), "{chord}");
        }
        assert!(matches!(parse_chord("a-b-c-d-e-f-g-h-i"), Err(KeyError::TooMany(_))));
    }

    #[test]
    fn all_of_ascii_can_be_typed_with_distinct_chords() {
        let text: String = (' '..='~').collect();
        let chords: std::collections::BTreeSet<_> = type_text(&text).unwrap().into_iter().collect();
        assert_eq!(chords.len(), text.len());
        assert_eq!(type_text("A \r\n").unwrap(), [vec![SHIFT, 0x1e], vec![0x39], vec![0x1c]]);
        assert_eq!(type_text("naïve"), Err(KeyError::Untypable(3)));
    }

    #[test]
    fn keysyms_map_to_scan_codes() {
        let codes = [0x61, 0x41, 0x7e, 0xff52, 0xffc9, 0xe9].map(code_of_keysym);
        assert_eq!(codes, [Some(0x1e), Some(0x1e), Some(0x29), Some(0xe048), Some(0x58), None]);
    }

    #[test]
    fn a_chord_is_released_in_reverse_order() {
        let key = |code, down| Some(Input::Key(KeyEvent { code, down }));
        let inputs: Vec<_> = inputs(&[1, 2]).into_iter().map(|it| it.input).collect();
        assert_eq!(inputs, [key(1, true), key(2, true), key(2, false), key(1, false)]);
    }
}
