//! The services of disaster recovery. [`crate::dr`] does the work.

mod plans;
mod recovery;
mod replications;
pub mod site_link;
mod sites;

use std::sync::Arc;

use bellwether_proto::v1;
use tonic::Status;

use super::Progress;
use crate::base::controller::Controller;
use crate::base::leadership::while_leading;
use crate::base::rpc::{BoxStream, relay};

/// Runs `work` while the stream is read and this controller leads.
pub fn recovering<F>(
    controller: &Arc<Controller>,
    work: impl FnOnce(Arc<Controller>, Progress) -> F,
) -> BoxStream<v1::RecoveryProgress>
where
    F: Future<Output = Result<v1::RecoveryReport, Status>> + Send + 'static,
{
    let (controller, progress) = (Arc::clone(controller), Progress::default());
    let reports = progress.subscribe();
    let work = Box::pin(work(Arc::clone(&controller), progress));
    relay(reports, async move {
        let report = Some(while_leading(&controller, work).await?);
        Ok(v1::RecoveryProgress { done: true, report, ..<_>::default() })
    })
}
