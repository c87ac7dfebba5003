//! Exhaustive models of two sites. Unlike the model of one cluster, they run the product's own core.

mod action;
mod config;
mod ownership;
pub(crate) mod search;
mod setup;
mod site;
pub mod witness;

use bellwether_types::ClusterId;
pub use config::{Config, Fault, Flaw};
pub use ownership::explore;
pub use search::{Findings, RECOVERS};
use uuid::Uuid;

/// The VM may run at both sites only after an operator has forced that.
pub const ONE_RUNNER: &str = "one runner";
/// The newest generation runs on the newest disk, and resumes only memory that matches it.
pub const NEWEST_DATA: &str = "newest data";
/// No two sites own one generation.
pub const ONE_OWNER: &str = "one owner";
/// A site that knows of a newer generation owns nothing, and only a confirmed owner starts the VM.
pub const NEWER_WINS: &str = "newer generation";

fn cluster_id(site: usize) -> ClusterId {
    ClusterId::from_uuid(Uuid::from_u128(site as u128 + 1))
}
