//! File names of a guest, which are any bytes, as text in the API.

use bellwether_types::hex;
use tonic::Status;

use crate::failure::Result;

const ESCAPE: char = char::REPLACEMENT_CHARACTER;
const PATH_BYTES_MAX: usize = 4096;

pub fn to_text(name: &[u8]) -> String {
    let escape =
        |bytes: &[u8]| String::from_iter(bytes.iter().map(|it| format!("{ESCAPE}{it:02x}")));
    let own = escape(ESCAPE.to_string().as_bytes());
    name.utf8_chunks().map(|it| it.valid().replace(ESCAPE, &own) + &escape(it.invalid())).collect()
}

pub fn to_bytes(text: &str) -> Vec<u8> {
    let mut parts = text.split(ESCAPE);
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        match part.split_at_checked(2).and_then(|(digits, rest)| Some((hex::decode(digits)?, rest)))
        {
            Some((byte, rest)) => bytes.extend(byte.into_iter().chain(rest.bytes())),
            None => bytes.extend(format!("{ESCAPE}{part}").bytes()),
        }
    }
    bytes
}

/// The absolute path for one that a user has given, which may be written as in Windows.
pub fn path(text: &str) -> Result<Vec<u8>> {
    let invalid = |text: &str| Err(Status::invalid_argument(text).into());
    let text = match text.as_bytes() {
        bytes if bytes.len() > PATH_BYTES_MAX => {
            return invalid("a path can have at most 4096 bytes");
        }
        [b'C' | b'c', b':'] | [b'C' | b'c', b':', b'/' | b'\\', ..] => text[2..].replace('\\', "/"),
        [b'\\', ..] => text.replace('\\', "/"),
        [_, b':', b'/' | b'\\', ..] => {
            return invalid(
                "only drive C: is known by its letter; leave that out, and give --filesystem",
            );
        }
        _ => text.into(),
    };
    let path = to_bytes(&format!("/{}", text.trim_matches('/')));
    if path.contains(&0) { invalid("a path cannot contain a zero byte") } else { Ok(path) }
}

/// Spells a path for a command that also takes devices. libguestfs would take a path such as `/dev/sdk/x` for one of
/// the appliance's devices.
pub fn as_file(path: &[u8]) -> Vec<u8> {
    [b"/.".as_slice(), path].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_below_dev_is_not_spelled_as_a_device() {
        let Ok(path) = path(r"C:\dev\sdk\x") else { panic!("the path is refused") };
        assert_eq!(as_file(&path), b"/./dev/sdk/x");
    }
}
