//! The steps of the `TakePoint` call, which preserves the disks' contents at one instant. Timeouts protect the guest
//! from a caller that stalls.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::devices::guest_agent::AgentError;
use crate::devices::guest_agent::Frozen;
use bellwether_proto::v1::point_reply::Kind as Reply;
use bellwether_proto::v1::point_request::Kind as Step;
use bellwether_proto::v1::{
    self, Consistency, CutPoint, PointCut, PointReady, PointReply, PointRequest,
};
use bellwether_tracking::{BLOCK_BYTES, Bitmap};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::Status;

use super::Listener;
use super::service::Service;
use crate::devices::block::PointError;
use crate::machine::Machine;
use crate::protection::recovery_point::{Point, PointOptions, serve_nbd};

/// The maximum time that a frozen guest waits for the request to cut (create) the point. The caller may be waiting for
/// the other VMs of a consistency group.
const FROZEN_MAX: Duration = Duration::from_secs(20);
/// The timeout for cutting (creating) the point. It includes the time that the VMM's driver thread needs to finish an
/// earlier command.
const CUT_MAX: Duration = Duration::from_secs(10);
const HOLD_MAX: Duration = Duration::from_secs(5);
/// The timeout for waiting until an earlier point has ended.
const TURN_MAX: Duration = Duration::from_secs(5);
const CONSUMER_BYTES_MAX: usize = 64;
const BLOCK_BYTES_MAX: u64 = 4 << 20;

type Call = super::capture::Call<PointRequest, PointReply>;

/// The result of freezing the guest's file systems: the frozen guest, or the reason why it is not frozen.
type Freeze<'a> = Result<Frozen<'a>, NotFrozen>;

/// Why a point is only crash-consistent.
#[derive(Debug, thiserror::Error)]
enum NotFrozen {
    #[error("no freeze was requested")]
    NotRequested,
    #[error("the guest is paused")]
    Paused,
    #[error(transparent)]
    Agent(AgentError),
    #[error("the guest was thawed because the backup was late")]
    Late,
    #[error("the freeze did not last: {0}")]
    Interrupted(AgentError),
}

impl From<PointError> for Status {
    fn from(error: PointError) -> Self {
        match error {
            PointError::Aborted(_) => Self::aborted(error.to_string()),
            PointError::NoFreeSpace(_) => Self::resource_exhausted(error.to_string()),
            PointError::Failed(_) => Self::failed_precondition(error.to_string()),
        }
    }
}

pub(super) async fn take(service: Service, mut call: Call) -> Result<(), Status> {
    let busy = |_| Status::aborted("another point of this VM is under way");
    let turn = timeout(TURN_MAX, service.point_turn.lock()).await.map_err(busy)?;
    let machine = service.running_machine()?;
    let (freeze, cut) = freeze_until_cut(&machine, &mut call).await?;
    let (hold, options) = (cut.hold, to_options(cut)?);

    let seat = timeout(TURN_MAX, service.seats.take(&options.consumer)).await.map_err(busy)?;
    let cutting = service.handle.call(move |driver| Ok(driver.cut(options)));
    let cut = timeout(CUT_MAX, cutting).await.ok().and_then(Result::ok);
    let (point, pause) = cut.unwrap_or(Err(PointError::Aborted("the VMM is busy or exiting")))?;
    let point = Arc::new(point);
    let cut = reply(Reply::Cut(PointCut {}));
    let pause_us = if hold {
        call.send(cut).await?;
        let late = |_| PointError::Aborted("the other VMs of the group were not ready in time");
        timeout(HOLD_MAX, expect_resume(&mut call)).await.map_err(late)??;
        pause.end()
    } else {
        let pause_us = pause.end();
        call.send(cut).await?;
        pause_us
    };
    let consistency = thaw(freeze).await;
    drop(turn);
    if !hold {
        expect_resume(&mut call).await?;
    }
    tracing::debug!(consistency = consistency.level, pause_us, "point taken");
    let ready = PointReady { consistency: Some(consistency), pause_us, ..PointReady::default() };
    serve(&seat.socket(&service.nbd_socket), &mut call, point, ready).await
}

async fn freeze_until_cut<'a>(
    machine: &'a Machine,
    call: &mut Call,
) -> Result<(Freeze<'a>, CutPoint), Status> {
    let mut freeze = Err(NotFrozen::NotRequested);
    let mut request = call.receive().await?;
    if let Some(Step::Freeze(_)) = request.kind {
        freeze = if machine.gate.is_open() {
            machine.guest.freeze().await.map_err(NotFrozen::Agent)
        } else {
            Err(NotFrozen::Paused)
        };
        call.send(reply(Reply::Frozen(consistency(&freeze)))).await?;
        request = match timeout(FROZEN_MAX, call.receive()).await {
            Ok(request) => request?,
            Err(_) => {
                freeze = freeze.and(Err(NotFrozen::Late));
                call.receive().await?
            }
        };
    }
    match request.kind {
        Some(Step::Cut(cut)) => Ok((freeze, cut)),
        _ => Err(Status::invalid_argument("expected the step `cut`")),
    }
}

