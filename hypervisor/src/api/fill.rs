//! The loop of the `FillDisks` call, which fills disks during an instant restore. It asks the caller for a batch of
//! missing blocks, writes them to the disk, and repeats.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bellwether_proto::v1::{FillBlock, FillRequest};
use tokio::task::spawn_blocking;
use tonic::Status;

use super::service::Service;
use crate::machine::slots::DiskUnit;

/// The delay between two attempts to write a batch of restored blocks to a disk while the guest is paused.
const PAUSED_INTERVAL: Duration = Duration::from_millis(20);

type Call = super::capture::Call<FillBlock, FillRequest>;
type Blocks = Vec<(u64, Vec<u8>)>;

pub(super) async fn fill(service: Service, mut call: Call) -> Result<(), Status> {
    let mut total_bytes = 0;
    loop {
        let mut units = service.running_machine()?.writable_disks();
        units.retain(|unit| unit.device.disk().filling().is_active());
        let progress = || units.iter().map(|unit| unit.device.disk().filling().progress());
        let missing_bytes = progress().map(|it| it.0).sum();
        total_bytes = progress().map(|it| it.1).sum::<u64>().max(total_bytes);
        let request = FillRequest { missing_bytes, total_bytes, ..FillRequest::default() };
        let awaited = units.iter().find(|unit| unit.device.disk().filling().is_awaited());
        let Some(unit) = awaited.or(units.first()) else {
            return call.send(FillRequest { complete: true, ..request }).await;
        };
        let disk = unit.device.disk();
        let request = FillRequest { path: disk.path().display().to_string(), ..request };
        let blocks = fetch(&mut call, request, disk.filling().next_batch()).await?;
        store(&service, unit, Arc::new(blocks)).await?;
    }
}

async fn fetch(
    call: &mut Call,
    request: FillRequest,
    batch: Vec<Range<u64>>,
) -> Result<Blocks, Status> {
    let mut asked = BTreeMap::new();
    for Range { start: offset, end } in batch {
        let length = (end - offset) as u32;
        asked.insert(offset, length as usize);
        call.send(FillRequest { offset, length, ..request.clone() }).await?;
    }
    let mut blocks = Vec::new();
    while !asked.is_empty() {
        let FillBlock { path, offset, data } = call.receive().await?;
        let fits =
            |length: usize| path == request.path && (data.is_empty() || data.len() == length);
        if !asked.remove(&offset).is_some_and(fits) {
            return Err(Status::invalid_argument("received a block that was not asked for"));
        }
        blocks.push((offset, data));
    }
    Ok(blocks)
}

async fn store(service: &Service, unit: &Arc<DiskUnit>, blocks: Arc<Blocks>) -> Result<(), Status> {
    loop {
        let gate = Arc::clone(&service.running_machine()?.gate);
        let (device, blocks) = (Arc::clone(&unit.device), Arc::clone(&blocks));
        let storing = move || device.disk().filling().store(device.disk(), &gate, &blocks);
        match spawn_blocking(storing).await.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(true) => return Ok(()),
            Ok(false) => tokio::time::sleep(PAUSED_INTERVAL).await,
            Err(error) => {
                let path = unit.device.disk().path().display();
                return Err(Status::failed_precondition(format!("write {path}: {error}")));
            }
        }
    }
}
