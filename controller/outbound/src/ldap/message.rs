//! The messages of RFC 4511 that a login needs.
//!
//! The `ldap3` crate encodes the requests, but this module decodes the replies. The decoder of `ldap3` panics on
//! malformed replies and recurses without a limit, and either would crash the controller.

use std::fmt;

use bellwether_types::text::shorten;
use bytes::BytesMut;
use ldap3::asn1::{
    ASNTag, Boolean, Enumerated, Integer, OctetString, Sequence, Tag, TagClass, write,
};

pub const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const ENUMERATED: u8 = 0x0a;
pub const BIND_RESPONSE: u8 = 0x61;
const SEARCH_RESULT_ENTRY: u8 = 0x64;
pub const SEARCH_RESULT_DONE: u8 = 0x65;
const SEARCH_RESULT_REFERENCE: u8 = 0x73;
pub const EXTENDED_RESPONSE: u8 = 0x78;
const START_TLS_OID: &str = "1.3.6.1.4.1.1466.20037";
const DIAGNOSTIC_CHARS_MAX: usize = 200;

#[derive(Clone, Copy)]
pub enum Scope {
    Base = 0,
    Subtree = 2,
}

pub enum Reply {
    Entry(Entry),
    Reference,
    /// The end of an operation, with the tag of the response.
    Done(u8, Outcome),
}

pub struct Entry {
    pub dn: String,
    /// Each attribute's name with its values. Values that are not text are left out.
    attributes: Vec<(String, Vec<String>)>,
}

impl Entry {
    pub fn values<'a>(&'a self, attribute: &'a str) -> impl Iterator<Item = &'a String> {
        let named =
            self.attributes.iter().filter(move |(name, _)| name.eq_ignore_ascii_case(attribute));
        named.flat_map(|(_, values)| values)
    }
}

/// An LDAPResult.
#[derive(Debug, thiserror::Error)]
pub struct Outcome {
    pub code: u32,
    diagnostic: String,
}

impl fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.code {
            8 => " (stronger authentication required)",
            10 => " (referral)",
            13 => " (confidentiality required)",
            32 => " (no such object)",
            34 => " (invalid DN syntax)",
            49 => " (invalid credentials)",
            50 => " (insufficient access rights)",
            _ => "",
        };
        let separator = if self.diagnostic.is_empty() { "" } else { ": " };
        write!(formatter, "LDAP result {}{name}{separator}{}", self.code, self.diagnostic)
    }
}

pub fn start_tls() -> Tag {
    operation(23, vec![choice(START_TLS_OID)])
}

pub fn bind(dn: &str, password: &str) -> Tag {
    operation(0, vec![integer(3), text(dn), choice(password)])
}

/// Builds a search request. Returns `None` if the filter is invalid.
pub fn search(
    base: &str,
    scope: Scope,
    filter: &str,
    attributes: &[&str],
    size_limit: u32,
) -> Option<Tag> {
    let enumerated = |inner| Tag::Enumerated(Enumerated { inner, ..Enumerated::default() });
    let (never_dereference, no_time_limit) = (enumerated(0), integer(0));
    let fields = vec![
        text(base),
        enumerated(scope as i64),
        never_dereference,
        integer(size_limit),
        no_time_limit,
        Tag::Boolean(Boolean { inner: false, ..Boolean::default() }),
        ldap3::parse_filter(filter).ok()?,
        sequence(attributes.iter().copied().map(text).collect()),
    ];
    Some(operation(3, fields))
}

pub fn encode(id: u32, operation: Tag) -> std::io::Result<BytesMut> {
    let mut bytes = BytesMut::new();
    write::encode_into(&mut bytes, sequence(vec![integer(id), operation]).into_structure())?;
    Ok(bytes)
}

fn operation(id: u64, inner: Vec<Tag>) -> Tag {
    Tag::Sequence(Sequence { id, class: TagClass::Application, inner })
}

