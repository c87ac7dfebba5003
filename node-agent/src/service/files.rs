//! Requests about files on the shared storage that need no VMM, so that any node can answer them.

use std::path::{Path, PathBuf};

use bellwether_claim::console_log::{self, ConsoleKind};
use bellwether_claim::identity::{DiskVersion, LocalId};
use bellwether_proto::v1;
use bellwether_types::ClusterId;
use tonic::Status;

use super::{blocking, on_storage};
use crate::{storage, wire};

/// The most paths in one request.
const PATHS_MAX: usize = 4096;

pub async fn identify(request: v1::IdentifyDisksRequest) -> Result<v1::IdentifyDisksReply, Status> {
    if request.paths.len() > PATHS_MAX {
        return Err(Status::invalid_argument(format!(
            "a request may contain at most {PATHS_MAX} paths"
        )));
    }
    let identity = |path: &String| match LocalId::at(Path::new(path)) {
        Ok(LocalId { device, inode }) => format!("{device}:{inode}"),
        Err(_) => String::new(),
    };
    let identities =
        blocking("of a disk", move || Ok(request.paths.iter().map(identity).collect()));
    Ok(v1::IdentifyDisksReply { identities: identities.await? })
}

pub async fn accept(request: v1::AcceptSavedDiskRequest, cluster: ClusterId) -> Result<(), Status> {
    let root = PathBuf::from(request.storage);
    let disk = PathBuf::from(request.path);
    let state_file = wire::state_file(request.file)?.path;
    if state_file.parent() != Some(&storage::state_dir(&root)) {
        return Err(Status::invalid_argument(
            "the state file is not on the cluster's shared storage",
        ));
    }
    on_storage(root, cluster, move |_| {
        let failed = |path: &Path, error| {
            Status::failed_precondition(format!("{}: {error}", path.display()))
        };
        match DiskVersion::at(&disk).map_err(|error| failed(&disk, error))? {
            Some(version) => {
                version.accept_for(&state_file).map_err(|error| failed(&state_file, error))
            }
            // Nothing to record for a block device: it has no modification time, so a restore does not check whether it
            // has changed.
            None => Ok(()),
        }
    })
    .await
}

pub async fn read_console_log(
    request: v1::ReadConsoleLogRequest,
    cluster: ClusterId,
) -> Result<v1::ConsoleLog, Status> {
    let vm = wire::vm_id(&request.vm_id)?;
    let kind = if request.hvc0 { ConsoleKind::Virtio } else { ConsoleKind::Serial };
    let parts = on_storage(request.storage.into(), cluster, move |root| {
        let directory = console_log::directory(root, vm);
        console_log::read(&directory, kind).map_err(|error| {
            Status::failed_precondition(format!("read {}: {error}", directory.display()))
        })
    });
    let parts = parts.await?.into_iter().map(|(epoch, data)| v1::ConsoleLogPart { epoch, data });
    Ok(v1::ConsoleLog { parts: parts.collect() })
}
