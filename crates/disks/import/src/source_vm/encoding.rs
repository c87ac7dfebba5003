//! Turns the bytes of a description into text.

use bellwether_types::text::excerpt;

use crate::Error;

/// The characters 0x80 to 0x9f of Windows-1252. All others are the same as in Unicode.
const WINDOWS_1252: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";

/// Decodes Unicode, or the code page that a `.vmx` file names.
///
/// Valid Unicode wins over the name: an editor that saves the file as UTF-8 leaves the line `.encoding` as it is.
pub(super) fn decode(file_name: &str, bytes: &[u8]) -> Result<String, Error> {
    let mut decoded = bellwether_input::decode(bytes);
    if decoded.is_err() {
        match named_encoding(bytes).as_deref() {
            None | Some("utf-8") => {}
            Some("windows-1252" | "iso-8859-1") => {
                let text = String::from_iter(bytes.iter().copied().map(from_windows_1252));
                decoded = bellwether_input::decode(text.as_bytes());
            }
            Some(other) => {
                let reason = format!(
                    "has the encoding `{}`, which is not supported; save the file as UTF-8",
                    excerpt(other)
                );
                return Err(Error::invalid(file_name, reason));
            }
        }
    }
    decoded.map_err(|error| Error::invalid(file_name, format!("cannot be read: {error}")))
}

/// The value of the key `.encoding`, in lower case.
fn named_encoding(bytes: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(bytes).to_ascii_lowercase();
    let rest = text.lines().find_map(|line| line.trim().strip_prefix(".encoding"))?;
    Some(rest.trim_matches([' ', '\t', '=', '"']).to_owned())
}

fn from_windows_1252(byte: u8) -> char {
    let special = byte.checked_sub(0x80).and_then(|index| WINDOWS_1252.chars().nth(index.into()));
    special.unwrap_or(char::from(byte))
}
