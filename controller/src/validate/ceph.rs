//! Asks each node on CephFS to check its mounts, its permission to evict, and Ceph's settings.

use std::time::Duration;

use bellwether_core::state::Node;
use bellwether_proto::v1;
use bellwether_proto::v1::host_ceph_client::HostCephClient;

use super::{Validation, failed};
use crate::base::agents::{why, within};
use crate::base::error::{Error, ErrorKind};
use crate::base::links::Use;

const TIMEOUT: Duration = Duration::from_secs(180);

impl Validation {
    pub(super) async fn check_ceph(&self, node: &Node) {
        match self.ask_about_ceph(node).await {
            Ok(checks) => self.report_checks(&node.name, checks).await,
            // An agent without this RPC refuses CephFS anyway.
            Err(error) if error.kind() == ErrorKind::Unsupported => {}
            Err(error) => {
                let text = format!("the checks of Ceph did not run: {}", why(&error));
                self.report(&node.name, "eviction", failed(&text)).await;
            }
        }
    }

    async fn ask_about_ceph(&self, node: &Node) -> Result<Vec<v1::SelftestCheck>, Error> {
        let channel = self.controller.links.host(node, Use::Bulk).map_err(Error::unavailable)?;
        let request = within(TIMEOUT, v1::CheckCephRequest {});
        Ok(HostCephClient::new(channel).check_ceph(request).await?.into_inner().checks)
    }
}
