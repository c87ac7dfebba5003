//! The framing of records on disk and of payloads on the wire. `bellwether-encoding` makes the bodies; the
//! `encoding` byte is 1 for postcard and 2 for Protocol Buffers.
//!
//! A *record* (one log entry, the vote, …) is `encoding: u8, checksum: u64 LE, body`. The checksum is XXH3-64 of the
//! body, seeded with the record's location, so that a valid record in the wrong location is detected as corrupt.
//! Without the checksum, many bit flips would decode to another valid value: redb verifies its pages only when the
//! database is opened.
//!
//! An *envelope* (one RPC payload) is `encoding: u8, body`; TLS guards its bytes.
//!
//! A *snapshot image* is a fixed header, readable without the body, then the body:
//! `magic: [u8; 8], encoding: u8, length: u64 LE, checksum: u128 LE (XXH3-128)`.

use bellwether_core::State;
use bellwether_encoding::{DecodeError, Encoding};
use thiserror::Error;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use crate::messages::Message;

const RECORD_HEADER: usize = 1 + 8;
const SNAPSHOT_MAGIC: [u8; 8] = *b"BWRAFTSN";
const SNAPSHOT_HEADER: usize = 8 + 1 + 8 + 16;

/// Why bytes could not be decoded.
#[derive(Debug, Error)]
pub enum CodecError {
    #[error("{found} bytes are too short: the header needs {needed}")]
    Short { found: usize, needed: usize },
    #[error("not a snapshot: the magic number is missing")]
    Magic,
    #[error("version {0} is not supported; this program reads versions 1 and 2")]
    Version(u8),
    #[error("the header declares a body of {declared} bytes, but there are {found}")]
    Length { declared: u64, found: u64 },
    #[error("the checksum does not match: the bytes are corrupt")]
    Checksum,
    #[error("cannot decode the body: {0}")]
    Decode(#[from] DecodeError),
}

/// Encodes a record, and also returns the encoding that was used. `seed` is the seed of the checksum, and ties the
/// record to its location in the database.
pub(crate) fn encode_record(
    seed: u64,
    value: &impl Message,
    wanted: Encoding,
) -> (Encoding, Vec<u8>) {
    let (encoding, body) = bellwether_encoding::encode(&value.to_wire(), wanted);
    let checksum = xxh3_64_with_seed(&body, seed).to_le_bytes();
    (encoding, [&[encoding as u8][..], &checksum, &body].concat())
}

/// Decodes a record and verifies its checksum. `seed` is the checksum's seed, which identifies where the record is
/// stored.
pub(crate) fn decode_record<T: Message>(seed: u64, bytes: &[u8]) -> Result<T, CodecError> {
    let (encoding, rest) = split_encoding(bytes)?;
    let Some((checksum, body)) = rest.split_first_chunk::<8>() else {
        return Err(CodecError::Short { found: bytes.len(), needed: RECORD_HEADER });
    };
    if u64::from_le_bytes(*checksum) != xxh3_64_with_seed(body, seed) {
        return Err(CodecError::Checksum);
    }
    Ok(T::from_wire(bellwether_encoding::decode(encoding, body)?)?)
}

/// Encodes an RPC payload.
pub(crate) fn encode_envelope(value: &impl Message, wanted: Encoding) -> Vec<u8> {
    let (encoding, body) = bellwether_encoding::encode(&value.to_wire(), wanted);
    [&[encoding as u8][..], &body].concat()
}

/// Decodes an RPC payload, and also returns its encoding.
pub(crate) fn decode_envelope<T: Message>(bytes: &[u8]) -> Result<(Encoding, T), CodecError> {
    let (encoding, body) = split_encoding(bytes)?;
    Ok((encoding, T::from_wire(bellwether_encoding::decode(encoding, body)?)?))
}

/// Encodes a whole state as a snapshot image.
pub(crate) fn encode_snapshot(state: &State) -> Vec<u8> {
    let (encoding, body) = bellwether_encoding::encode_state(state);
    frame_snapshot(encoding, &body)
}

pub(crate) fn frame_snapshot(encoding: Encoding, body: &[u8]) -> Vec<u8> {
    let (length, checksum) = ((body.len() as u64).to_le_bytes(), xxh3_128(body).to_le_bytes());
    [&SNAPSHOT_MAGIC[..], &[encoding as u8], &length, &checksum, body].concat()
}

/// Checks a snapshot image without decoding it, and returns its body.
pub(crate) fn verify_snapshot(bytes: &[u8]) -> Result<(Encoding, &[u8]), CodecError> {
    let short = || CodecError::Short { found: bytes.len(), needed: SNAPSHOT_HEADER };
    let (magic, rest) = bytes.split_first_chunk::<8>().ok_or_else(short)?;
    if *magic != SNAPSHOT_MAGIC {
        return Err(CodecError::Magic);
    }
    let (encoding, rest) = split_encoding(rest)?;
    let (length, rest) = rest.split_first_chunk::<8>().ok_or_else(short)?;
    let (checksum, body) = rest.split_first_chunk::<16>().ok_or_else(short)?;
    let (declared, found) = (u64::from_le_bytes(*length), body.len() as u64);
    if declared != found {
        return Err(CodecError::Length { declared, found });
    }
    if u128::from_le_bytes(*checksum) != xxh3_128(body) {
        return Err(CodecError::Checksum);
    }
    Ok((encoding, body))
}

/// Whether the snapshot image is in postcard, which is the only encoding that the first release can read.
pub(crate) fn is_postcard_snapshot(image: &[u8]) -> bool {
    image.get(SNAPSHOT_MAGIC.len()) == Some(&(Encoding::Postcard as u8))
}

pub(crate) fn decode_snapshot(bytes: &[u8]) -> Result<State, CodecError> {
    let (encoding, body) = verify_snapshot(bytes)?;
    Ok(bellwether_encoding::decode_state(encoding, body)?)
}

pub(crate) fn split_encoding(bytes: &[u8]) -> Result<(Encoding, &[u8]), CodecError> {
    let (first, rest) = bytes.split_first().ok_or(CodecError::Short { found: 0, needed: 1 })?;
    Ok((Encoding::from_byte(*first).ok_or(CodecError::Version(*first))?, rest))
}

#[cfg(test)]
mod tests {
    use bellwether_core::command::Change;
    use bellwether_core::{Command, version};
    use openraft::EntryPayload;

