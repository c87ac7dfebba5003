//! The service for fault tolerance.

use std::time::Duration;

use bellwether_proto::v1::vmm_standby_server::VmmStandby;
use bellwether_proto::v1::{ProtectRequest, StandbyStatus, VmmStatus};
use bellwether_types::SyncState;
use tonic::{Request, Response, Status};

use super::service::Service;
use crate::driver::status_cache::View;
use crate::protection::standby::{Options, Report};

const TIMEOUT_MS_DEFAULT: u32 = 300;

#[tonic::async_trait]
impl VmmStandby for Service {
    async fn protect(
        &self,
        request: Request<ProtectRequest>,
    ) -> Result<Response<VmmStatus>, Status> {
        let ProtectRequest { generation, timeout_ms, slow_down } = request.into_inner();
        let timeout_ms = if timeout_ms == 0 { TIMEOUT_MS_DEFAULT } else { timeout_ms };
        let timeout = Duration::from_millis(timeout_ms.into());
        let options = Options { timeout, may_slow_down: slow_down };
        self.change(move |driver| driver.protect(generation, options)).await
    }
}

pub(super) fn to_status(view: &View) -> Option<StandbyStatus> {
    let Report { generation, is_named, end_reason, syncs, bytes, paused, took, recent, .. } =
        &view.protection;
    let is_held = !view.machine.as_ref()?.gate.barrier.is_open();
    let state = match (end_reason, is_held) {
        (None, false) => return None,
        (None, true) if *is_named => SyncState::Ready,
        (None, true) => SyncState::Starting,
        (Some(_), true) => SyncState::Ending,
        (Some(_), false) if view.protection.is_suspended => SyncState::Suspended,
        (Some(_), false) => SyncState::Ended,
    };
    Some(StandbyStatus {
        state: state.as_str().into(),
        reason: end_reason.clone().unwrap_or_default(),
        generation: *generation,
        syncs: *syncs,
        sent_bytes: *bytes,
        paused_us: paused.as_micros() as u64,
        sync_us: took.as_micros() as u64,
        latency_us: recent.latency.as_micros() as u64,
        bytes_per_s: recent.bytes_per_s,
        median_pause_us: recent.median_pause.as_micros() as u64,
        paused_percent: recent.paused_percent,
    })
}
