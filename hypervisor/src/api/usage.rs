//! The `VmmUsage` service. It only reads counters, so it never waits for the guest or for the VMM's driver thread.

use bellwether_proto::v1::vmm_usage_server::VmmUsage;
use bellwether_proto::v1::{DeviceCounters, DeviceCountersRequest};
use tonic::{Request, Response, Status};

use crate::devices::counters::{DISK_READS, DISK_WRITES, NETWORK_RECEIVED, NETWORK_SENT};

pub struct UsageService;

#[tonic::async_trait]
impl VmmUsage for UsageService {
    async fn get_device_counters(
        &self,
        _: Request<DeviceCountersRequest>,
    ) -> Result<Response<DeviceCounters>, Status> {
        Ok(Response::new(DeviceCounters {
            disk_read_bytes: DISK_READS.bytes(),
            disk_written_bytes: DISK_WRITES.bytes(),
            disk_reads: DISK_READS.operations(),
            disk_writes: DISK_WRITES.operations(),
            network_received_bytes: NETWORK_RECEIVED.bytes(),
            network_sent_bytes: NETWORK_SENT.bytes(),
        }))
    }
}
