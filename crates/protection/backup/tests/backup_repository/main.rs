//! Tests of repositories through their public API.
#![allow(clippy::unwrap_used)]

mod collection;
mod copies;
mod damage;
mod files;
mod golden;
mod keys;
mod locks;
mod memory;
mod opening;
mod pins;
mod retention;
mod rgw;
mod s3;
mod support;
