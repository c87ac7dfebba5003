//! The `Capture` service. Each call runs as a task, which ends when the call's stream ends. If the task has frozen or
//! paused the guest, or holds a backup point, it releases them at that moment.

use std::future::Future;
use std::sync::Arc;

use bellwether_proto::v1::capture_server::Capture;
use bellwether_proto::v1::{FillBlock, FillRequest, PointReply, PointRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::service::Service;
use super::{fill, point};
use crate::lifecycle::Phase;
use crate::machine::Machine;

/// The capacity of a call's outgoing queue. One batch of `FillDisks` requests fits into the queue.
const QUEUED_MAX: usize = 64;

/// The size limit of a request. A `CutPoint` request can carry a bitmap for each disk, of 2 MiB per TiB of disk.
pub(super) const REQUEST_BYTES_MAX: usize = 128 << 20;

type Replies<T> = ReceiverStream<Result<T, Status>>;

/// The request stream and the reply stream of one call.
pub(super) struct Call<In, Out> {
    inputs: Streaming<In>,
    outputs: mpsc::Sender<Result<Out, Status>>,
}

impl<In, Out> Call<In, Out> {
    pub async fn receive(&mut self) -> Result<In, Status> {
        self.inputs.message().await?.ok_or_else(ended)
    }

    pub async fn send(&mut self, output: Out) -> Result<(), Status> {
        self.outputs.send(Ok(output)).await.map_err(|_| ended())
    }
}

fn ended() -> Status {
    Status::cancelled("the caller has ended the stream")
}

fn spawn<In, Out: Send + 'static, F>(
    request: Request<Streaming<In>>,
    work: impl FnOnce(Call<In, Out>) -> F,
) -> Response<Replies<Out>>
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (outputs, replies) = mpsc::channel(QUEUED_MAX);
    let work = work(Call { inputs: request.into_inner(), outputs: outputs.clone() });
    tokio::spawn(async move {
        tokio::select! {
            () = outputs.closed() => {}
            result = work => if let Err(status) = result {
                let _caller_gone = outputs.send(Err(status)).await;
            }
        }
    });
    Response::new(ReceiverStream::new(replies))
}

impl Service {
    pub(super) fn running_machine(&self) -> Result<Arc<Machine>, Status> {
        let view = self.handle.status_cache.view();
        let machine = if view.phase == Phase::Running { view.machine.clone() } else { None };
        machine.ok_or_else(|| Status::aborted("the VM is not running on this node"))
    }
}

#[tonic::async_trait]
impl Capture for Service {
    type TakePointStream = Replies<PointReply>;
    type FillDisksStream = Replies<FillRequest>;

    async fn take_point(
        &self,
        request: Request<Streaming<PointRequest>>,
    ) -> Result<Response<Self::TakePointStream>, Status> {
        Ok(spawn(request, |call| point::take(self.clone(), call)))
    }

    async fn count_writes(
        &self,
        _: Request<bellwether_proto::v1::CountWritesRequest>,
    ) -> Result<Response<bellwether_proto::v1::WriteCount>, Status> {
        let disks = self.running_machine()?.writable_disks();
        let bytes = disks.iter().map(|unit| unit.device.disk().written_bytes()).sum();
        Ok(Response::new(bellwether_proto::v1::WriteCount { bytes }))
    }

    async fn fill_disks(
        &self,
        request: Request<Streaming<FillBlock>>,
    ) -> Result<Response<Self::FillDisksStream>, Status> {
        Ok(spawn(request, |call| fill::fill(self.clone(), call)))
    }
}
