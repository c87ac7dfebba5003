//! The provider for OpenTofu and Terraform: a thin client of the REST API (ADR 0062).
//!
//! ```text
//! tofu --gRPC--> server --> lifecycle --> kinds --> api --REST--> controller
//! ```
#![forbid(unsafe_code)]

pub mod api;
pub mod kinds;
pub mod lifecycle;
pub mod schema;
pub mod server;
mod tls;
pub mod value;
mod vm;
pub mod wanted;

/// The generated code of the plugin protocol.
pub mod plugin {
    tonic::include_proto!("tfplugin6");
}
