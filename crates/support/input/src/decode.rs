//! Turns the bytes of a file into text, whatever its Unicode encoding and its line endings.

/// Why bytes are not text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("line {line} is not valid {encoding}; save the file as UTF-8")]
    Invalid { line: usize, encoding: &'static str },
    #[error(
        "line {line} has a NUL byte, so this is not a text file; check that it is the right file"
    )]
    Binary { line: usize },
}

#[derive(Clone, Copy)]
enum ByteOrder {
    Little,
    Big,
}

enum Encoding {
    Utf8,
    Utf16(ByteOrder),
    Utf32(ByteOrder),
}

/// Decodes UTF-8, UTF-16 or UTF-32 into text with LF line endings and without a byte order mark.
///
/// Legacy code pages are refused: they cannot be told apart, and a wrong guess would change a path.
pub fn decode(bytes: &[u8]) -> Result<String, DecodeError> {
    let (encoding, (text, is_complete)) = match detect(bytes) {
        Encoding::Utf8 => ("UTF-8", utf8_prefix(bytes)),
        Encoding::Utf16(order) => {
            let units = code_units(bytes, 2, order).map(|unit| unit as u16);
            let characters = char::decode_utf16(units).map(Result::ok);
            ("UTF-16", valid_prefix(characters, bytes.len().is_multiple_of(2)))
        }
        Encoding::Utf32(order) => {
            let characters = code_units(bytes, 4, order).map(char::from_u32);
            ("UTF-32", valid_prefix(characters, bytes.len().is_multiple_of(4)))
        }
    };
    let text = with_line_feeds(text.trim_start_matches('\u{feff}'));
    let line_at = |offset: usize| text[..offset].matches('\n').count() + 1;
    match text.find('\0') {
        Some(offset) => Err(DecodeError::Binary { line: line_at(offset) }),
        None if !is_complete => Err(DecodeError::Invalid { line: line_at(text.len()), encoding }),
        None => Ok(text),
    }
}

fn detect(bytes: &[u8]) -> Encoding {
    match bytes {
        [0xff, 0xfe, 0, 0, ..] => Encoding::Utf32(ByteOrder::Little),
        [0, 0, 0xfe, 0xff, ..] => Encoding::Utf32(ByteOrder::Big),
        [0xff, 0xfe, ..] => Encoding::Utf16(ByteOrder::Little),
        [0xfe, 0xff, ..] => Encoding::Utf16(ByteOrder::Big),
        _ => unmarked_utf16(bytes).map_or(Encoding::Utf8, Encoding::Utf16),
    }
}

/// Recognises UTF-16 by its ASCII characters, which every keyword and line ending consists of.
///
/// Each ASCII character has one zero byte in UTF-16, and UTF-8 text has none. At least a tenth of all characters must
/// be ASCII. A file full of Chinese comments still reaches that share, but UTF-8 text with an accidental NUL does not.
fn unmarked_utf16(bytes: &[u8]) -> Option<ByteOrder> {
    let ascii_count =
        |order| code_units(bytes, 2, order).filter(|unit| (1..0x80).contains(unit)).count();
    let (little, big) = (ascii_count(ByteOrder::Little), ascii_count(ByteOrder::Big));
    let order = if little >= big { ByteOrder::Little } else { ByteOrder::Big };
    (little.max(big) * 10 > bytes.len() / 2).then_some(order)
}

fn code_units(bytes: &[u8], width: usize, order: ByteOrder) -> impl Iterator<Item = u32> {
    let append = |unit: u32, byte: &u8| unit << 8 | u32::from(*byte);
    bytes.chunks_exact(width).map(move |unit| match order {
        ByteOrder::Little => unit.iter().rev().fold(0, append),
        ByteOrder::Big => unit.iter().fold(0, append),
    })
}

/// The text up to the first invalid byte, and whether that is all of it.
fn utf8_prefix(bytes: &[u8]) -> (String, bool) {
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    (valid.to_owned(), valid.len() == bytes.len())
}

/// The text up to the first invalid character, and whether that is all of it.
fn valid_prefix(
    characters: impl Iterator<Item = Option<char>>,
    has_whole_units: bool,
) -> (String, bool) {
    let mut text = String::new();
    for character in characters {
        match character {
            Some(character) => text.push(character),
            None => return (text, false),
        }
    }
    (text, has_whole_units)
}

/// Replaces CRLF and CR with LF. CR CR LF, the result of converting a file to CRLF twice, also counts as one line
/// ending.
fn with_line_feeds(text: &str) -> String {
    text.replace("\r\r\n", "\n").replace("\r\n", "\n").replace('\r', "\n")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CLEAN: &str = "# Größe 日本語 🙂\nname = 'web'\n\nmemory = '1G'\n";

    fn utf16(text: &str, spell: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(spell).collect()
    }

    fn utf32(text: &str, spell: fn(u32) -> [u8; 4]) -> Vec<u8> {
        text.chars().map(u32::from).flat_map(spell).collect()
    }

    #[test]
    fn every_encoding_and_line_ending_gives_the_clean_text() {
        for ending in ["\n", "\r\n", "\r", "\r\r\n"] {
            let plain = CLEAN.replace('\n', ending);
            let marked = format!("\u{feff}{plain}");
            let mut files =
                vec![utf32(&marked, u32::to_le_bytes), utf32(&marked, u32::to_be_bytes)];
            for text in [plain, marked] {
                files.extend([utf16(&text, u16::to_le_bytes), utf16(&text, u16::to_be_bytes)]);
                files.push(text.into_bytes());
            }
            for bytes in files {
                assert_eq!(decode(&bytes).as_deref(), Ok(CLEAN), "{bytes:02x?}");
            }
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn invalid_text_is_refused_with_its_line_number() {
        let invalid = |line, encoding| Err(DecodeError::Invalid { line, encoding });
        assert_eq!(decode(b"a\r\nGr\xf6\xdfe\r\n"), invalid(2, "UTF-8"));
        assert_eq!(decode(b"\xff\xfea\0\n\0b"), invalid(2, "UTF-16"));
        assert_eq!(decode(b"\xff\xfea\0\x00\xd8b\0"), invalid(1, "UTF-16"));
        let stray = b"name = 'web'\nmemory = '1G'\0\nvcpus = 2\n";
        assert_eq!(decode(stray), Err(DecodeError::Binary { line: 2 }));
        assert_eq!(decode(&[0; 512]), Err(DecodeError::Binary { line: 1 }));
    }

    proptest! {
        #[test]
        fn clean_utf8_is_never_changed(text in "[^\\x00\r\u{feff}]*") {
            prop_assert_eq!(decode(text.as_bytes()), Ok(text.clone()));
        }

        #[test]
        fn any_bytes_give_clean_text_or_an_error(bytes: Vec<u8>) {
            if let Ok(text) = decode(&bytes) {
                prop_assert!(!text.contains(['\r', '\0']), "{:?}", text);
            }
        }
    }
}
