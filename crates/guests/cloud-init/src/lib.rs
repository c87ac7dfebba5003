//! Checks the SSH keys and the user data for a guest's cloud-init.
//!
//! A mistake in either shows up only when logins fail. No message of this crate quotes the input, which may be secret.
#![forbid(unsafe_code)]

pub mod ssh_keys;
pub mod user_data;
