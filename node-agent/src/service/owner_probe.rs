//! This node's half of a probe of fencing by ownership ([`bellwether_claim::ownership::probe`]).

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bellwether_claim::ownership::probe::{self, Probe, ProbeError};
use bellwether_proto::v1;
use parking_lot::Mutex;
use tonic::Status;
use uuid::Uuid;

use super::{AgentService, blocking};
use crate::files::FilesService;
use crate::owner_fencing::{OwnerFencing, ProbeFailure};

/// A probe that the leader has not ended within this time is abandoned.
const HOLD_MAX: Duration = Duration::from_secs(30);
const PROBES_MAX: usize = 64;

/// The probes that this node has begun, by storage and ID.
pub(super) type Probes = Arc<Mutex<HashMap<(PathBuf, Uuid), Begun>>>;

#[derive(Debug)]
pub(super) enum Begun {
    Holding(Probe),
    Failed(ProbeError),
    NotNfs,
}

impl AgentService {
    /// Checks that the storage is mounted, and returns its path and the probe's ID.
    async fn probe_of(&self, request: v1::OwnerProbeRequest) -> Result<(PathBuf, Uuid), Status> {
        // The probe's ID becomes part of a file name, so it must be a UUID.
        let id = Uuid::parse_str(&request.probe)
            .map_err(|error| Status::invalid_argument(format!("`probe`: {error}")))?;
        let root = PathBuf::from(&request.storage);
        let storage = v1::StorageRef { path: request.storage, marker: request.marker };
        FilesService::for_cluster(self.registry.cluster()).require_mounted(storage).await?;
        Ok((root, id))
    }

    pub(super) async fn begin_probe(&self, request: v1::OwnerProbeRequest) -> Result<(), Status> {
        let key = self.probe_of(request).await?;
        let is_refused = {
            let probes = self.probes.lock();
            probes.len() >= PROBES_MAX || probes.contains_key(&key)
        };
        if is_refused {
            let text = format!(
                "this probe or {PROBES_MAX} others have begun already; retry with a new ID"
            );
            return Err(Status::resource_exhausted(text));
        }
        let (root, id) = key.clone();
        let begin = move || {
            if !OwnerFencing::needs_probe(&root) {
                return Ok(Begun::NotNfs);
            }
            Ok(match Probe::begin(&root, id) {
                Ok(probe) => Begun::Holding(probe),
                Err(error) => Begun::Failed(error),
            })
        };
        let begun = blocking(&key.0.display().to_string(), begin).await?;
        self.probes.lock().insert(key.clone(), begun);
        let probes = Arc::clone(&self.probes);
        tokio::spawn(async move {
            tokio::time::sleep(HOLD_MAX).await;
            let abandoned = probes.lock().remove(&key);
            // Dropping the probe removes its file, which may block on the storage.
            tokio::task::spawn_blocking(move || drop(abandoned));
        });
        Ok(())
    }

    /// Changes the owner of the probe file. Returns why that failed, or an empty string on success.
    pub(super) async fn change_probe(
        &self,
        request: v1::OwnerProbeRequest,
    ) -> Result<String, Status> {
        let (root, id) = self.probe_of(request).await?;
        let which = root.display().to_string();
        let problem = blocking(&which, move || Ok(probe::take_over(&root, id).err())).await?;
        Ok(problem.map(|problem| problem.to_string()).unwrap_or_default())
    }

    pub(super) async fn end_probe(
        &self,
        request: v1::EndOwnerProbeRequest,
    ) -> Result<v1::StorageFencing, Status> {
        let missing = || Status::invalid_argument("the field `probe` is missing");
        let key = self.probe_of(request.probe.ok_or_else(missing)?).await?;
        let begun = self.probes.lock().remove(&key).ok_or_else(|| {
            Status::not_found(
                "this probe has not begun on this node, or has timed out; begin another",
            )
        })?;
        let (registry, root, changed) = (Arc::clone(&self.registry), key.0, request.changed);
        let which = root.display().to_string();
        let end = move || {
            let outcome = changed.map(|changed| match begun {
                Begun::Holding(probe) if changed.problem.is_empty() => {
                    probe.end().map_err(ProbeFailure::Here)
                }
                Begun::Holding(_) => Err(ProbeFailure::OnOtherNode(changed.problem)),
                Begun::Failed(error) => Err(ProbeFailure::Here(error)),
                Begun::NotNfs => Err(ProbeFailure::NotNfs),
            });
            Ok(registry.node().owner_fencing.record(&root, outcome))
        };
        blocking(&which, end).await
    }
}
