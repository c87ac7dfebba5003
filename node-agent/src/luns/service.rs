//! The `HostLuns` service.

use std::sync::Arc;

use bellwether_proto::v1;
use bellwether_proto::v1::host_luns_server::HostLuns;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status};

use super::Luns;
use super::error::Result;
use super::examine::examine;

type Reply<T> = Result<Response<T>, Status>;

/// An examination keeps its thread for as long as a LUN does not answer. Two at once would each find the LUN in use.
static EXAMINATION: Semaphore = Semaphore::const_new(1);

pub struct LunsService(pub Arc<Luns>);

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Reply<T> {
    let outcome = spawn_blocking(work).await.map_err(|it| Status::internal(it.to_string()))?;
    outcome.map(Response::new).map_err(|it| Status::failed_precondition(it.to_string()))
}

#[tonic::async_trait]
impl HostLuns for LunsService {
    async fn configure_luns(&self, request: Request<v1::LunConfig>) -> Reply<v1::LunReports> {
        if request.get_ref().term < self.0.node.terms.highest() {
            return Err(Status::aborted("another controller is the leader"));
        }
        let luns = Arc::clone(&self.0);
        blocking(move || luns.configure(request.into_inner()).map(|()| luns.report())).await
    }

    async fn examine_luns(
        &self,
        request: Request<v1::ExamineLunsRequest>,
    ) -> Reply<v1::ExaminedLuns> {
        let turn = EXAMINATION.acquire().await.map_err(|it| Status::internal(it.to_string()))?;
        let luns = Arc::clone(&self.0);
        blocking(move || {
            let _turn = turn;
            examine(&luns.node, request.get_ref(), &luns.in_use())
        })
        .await
    }
}
