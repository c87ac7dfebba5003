//! Access control: users and roles, directories, pools, and the audit log.

pub mod audit;
pub mod auth;
pub mod directories;
pub mod pools;