async fn expect_resume(call: &mut Call) -> Result<(), Status> {
    match call.receive().await?.kind {
        Some(Step::Resume(_)) => Ok(()),
        _ => Err(Status::invalid_argument("expected the step `resume`")),
    }
}

/// Thaws the guest, and returns the consistency that the freeze achieved.
async fn thaw(freeze: Freeze<'_>) -> Consistency {
    let achieved = consistency(&freeze);
    let Ok(frozen) = freeze else { return achieved };
    match frozen.thaw().await {
        Ok(()) => achieved,
        Err(error) => consistency(&Err(NotFrozen::Interrupted(error))),
    }
}

fn consistency(freeze: &Freeze<'_>) -> Consistency {
    let (level, note) = match freeze {
        Ok(frozen) if frozen.has_hooks => ("application", String::new()),
        Ok(_) => ("file-system", String::new()),
        Err(why) => ("crash", why.to_string()),
    };
    Consistency { level: level.into(), note }
}

/// Serves the point to its reader, until the point fails or the call's stream ends.
async fn serve(
    nbd_socket: &Path,
    call: &mut Call,
    point: Arc<Point>,
    ready: PointReady,
) -> Result<(), Status> {
    let internal = |error: &dyn std::error::Error| Status::internal(error.to_string());
    let offered = Arc::clone(&point);
    let disks = spawn_blocking(move || offered.offer().map(|wanted| describe(&offered, &wanted)));
    let disks = disks.await.map_err(|error| internal(&error))??;
    let socket = Listener::bind(nbd_socket).map_err(|error| internal(&error))?;
    let nbd_socket = nbd_socket.display().to_string();
    call.send(reply(Reply::Ready(PointReady { nbd_socket, disks, ..ready }))).await?;
    tokio::select! {
        served = serve_nbd(&point, &socket.listener) => served.map_err(|error| internal(&error)),
        error = point.budget.failure() => Err(error.into()),
        _ = call.receive() => Ok(()),
    }
}

fn describe(point: &Point, wanted: &[Bitmap]) -> Vec<v1::PointDisk> {
    let block_bytes = point.options.block_bytes;
    let disks = point.disks.iter().zip(wanted).map(|(it, wanted)| {
        let changed = it.cut.changed.as_ref();
        let bitmap = |changed: &Bitmap| changed.in_blocks_of(block_bytes).to_bytes(it.bytes());
        v1::PointDisk {
            slot: it.disk().index() as u32,
            path: it.disk().path().display().to_string(),
            bytes: it.bytes(),
            token: it.cut.token.clone(),
            is_tracked: changed.is_ok(),
            changed: changed.map(bitmap).unwrap_or_default(),
            doubt: changed.err().map(ToString::to_string).unwrap_or_default(),
            wanted: wanted.to_bytes(it.bytes()),
        }
    });
    disks.collect()
}

fn reply(kind: Reply) -> PointReply {
    PointReply { kind: Some(kind) }
}

fn to_options(cut: CutPoint) -> Result<PointOptions, Status> {
    let CutPoint { consumer, since, also, everything, scratch_bytes_max, .. } = cut;
    let (block_bytes, scratch_directory) =
        (u64::from(cut.block_bytes), PathBuf::from(cut.scratch_directory));
    if !block_bytes.is_power_of_two() || !(BLOCK_BYTES..=BLOCK_BYTES_MAX).contains(&block_bytes) {
        return Err(Status::invalid_argument(
            "block_bytes must be a power of two, 64 KiB to 4 MiB",
        ));
    }
    if consumer.len() > CONSUMER_BYTES_MAX || !scratch_directory.is_absolute() {
        return Err(Status::invalid_argument(
            "a point needs a consumer of at most 64 bytes, and an absolute scratch directory",
        ));
    }
    let scratch_bytes_max = (scratch_bytes_max > 0).then_some(scratch_bytes_max);
    Ok(PointOptions {
        consumer,
        since,
        also: also.iter().map(|(slot, it)| (*slot, Bitmap::from_bytes(block_bytes, it))).collect(),
        everything,
        block_bytes,
        scratch_directory,
        scratch_bytes_max,
    })
}
