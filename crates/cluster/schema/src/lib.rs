//! The public API as the `.proto` files describe it: its operations, the JSON form of its messages, its ETags and
//! error codes, and its OpenAPI description. The REST gateway, the permission checks and `bell` share it.
#![forbid(unsafe_code)]

mod codes;
mod constraints;
mod decode;
mod encode;
mod etag;
mod openapi;
mod operation;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use prost_reflect::DescriptorPool;
pub use prost_reflect::{self, DynamicMessage, MessageDescriptor, MethodDescriptor};

pub use codes::{ErrorCode, split_remedy};
pub use constraints::{field_named, values};
pub use decode::{JsonError, from_json, set_from_text};
pub use encode::{
    FieldJson, Json, dynamic_to_json, hide_url_password, redacted, to_dynamic, to_json,
};
pub use etag::etag_of_bytes;
pub use openapi::openapi;
pub use operation::{Operation, PAGE_SIZE_MAX, field_at, operation, operations, value_at};

/// The prefix of all REST paths.
pub const API_PREFIX: &str = "/api/v1";
/// Metadata of a gRPC error that overrides its REST code, such as `etag_mismatch` or `rate_limited`.
pub const CODE_HEADER: &str = "bellwether-code";
/// The metadata key under which a gRPC error carries its remedy: advice on what to do about the error. Without this
/// key, [`split_remedy`] looks for a remedy in the error's message. With it, the whole message is the cause. The remedy
/// must be a fixed text, because it is not filtered for information that the caller may not see.
pub const REMEDY_HEADER: &str = "bellwether-remedy";
/// The metadata key under which a gRPC error names the field of the request that is wrong.
pub const FIELD_HEADER: &str = "bellwether-field";
/// Metadata of a reply that was stored for an earlier request with the same idempotency key.
pub const REPLAYED_HEADER: &str = "idempotency-replayed";

/// The descriptors of all `.proto` files, without their comments.
pub fn pool() -> &'static DescriptorPool {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        DescriptorPool::decode(bellwether_proto::BARE_DESCRIPTORS)
            .expect("protox wrote the descriptors")
    });
    &POOL
}
