//! The audit log.
//!
//! ```text
//!   guard --> refusals (coalesced) --> recorder --batches--> Raft --> State::audit --> archive (files, on every
//!        \----------------------------/                                    \--> service <--/        controller)
//! ```

mod archive;
mod page;
mod recorder;
mod refusals;
mod service;

use std::sync::Arc;

use crate::base::controller::Controller;

pub use recorder::{commit, defer, flush, is_kept, refusal};
pub use service::add_routes;

/// Commits the queued audit entries, and copies the committed ones to this controller's files.
pub async fn run(controller: Arc<Controller>) -> anyhow::Result<()> {
    tokio::select! {
        never = recorder::run(&controller) => match never {},
        ended = archive::run(&controller) => ended,
    }
}
