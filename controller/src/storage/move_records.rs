//! Asks a node to record each disk move on the shared storage. A recovery from an older cluster state needs these
//! records to find the moved disks.

use bellwether_core::storage::disk_move::Relocation;
use bellwether_proto::v1;
use bellwether_types::VmId;

use crate::base::agents::{storage, within};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::files::CALL_TIMEOUT;

/// Records a disk move on the default storage before the move is committed. If that storage is full, this returns a
/// warning instead of failing, because the move may be meant to free space there.
pub async fn begin(
    controller: &Controller,
    vm: VmId,
    disk: &Relocation,
) -> Result<Option<String>, Error> {
    let Err(error) = record(controller, vm, disk, false).await else { return Ok(None) };
    let (from, why) = (&disk.from, error.message());
    if error.kind() == ErrorKind::Exhausted || bellwether_member::reports_full_storage(why) {
        return Ok(Some(format!(
            "the default storage is too full to record the move of disk {from}, so a recovery from an older \
             configuration would use that file; run `bell cluster backup` afterwards"
        )));
    }
    Err(Error::refused(format!(
        "cannot record the move of disk {from} on the default storage: {why}"
    )))
}

/// Marks the move of a stopped VM's disk as complete in the record on the shared storage. A failure is only logged: the
/// VM's next start marks the record, and until then the old and the new file are identical.
pub async fn confirm(controller: &Controller, vm: VmId, disk: &Relocation) {
    if let Err(error) = record(controller, vm, disk, true).await {
        tracing::warn!(vm_id = %vm, reason = error.message(), "cannot record a disk move yet");
    }
}

async fn record(
    controller: &Controller,
    vm: VmId,
    disk: &Relocation,
    is_committed: bool,
) -> Result<(), Error> {
    let request = {
        let (state, Relocation { from, to }) = (controller.state(), disk.clone());
        let epoch = state.vms.get(&vm).map_or(0, |vm| vm.epoch.0);
        let disk = Some(v1::RecordedDiskMove { vm_id: vm.to_string(), epoch, from, to });
        v1::RecordDiskMoveRequest { storage: storage(&state), disk, is_committed }
    };
    let recorded = crate::base::agents::on_any_node(controller, |mut agent| {
        let request = within(CALL_TIMEOUT, request.clone());
        async move { agent.record_disk_move(request).await }
    });
    recorded.await.map(drop)
}
