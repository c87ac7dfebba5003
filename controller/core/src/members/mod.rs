//! The controllers and nodes of the cluster.

pub(crate) mod apply;
pub mod capabilities;
pub mod contact;
pub mod leading;
pub mod removal;
pub mod rotation;
pub mod succession;
pub mod voters;

use bellwether_types::{MemberRole, Ports};

/// A host's request to join.
#[derive(Clone, Copy, Debug)]
pub struct JoinAttempt<'a> {
    pub token_hash: [u8; 32],
    /// The SHA-256 of the public key that the host has proven to hold.
    pub key_hash: [u8; 32],
    pub role: MemberRole,
    pub name: &'a str,
    pub address: &'a str,
    pub ports: Ports,
}
