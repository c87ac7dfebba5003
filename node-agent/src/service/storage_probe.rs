//! Probes of the shared storage, for `bell cluster validate`.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use bellwether_claim::storage_probe::{self, ProbeFile, ProbeFileState, probe_path};
use bellwether_proto::v1;
use bellwether_types::ClusterId;
use futures::Stream;
use futures::stream;
use tokio::sync::mpsc;
use tonic::Status;
use uuid::Uuid;

use crate::clock;

/// The longest time for which a lock is held. A caller that has not disconnected by then is assumed to be gone.
const HOLD_MAX: Duration = Duration::from_secs(30);

/// The storage and the file of one probe.
struct Place {
    storage: PathBuf,
    file: PathBuf,
    remove: bool,
}

impl TryFrom<v1::TrialRequest> for Place {
    type Error = Status;

    fn try_from(request: v1::TrialRequest) -> Result<Self, Status> {
        // The probe's ID becomes part of a file name, so it must be a UUID.
        let id = Uuid::parse_str(&request.trial)
            .map_err(|error| Status::invalid_argument(format!("`trial`: {error}")))?;
        let storage = PathBuf::from(request.storage);
        Ok(Self { file: probe_path(&storage, id), storage, remove: request.remove })
    }
}

/// Holds the file's lock until the caller drops the stream.
pub async fn hold(
    request: v1::TrialRequest,
    cluster: ClusterId,
) -> Result<impl Stream<Item = Result<v1::TrialHeld, Status>>, Status> {
    let place = Place::try_from(request)?;
    let begun = Instant::now();
    let word = Uuid::new_v4();
    let held = on_storage(place, cluster, move |place| {
        storage_probe::sweep(&place.storage, SystemTime::now())?;
        ProbeFile::begin(&place.file, word)
    })
    .await?;
    let took_us = u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX);
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let sent = sender.send(Ok(v1::TrialHeld { word: word.to_string(), took_us })).await;
        if sent.is_ok() {
            let _hung_up = tokio::time::timeout(HOLD_MAX, sender.closed()).await;
        }
        // Unlocking may block on the storage.
        let _released = tokio::task::spawn_blocking(move || drop(held)).await;
    });
    Ok(stream::unfold(receiver, |mut receiver| async move {
        receiver.recv().await.map(|item| (item, receiver))
    }))
}

pub async fn read_probe(
    request: v1::TrialRequest,
    cluster: ClusterId,
) -> Result<v1::TrialSight, Status> {
    let place = Place::try_from(request)?;
    let seen = on_storage(place, cluster, |place| {
        let seen = storage_probe::read_probe(&place.file)?;
        if place.remove {
            std::fs::remove_file(&place.file)?;
        }
        Ok(seen)
    });
    let ProbeFileState { word, locked } = seen.await?;
    Ok(v1::TrialSight { word: word.to_string(), locked, wall_ms: clock::wall_ms() })
}

/// Checks the storage in the same way as before starting a VM. Then runs `work` on a separate thread, because the
/// storage may block.
async fn on_storage<T: Send + 'static>(
    place: Place,
    cluster: ClusterId,
    work: impl FnOnce(&Place) -> std::io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    super::on_storage(place.storage.clone(), cluster, move |_| {
        work(&place).map_err(|error| {
            let text = format!("{}: {error}", place.file.display());
            match error.kind() {
                std::io::ErrorKind::NotFound => Status::not_found(text),
                _ => Status::failed_precondition(text),
            }
        })
    })
    .await
}
