//! Named networks, firewalls and quarantine.

pub mod cache;
pub mod nodes;
pub mod service;
