//! Uploads and downloads. The leader relays the frames between the client and a node.

use std::path::Path;
use std::time::Duration;

use bellwether_core::access::auth::Permission;
use bellwether_core::storage::catalog::Volume;
use bellwether_proto::v1;
use bellwether_types::DiskFormat;
use bellwether_types::text::shorten;
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::new_volumes::{self, NewVolumes, Target};
use super::volumes::{at_rest, kind_of};
use crate::base::commit::refusal;
use crate::base::rpc::BoxStream;
use crate::scope::handler::AdminApi;

/// A client that sends nothing for this long has given up. Skipping a long run of zeros takes it a while.
const IDLE_MAX: Duration = Duration::from_secs(600);
const SOURCE_CHARS_MAX: usize = 256;

impl AdminApi {
    pub async fn upload(
        &self,
        mut frames: Streaming<v1::UploadFrame>,
    ) -> Result<v1::Volume, Status> {
        self.require_catalog()?;
        let header = next(&mut frames).await?.header;
        let header = header.filter(|header| header.bytes > 0);
        let header = header
            .ok_or_else(|| Status::invalid_argument("the upload has no header, or is empty"))?;
        if !matches!(header.format.as_str(), "" | "raw") {
            let text =
                "the cluster takes only raw disks; import other formats with `bell image import`";
            return Err(Status::invalid_argument(text));
        }
        let kind = kind_of(&header.kind)?;
        let volume = new_volumes::volume(
            kind,
            &header.name,
            &header.storage,
            &shorten(&header.source, SOURCE_CHARS_MAX),
        );
        let mut new = NewVolumes::new(&self.controller);
        let uploaded = async {
            let target = new.add(Volume { bytes: header.bytes, ..volume }, None).await?;
            new.finished.insert(target.file.path.clone(), header.bytes);
            relay(frames, target, header.bytes).await?;
            self.finish(&new).await
        };
        let uploaded = uploaded.await;
        new.settle(uploaded).await?;
        self.find_volume(kind, &header.name)
    }

    pub async fn download(
        &self,
        v1::DownloadRequest { vm, path }: v1::DownloadRequest,
    ) -> Result<BoxStream<v1::DataFrame>, Status> {
        let vm = self.find_vm(&vm)?;
        let copied = at_rest(&vm)?;
        let disk = vm.spec.disks.iter().find(|disk| disk.path == Path::new(&path));
        if disk.is_none_or(|disk| disk.format != DiskFormat::Raw) {
            return Err(Status::not_found(format!("VM {} has no raw disk {path}", vm.spec.name)));
        }
        if self.controller.state().volume_at(Path::new(&path)).is_none() {
            let action = "downloading a file that is not a managed disk";
            self.scope.require(Permission::HostPaths, "", action)?;
        }
        let (worker, file) = self.worker_for(&path, Some(&vm.spec)).await?;
        let frames =
            worker.client.clone().read_file(file).await.map_err(|status| worker.failed(&status))?;
        let api = self.clone();
        Ok(Box::pin(frames.into_inner().map(move |frame| {
            let frame = frame.map_err(|status| api.censor(worker.failed(&status)))?;
            api.controller.state().check_unchanged(copied).map_err(refusal)?;
            Ok(frame)
        })))
    }
}

async fn next(frames: &mut Streaming<v1::UploadFrame>) -> Result<v1::UploadFrame, Status> {
    let frame = tokio::time::timeout(IDLE_MAX, frames.message()).await;
    let frame = frame.ok().and_then(Result::ok).flatten();
    frame.ok_or_else(|| {
        Status::aborted("the upload was interrupted, and nothing was kept; start it again")
    })
}

async fn relay(
    mut frames: Streaming<v1::UploadFrame>,
    Target { file, worker }: Target,
    bytes: u64,
) -> Result<(), Status> {
    let (to_node, queue) = mpsc::channel(4);
    let forward = async move {
        let mut frame = v1::WriteFileFrame { file: Some(file), bytes, data: None };
        loop {
            let is_last = frame.data.as_ref().is_some_and(|data| data.last);
            // If the node has ended the call, its answer says why.
            if to_node.send(frame).await.is_err() || is_last {
                return Ok(());
            }
            frame =
                v1::WriteFileFrame { data: next(&mut frames).await?.data, ..Default::default() };
        }
    };
    let write = async {
        let written = worker.client.clone().write_file(ReceiverStream::new(queue)).await;
        written.map_err(|status| worker.failed(&status))
    };
    tokio::try_join!(forward, write).map(drop)
}
