//! Checksums of downloads and of the files in an OVA.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::str::FromStr;

use bellwether_types::hex;
use bellwether_types::text::excerpt;
use ring::digest::{self, Algorithm, Context};

use crate::extents::PIECE_BYTES;
use crate::{Error, Job};

/// SHA-1 is accepted only in manifests, where older exporters use it.
static ALGORITHMS: [(&str, &Algorithm); 3] = [
    ("sha256", &digest::SHA256),
    ("sha512", &digest::SHA512),
    ("sha1", &digest::SHA1_FOR_LEGACY_USE_ONLY),
];

/// An expected digest.
#[derive(Clone, Debug)]
pub struct Checksum {
    name: &'static str,
    algorithm: &'static Algorithm,
    hex: String,
}

impl Checksum {
    /// Parses a hexadecimal digest. Without an algorithm's name, the digest's length selects the algorithm.
    pub(crate) fn new(name: Option<&str>, hex: &str) -> Option<Self> {
        let &(name, algorithm) = ALGORITHMS.iter().find(|(known, algorithm)| {
            name.is_none_or(|name| name.eq_ignore_ascii_case(known))
                && hex.len() == 2 * algorithm.output_len()
        })?;
        Some(Self { name, algorithm, hex: hex::encode(&hex::decode(hex)?) })
    }

    pub(crate) fn verify(&self, job: &Job, name: &str, file: &File) -> Result<(), Error> {
        let hex = hex_digest(job, &format!("verifying {name}"), self.algorithm, file)?;
        if hex == self.hex {
            return Ok(());
        }
        let actual = Self { hex, ..*self }.to_string();
        Err(Error::Checksum { file: name.to_owned(), expected: self.to_string(), actual })
    }
}

/// Text that is no SHA-256 or SHA-512 checksum.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("`{}` is not a checksum; give sha256: and 64 hex digits, or sha512: and 128", excerpt(.text))]
pub struct InvalidChecksum {
    text: String,
}

impl FromStr for Checksum {
    type Err = InvalidChecksum;

    fn from_str(text: &str) -> Result<Self, InvalidChecksum> {
        let text = text.trim();
        let (name, hex) =
            text.split_once(':').map_or((None, text), |(name, hex)| (Some(name), hex));
        Self::new(name, hex)
            .filter(|checksum| checksum.name != "sha1")
            .ok_or_else(|| InvalidChecksum { text: text.to_owned() })
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.hex)
    }
}

pub(crate) fn hex_digest(
    job: &Job,
    step: &str,
    algorithm: &'static Algorithm,
    file: &File,
) -> Result<String, Error> {
    let (mut context, mut buffer) = (Context::new(algorithm), vec![0; PIECE_BYTES]);
    let mut reader = job.read(step, file)?;
    loop {
        match reader.read(&mut buffer).map_err(Error::during(step))? {
            0 => break,
            read => context.update(&buffer[..read]),
        }
    }
    Ok(hex::encode(context.finish().as_ref()))
}
