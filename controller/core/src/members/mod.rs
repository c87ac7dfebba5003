//! The controllers and nodes of the cluster.

pub(crate) mod apply;
pub mod capabilities;
pub mod contact;
pub mod leading;
pub mod removal;
pub mod rotation;
pub mod succession;
pub mod voters;
