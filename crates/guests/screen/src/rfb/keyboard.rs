//! Turns a viewer's key events into scan codes.
//!
//! An extended key event names the physical key, so the guest's keyboard layout applies. A plain event names a
//! character, which is typed as on a US keyboard, whatever keys the user has pressed for it.

use std::collections::BTreeSet;

use bellwether_proto::v1::KeyEvent;

use crate::keys::{SHIFT, chord_of_char, code_of_keysym};

const SHIFTS: [u32; 2] = [SHIFT, 0x36];
const ALTS: [u32; 2] = [0x38, 0xe038];
const CONTROLS_AND_SUPERS: [u32; 4] = [0x1d, 0xe01d, 0xe05b, 0xe05c];
const SYSRQ: u32 = 0x54;
const PRINT_SCREEN: u32 = 0xe037;

/// Caps Lock and AltGr are ignored, because the viewer has already applied them to the characters that it sends.
const IGNORED_KEYSYMS: [u32; 3] = [0xffe5, 0xfe03, 0xff7e];
const LEFT_TAB_KEYSYM: u32 = 0xfe20;

#[derive(Default)]
pub struct Keyboard {
    held: BTreeSet<u32>,
}

impl Keyboard {
    /// Translates one key event. A key that the guest's keyboard lacks yields no events.
    pub fn translate(&mut self, keysym: u32, keycode: u32, down: bool) -> Vec<KeyEvent> {
        let physical = self.code_of_keycode(keycode, down);
        let code = match physical {
            Some(code) => code,
            None if IGNORED_KEYSYMS.contains(&keysym) => return Vec::new(),
            None => match code_of_keysym(keysym) {
                Some(code) => code,
                None => return Vec::new(),
            },
        };
        if down {
            self.held.insert(code)
        } else {
            self.held.remove(&code)
        };
        let key = KeyEvent { code, down };
        if !down || physical.is_some() {
            return vec![key];
        }
        let Some(shift) = self.wants_shift(keysym) else { return vec![key] };
        // The Shift keys to press or release just for this key press. They return to their previous state afterwards.
        let toggled = match shift {
            true if self.holds(&SHIFTS) => Vec::new(),
            true => vec![SHIFT],
            false => SHIFTS.into_iter().filter(|it| self.held.contains(it)).collect(),
        };
        let mut events = Vec::new();
        for &code in &toggled {
            events.push(KeyEvent { code, down: shift });
        }
        events.push(key);
        for &code in &toggled {
            events.push(KeyEvent { code, down: !shift });
        }
        events
    }

    /// Converts an extended key event's keycode to a make code. In a keycode, the high bit stands for the prefix 0xe0.
    fn code_of_keycode(&self, keycode: u32, down: bool) -> Option<u32> {
        // Viewers send one code for Print Screen and SysRq. The key is SysRq only with Alt.
        let is_sysrq = self.held.contains(&SYSRQ) || (down && self.holds(&ALTS));
        match keycode {
            SYSRQ if !is_sysrq => Some(PRINT_SCREEN),
            0x01..=0x7f => Some(keycode),
            0x81..=0xff => Some(0xe000 | (keycode & 0x7f)),
            _ => None,
        }
    }

    /// Whether Shift must be down for a keysym, or `None` if it stays as the user holds it.
    fn wants_shift(&self, keysym: u32) -> Option<bool> {
        if keysym == LEFT_TAB_KEYSYM {
            return Some(true);
        }
        let character = char::from_u32(keysym).filter(char::is_ascii_graphic)?;
        // While Ctrl, Alt or Super is held, a letter's case does not show whether Shift is down, so leave Shift as it
        // is.
        let is_shortcut = self.holds(&ALTS) || self.holds(&CONTROLS_AND_SUPERS);
        if is_shortcut && character.is_alphabetic() {
            return None;
        }
        Some(chord_of_char(character)?.contains(&SHIFT))
    }

    fn holds(&self, codes: &[u32]) -> bool {
        codes.iter().any(|code| self.held.contains(code))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Presses keys, each given as keysym and keycode, and releases them in reverse order.
    fn chord(keys: &[(u32, u32)]) -> String {
        let mut keyboard = Keyboard::default();
        let events =
            keys.iter().map(|key| (key, true)).chain(keys.iter().rev().map(|key| (key, false)));
        let events = events.flat_map(|(key, down)| keyboard.translate(key.0, key.1, down));
        let words = events.map(|it| format!("{}{:x}", if it.down { '+' } else { '-' }, it.code));
        Vec::from_iter(words).join(" ")
    }

    fn keysyms(keysyms: &[u32]) -> String {
        chord(&Vec::from_iter(keysyms.iter().map(|keysym| (*keysym, 0))))
    }

    #[test]
    fn shift_is_pressed_or_released_as_the_character_requires() {
        assert_eq!(keysyms(&['a'.into()]), "+1e -1e");
        assert_eq!(keysyms(&['A'.into()]), "+2a +1e -2a -1e");
        assert_eq!(keysyms(&[0xffe2, 'A'.into()]), "+36 +1e -1e -36");
        // A user with a German keyboard holds Shift for `/` and AltGr for `@`. The guest must get the keys of a US
        // keyboard.
        assert_eq!(keysyms(&[0xffe2, '/'.into()]), "+36 -36 +35 +36 -35 -36");
        assert_eq!(keysyms(&[0xfe03, '@'.into()]), "+2a +3 -2a -3");
        assert_eq!(keysyms(&[0xffe5, 'ü'.into()]), "");
    }

    #[test]
    fn other_keys_and_shortcuts_keep_shift_as_it_is() {
        assert_eq!(keysyms(&[0xffe1, 0xff52]), "+2a +e048 -e048 -2a");
        assert_eq!(keysyms(&[0xffe3, 'C'.into()]), "+1d +2e -2e -1d");
        assert_eq!(keysyms(&[0xffe3, 0xffe1, 'c'.into()]), "+1d +2a +2e -2e -2a -1d");
    }

    #[test]
    fn a_keycode_names_the_physical_key() {
        assert_eq!(chord(&[('Z'.into(), 0x15)]), "+15 -15");
        assert_eq!(chord(&[(0xffe5, 0x3a), (0, 0xc8)]), "+3a +e048 -e048 -3a");
        assert_eq!(chord(&[(0, 0x54)]), "+e037 -e037");
        assert_eq!(chord(&[(0, 0x38), (0, 0x54)]), "+38 +54 -54 -38");
        assert_eq!(chord(&[(0, 0x1234)]), "");
    }
}
