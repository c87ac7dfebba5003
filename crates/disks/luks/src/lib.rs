//! Encrypted disk files in the LUKS format, and their keys (ADR 0061).
//!
//! ```text
//! recovery key --derives--> wrapping key --opens--> key file --holds--> disk key --derives--> header, AES keys
//! ```
//!
//! A file's name says which key it needs ([`bellwether_types::encryption`]). A process can open a file once that key is
//! in its keyring.
#![forbid(unsafe_code)]

mod codec;
mod header;
mod key;
pub mod key_file;
#[cfg(test)]
mod tests;
mod xts;

pub use codec::{Codec, Content};
pub use key::{DiskKey, KeyError};
