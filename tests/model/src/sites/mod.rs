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
/// The VM of the newest generation runs on the newest disk contents, and resumes only from memory that matches that
/// disk.
pub const NEWEST_DATA: &str = "newest data";
/// No two sites own one generation.
pub const ONE_OWNER: &str = "one owner";
/// A site that knows of a newer generation does not act as the owner. A site starts the VM only if its ownership is
/// confirmed.
pub const NEWER_WINS: &str = "newer generation";

fn cluster_id(site: usize) -> ClusterId {
    ClusterId::from_uuid(Uuid::from_u128(site as u128 + 1))
}
