//! The `HostCheckpoints` service.

use std::path::PathBuf;

use bellwether_proto::v1;
use bellwether_proto::v1::host_checkpoints_server::HostCheckpoints;
use bellwether_proto::v1::thin_copy_request::Verb;
use bellwether_tracking::thin::{self, Invalid, Usage};
use bellwether_types::encryption::disk_bytes;
use bellwether_volume::{Context, Report, Target, ThinDisk};
use tonic::{Request, Response, Status};

use super::{Answered, FileRef, FilesService, Replies, Storage, parse_path, streams};

impl FilesService {
    /// Returns the disk, the default storage and the copy of a request.
    async fn thin_files(
        &self,
        request: v1::ThinCopyRequest,
    ) -> Result<(FileRef, PathBuf, PathBuf), Status> {
        let storage = Storage::parse(request.storage.unwrap_or_default())?;
        self.check_mounted(storage.clone()).await?;
        Ok((FileRef::parse(request.disk)?, storage.path, parse_path(&request.copy)?))
    }
}

#[tonic::async_trait]
impl HostCheckpoints for FilesService {
    type ChangeThinCopyStream = Replies<v1::FileProgress>;

    async fn change_thin_copy(
        &self,
        request: Request<v1::ThinCopyRequest>,
    ) -> Answered<Self::ChangeThinCopyStream> {
        let verb = Verb::try_from(request.get_ref().verb)
            .map_err(|_| Status::unimplemented("upgrade this node's agent"))?;
        let (disk, storage, copy) = self.thin_files(request.into_inner()).await?;
        let (this, (progress, reports)) = (self.clone(), streams::progress_channel());
        let change = move |target: &Target, _: Report| {
            let open = || ThinDisk::open(&storage, copy.parent().unwrap_or(&copy), target.path());
            let disk = open();
            let is_lost = disk.as_ref().is_err_and(|it| it.is_not_found());
            match verb {
                Verb::Take => return Ok(disk_bytes(&copy, disk?.take(&copy)?)),
                Verb::Verify if is_lost => ThinDisk::recover(target.path(), &copy, false)?,
                Verb::Revert if is_lost => {
                    ThinDisk::recover(target.path(), &copy, true)?;
                    open()?.revert(&copy, &progress)?
                }
                Verb::Verify => disk?.verify(&copy, &progress)?,
                Verb::Revert => disk?.revert(&copy, &progress)?,
                // The copies of a lost disk are beyond saving, and must not block its replacement.
                _ if is_lost => {}
                Verb::MakeFull | Verb::MakeFullOrInvalid => {
                    disk?.make_full(verb != Verb::MakeFull, &progress)?
                }
            }
            Ok(0)
        };
        let path = Some(disk.target.path().to_owned());
        let work =
            async move { this.on_file_from(disk, path, change).await.map(streams::finished) };
        Ok(Response::new(streams::with_progress(work, reports)))
    }

    async fn inspect_thin_copy(
        &self,
        request: Request<v1::ThinCopyRequest>,
    ) -> Answered<v1::ThinCopyStatus> {
        let (disk, _, copy) = self.thin_files(request.into_inner()).await?;
        let status = self.on_file_briefly(disk, move |disk, _| {
            let usage = thin::inspect(&thin::find(&copy).context("look up", &copy)?, disk.path());
            if let Some(why) = usage.as_ref().err().and_then(Invalid::of) {
                return Ok(v1::ThinCopyStatus { invalid: why.to_string(), ..Default::default() });
            }
            let Usage { bytes, is_full } = usage.context("inspect", &copy)?;
            Ok(v1::ThinCopyStatus { bytes, full: is_full, invalid: String::new() })
        });
        status.await.map(Response::new)
    }
}