fn sequence(inner: Vec<Tag>) -> Tag {
    Tag::Sequence(Sequence { inner, ..Sequence::default() })
}

fn integer(value: u32) -> Tag {
    Tag::Integer(Integer { inner: value.into(), ..Integer::default() })
}

fn text(value: &str) -> Tag {
    Tag::OctetString(OctetString { inner: value.into(), ..OctetString::default() })
}

/// Builds an octet string with the context-specific tag 0.
fn choice(value: &str) -> Tag {
    Tag::OctetString(OctetString { id: 0, class: TagClass::Context, inner: value.into() })
}

/// Decodes the contents of an LDAPMessage into its ID and reply; `None` if it is malformed. Controls are ignored.
pub fn decode(message: &[u8]) -> Option<(u32, Reply)> {
    let mut message = Elements(message);
    let id = message.number(INTEGER)?;
    let (tag, mut fields) = message.any()?;
    let reply = match tag {
        SEARCH_RESULT_ENTRY => Reply::Entry(entry(fields)?),
        SEARCH_RESULT_REFERENCE => Reply::Reference,
        BIND_RESPONSE | SEARCH_RESULT_DONE | EXTENDED_RESPONSE => {
            let code = fields.number(ENUMERATED)?;
            let (_matched_dn, text) = (fields.take(OCTET_STRING)?, fields.take(OCTET_STRING)?);
            let text = String::from_utf8_lossy(text.0);
            let diagnostic = shorten(text.trim_end_matches(['\0', '\n']), DIAGNOSTIC_CHARS_MAX);
            Reply::Done(tag, Outcome { code, diagnostic })
        }
        _ => return None,
    };
    Some((id, reply))
}

fn entry(mut fields: Elements<'_>) -> Option<Entry> {
    let dn = fields.take(OCTET_STRING)?.text()?;
    let (mut list, mut attributes) = (fields.take(SEQUENCE)?, Vec::new());
    while !list.0.is_empty() {
        let mut attribute = list.take(SEQUENCE)?;
        let name = attribute.take(OCTET_STRING)?.text()?;
        let (mut set, mut values) = (attribute.take(SET)?, Vec::new());
        while !set.0.is_empty() {
            values.extend(set.take(OCTET_STRING)?.text());
        }
        attributes.push((name, values));
    }
    Some(Entry { dn, attributes })
}

/// The number of bytes that follow the first byte of a BER length; `None` for the forms that LDAP does not use.
pub fn length_bytes(first: u8) -> Option<usize> {
    match first {
        ..=0x7f => Some(0),
        0x81..=0x84 => Some(usize::from(first - 0x80)),
        _ => None,
    }
}

pub fn length(first: u8, further: &[u8]) -> usize {
    if further.is_empty() { first.into() } else { big_endian(further) as usize }
}

fn big_endian(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0, |number, byte| (number << 8) | u32::from(*byte))
}

/// BER elements, one after another.
struct Elements<'a>(&'a [u8]);

impl Elements<'_> {
    /// The tag and the contents of the next element.
    fn any(&mut self) -> Option<(u8, Self)> {
        let (&[tag, first], rest) = self.0.split_first_chunk()?;
        let (further, rest) = rest.split_at_checked(length_bytes(first)?)?;
        let (contents, rest) = rest.split_at_checked(length(first, further))?;
        self.0 = rest;
        Some((tag, Self(contents)))
    }

    fn take(&mut self, tag: u8) -> Option<Self> {
        self.any().filter(|(found, _)| *found == tag).map(|(_, contents)| contents)
    }

    /// Reads a number. An empty or overlong number is rejected; otherwise it could be read as 0, the result code for
    /// success.
    fn number(&mut self, tag: u8) -> Option<u32> {
        let digits = self.take(tag)?.0;
        (1..=4).contains(&digits.len()).then(|| big_endian(digits))
    }

    fn text(self) -> Option<String> {
        String::from_utf8(self.0.to_vec()).ok()
    }
}
