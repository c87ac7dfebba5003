//! Asks a node to record on the default storage where the missing blocks of a VM's disks come from. A recovery from an
//! older state needs that to continue filling them.

use std::time::Duration;

use bellwether_core::Node;
use bellwether_core::backup::Restoring;
use bellwether_proto::v1;
use bellwether_types::VmId;

use crate::base::agents::{recovery_client, storage, within};
use crate::base::controller::Controller;
use crate::base::error::Error;

/// The guest may be waiting for its blocks meanwhile.
const TIMEOUT: Duration = Duration::from_secs(2);

pub async fn record(
    controller: &Controller,
    node: &Node,
    vm: VmId,
    mark: &Restoring,
) -> Result<(), Error> {
    let request = {
        let state = controller.state();
        let repository =
            mark.repository.as_ref().and_then(|name| state.backups.repositories.get(name));
        let repository_id = repository.map(|it| it.id.clone());
        let mut fills = Vec::new();
        for (disk, file) in &mark.files {
            fills.push(v1::RecordedFill {
                disk: disk.clone(),
                repository_id: repository_id.clone(),
                backup: mark.backup.clone(),
                file: file.clone(),
            });
        }
        v1::RecordFillsRequest { storage: storage(&state), vm_id: vm.to_string(), fills }
    };
    recovery_client(controller, node)?
        .record_fills(within(TIMEOUT, request))
        .await
        .map(drop)
        .map_err(Error::from)
}
