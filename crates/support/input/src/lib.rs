//! Reads the text files that users write: VM specifications, settings, fence device files and scenarios.
//!
//! ```text
//! file     finds a file and reads it, up to a size limit
//! decode   turns its bytes into text, whatever the Unicode encoding and the line endings
//! syntax   parses TOML and JSON, with errors of one short line
//! ```
//!
//! Errors say what is wrong with the file and do not name it: the caller knows what it is for.
#![forbid(unsafe_code)]

mod decode;
mod file;
mod syntax;

pub use decode::{DecodeError, decode};
pub use file::{FILE_BYTES_MAX, has_extension, locate, read_text};
pub use syntax::{SyntaxError, from_json, from_toml};
