//! Shared infrastructure for all features: the state and its commits, calls to agents, and the parts of an RPC handler.

pub mod agents;
pub mod caller;
pub mod clock;
pub mod commit;
pub mod controller;
pub mod error;
pub mod files;
pub mod inventory;
pub mod jobs;
pub mod leadership;
pub mod legacy;
pub mod links;
pub mod pace;
pub mod parts;
pub mod rpc;
pub mod view;
pub mod wire;