    use super::*;
    use crate::testing::{command, log_id, normal};
    use crate::types::{Entry, Proposal};

    fn assert_damage_is_noticed(bytes: &[u8], decodes: impl Fn(&[u8]) -> bool) {
        assert!(decodes(bytes));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(!decodes(&bad), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert!(!decodes(&bytes[..length]), "length {length}");
        }
    }

    #[test]
    fn every_bit_flip_and_truncation_of_a_record_is_an_error() {
        for wanted in [Encoding::Postcard, Encoding::Protobuf] {
            let (encoding, bytes) = encode_record(9, &normal(1, 9), wanted);
            assert_eq!(
                (encoding, decode_record::<Entry>(9, &bytes).unwrap()),
                (wanted, normal(1, 9))
            );
            assert_damage_is_noticed(&bytes, |bytes| decode_record::<Entry>(9, bytes).is_ok());
        }
    }

    #[test]
    fn a_record_in_the_wrong_place_is_corrupt() {
        let (_, bytes) = encode_record(9, &normal(1, 9), Encoding::Protobuf);
        assert!(matches!(decode_record::<Entry>(10, &bytes), Err(CodecError::Checksum)));
    }

    #[test]
    fn every_bit_flip_and_truncation_of_a_snapshot_is_an_error() {
        for version in [version::FIRST, version::LATEST] {
            let mut state = State { version, ..State::default() };
            state.apply(command(1));
            let image = encode_snapshot(&state);
            assert_eq!(decode_snapshot(&image).unwrap(), state);
            assert_eq!(is_postcard_snapshot(&image), version == version::FIRST);
            assert_damage_is_noticed(&image, |bytes| decode_snapshot(bytes).is_ok());
        }
    }

    #[test]
    fn a_snapshot_or_a_log_of_a_later_cluster_version_is_refused() {
        let to = version::LATEST + 1;
        let image = encode_snapshot(&State { version: to, ..State::default() });
        let change = Change::RaiseVersion { to, supported_by: [1].into() };
        let payload = EntryPayload::Normal(Proposal(Command { at: 0, change }));
        let (_, record) =
            encode_record(1, &Entry { log_id: log_id(1, 1), payload }, Encoding::Protobuf);
        for error in
            [decode_snapshot(&image).unwrap_err(), decode_record::<Entry>(1, &record).unwrap_err()]
        {
            assert!(error.to_string().contains(&format!("needs cluster version {to}")), "{error}");
        }
    }

    #[test]
    fn error_names_an_unknown_encoding() {
        let mut bytes = encode_envelope(&normal(1, 9), Encoding::Protobuf);
        bytes[0] = 3;
        let error = decode_envelope::<Entry>(&bytes).unwrap_err();
        assert!(error.to_string().starts_with("version 3 is not supported"), "{error}");
    }
}
