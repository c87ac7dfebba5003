//! The services of disaster recovery. [`crate::dr`] does the work.

pub mod plans;
pub mod recovery;
mod replications;
pub mod site_link;
mod sites;

use bellwether_proto::v1;

use crate::base::rpc::BoxStream;

type Reports = BoxStream<v1::RecoveryProgress>;

pub fn reported(report: v1::RecoveryReport) -> v1::RecoveryProgress {
    v1::RecoveryProgress { report: Some(report), ..Default::default() }
}
