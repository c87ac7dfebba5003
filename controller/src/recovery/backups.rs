//! Makes configuration backups: on request, and on the leader soon after each change.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::recovery::RecoveryChange;
use bellwether_core::version;
use bellwether_member::MEMBER_FILE;
use bellwether_proto::v1;
use bellwether_proto::v1::configuration_backups_server::ConfigurationBackups;
use futures::stream;
use tokio::time::{Instant, sleep};

use super::file::{self, Contents};
use crate::base::agents::{storage, within};
use crate::base::commit::{commit, confirm, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::Replies;
use crate::base::rpc::{BoxStream, serve};

/// A configuration backup is written this often even if the replicated state has not changed, because the files in the
/// data directory may have.
pub const INTERVAL_MS_MAX: u64 = 24 * 3_600_000;
const INTERVAL_MIN: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const STORE_TIMEOUT: Duration = Duration::from_secs(120);
const PART_BYTES: usize = 1 << 20;
/// The size limit of a file in the backup. Keys and settings are small, so a larger file is neither.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// The directories whose files are backed up: the data directory itself, and the two that hold the fence devices'
/// settings.
const DIRECTORIES: [&str; 3] = ["", "power", "storage"];
/// The files that are left out of a backup, because a restored controller creates its own. `cert.pem` is not among
/// them, because during a CA rotation it identifies the issuing CA.
const NOT_SAVED: [&str; 2] = [MEMBER_FILE, "key.pem"];

pub struct BackupsApi {
    pub controller: Arc<Controller>,
}

serve! {
    impl ConfigurationBackups for BackupsApi {
        type BackUpConfigurationStream = Replies<v1::ConfigurationBackupPart>;

        fn create_recovery_key(v1::CreateRecoveryKeyRequest, by) -> v1::RecoveryKey;
        fn back_up_configuration(v1::BackUpConfigurationRequest) -> Replies<v1::ConfigurationBackupPart>;
        fn list_suspended_access(v1::ListSuspendedAccessRequest) -> v1::SuspendedAccess;
        fn confirm_access(v1::ConfirmAccessRequest, by) -> v1::SuspendedAccess;
    }
}

impl BackupsApi {
    async fn create_recovery_key(
        &self,
        request: v1::CreateRecoveryKeyRequest,
        by: String,
    ) -> Result<v1::RecoveryKey, Error> {
        let controller = &self.controller;
        version::require(&controller.state(), &controller.support(None), version::MAINTENANCE)
            .map_err(refusal)?;
        if controller.state().recovery.key.is_some() && !request.replace {
            return Err(Error::already_exists(
                "the cluster has a recovery key; to replace it, run `bell cluster recovery-key --replace`",
            ));
        }
        let key = match request.key.as_str() {
            "" => file::new_key().map_err(|error| Error::internal(error.to_string()))?,
            given => file::parse_key(given).map_err(|error| Error::invalid(error.to_string()))?,
        };
        let shown = file::show_key(&key);
        commit(controller, Change::Recovery(RecoveryChange::SetKey { key, by })).await?;
        Ok(v1::RecoveryKey { key: shown })
    }

    async fn back_up_configuration(
        &self,
        request: v1::BackUpConfigurationRequest,
    ) -> Result<BoxStream<v1::ConfigurationBackupPart>, Error> {
        let parts = if request.to_storage {
            vec![store(&self.controller).await?]
        } else {
            let part = |data: &[u8]| v1::ConfigurationBackupPart {
                data: data.into(),
                path: String::new(),
            };
            make(&self.controller).await?.chunks(PART_BYTES).map(part).collect()
        };
        Ok(Box::pin(stream::iter(parts.into_iter().map(Ok))))
    }
}

/// Writes a configuration backup soon after each change. Runs while this controller leads.
pub async fn back_up_changes(controller: Arc<Controller>) {
    let (mut saved_changes, mut last): (_, Option<(Instant, _)>) = (None, None);
    loop {
        sleep(POLL_INTERVAL).await;
        let changes = controller.raft.view().changes;
        let (key, backup_at) = {
            let recovery = &controller.state().recovery;
            (recovery.key.clone(), recovery.backup_at)
        };
        let is_due = saved_changes != Some(changes)
            || controller.clock.now_ms().abs_diff(backup_at) > INTERVAL_MS_MAX;
        let is_early =
            last.as_ref().is_some_and(|(at, used)| at.elapsed() < INTERVAL_MIN && *used == key);
        let has_node = controller.state().nodes.values().any(|node| node.is_online());
        if key.is_none() || !is_due || is_early || !has_node {
            continue;
        }
        last = Some((Instant::now(), key));
        match store(&controller).await {
            // Add 1, because recording the backup is itself a change, which must not trigger another backup.
            Ok(_) => saved_changes = Some(changes + 1),
            Err(error) => note_failure(&controller, error.message().to_owned()).await,
        }
    }
}

async fn note_failure(controller: &Controller, error: String) {
    if controller.state().recovery.backup_error.as_ref() == Some(&error) {
        return;
    }
    tracing::warn!(error, "cannot back up the configuration");
    let change = Change::Recovery(RecoveryChange::NoteBackup { error: Some(error) });
    if let Err(error) = controller.propose(change).await {
        tracing::debug!(%error, "cannot record the failure of a configuration backup");
    }
}

/// Creates a backup of the cluster's configuration, and asks a node to write it to the default storage.
async fn store(controller: &Controller) -> Result<v1::ConfigurationBackupPart, Error> {
    let data = make(controller).await?;
    let (storage, created_at_ms) = (storage(&controller.state()), controller.clock.now_ms());
    let request = v1::StoreConfigurationRequest { storage, created_at_ms, data };
    let stored = crate::base::agents::on_any_node(controller, |mut agent| {
        let request = within(STORE_TIMEOUT, request.clone());
        async move { agent.store_configuration(request).await }
    });
    let stored = stored.await?;
    commit(controller, Change::Recovery(RecoveryChange::NoteBackup { error: None })).await?;
    Ok(stored)
}

/// Builds the encrypted backup file.
async fn make(controller: &Controller) -> Result<Vec<u8>, Error> {
    // Confirm the leadership. Otherwise a deposed leader could write the newest backup from an outdated state.
    let term = confirm(controller).await?.term;
    let view = controller.raft.view();
    let key = view.state.recovery.key.clone().ok_or_else(|| {
        Error::refused(
            "the cluster has no recovery key; create one with `bell cluster recovery-key`",
        )
    })?;
    if view.state.is_recovering() {
        return Err(Error::refused("the cluster is recovering; wait until that has ended"));
    }
    let (data_dir, created_at_ms) = (controller.data_dir.clone(), controller.clock.now_ms());
    let work = move || -> anyhow::Result<Vec<u8>> {
        let index = view.last_applied.map_or(0, |at| at.index);
        let state = bellwether_raft::pack_state(&view.state);
        drop(view);
        let contents = Contents { created_at_ms, term, index, state, files: files(&data_dir)? };
        anyhow::ensure!(
            contents.files.contains_key("ca-key.pem"),
            "the leader lacks `ca-key.pem`; copy it from another controller's data directory"
        );
        Ok(file::seal(&key, &contents)?)
    };
    let made = tokio::task::spawn_blocking(work).await.map_err(anyhow::Error::from).flatten();
    made.map_err(|error| Error::refused(format!("{error:#}")))
}

/// The keys and settings of a data directory.
fn files(data_dir: &Path) -> anyhow::Result<BTreeMap<String, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for directory in DIRECTORIES {
        let entries = match std::fs::read_dir(data_dir.join(directory)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let (path, name) = entry.map(|it| (it.path(), it.file_name()))?;
            let name = Path::new(directory).join(name).display().to_string();
            let is_small = |it: std::fs::Metadata| it.is_file() && it.len() <= FILE_BYTES_MAX;
            let is_wanted = !name.starts_with("raft.")
                && !name.starts_with('.')
                && !NOT_SAVED.contains(&&*name);
            if is_wanted && std::fs::metadata(&path).is_ok_and(is_small) {
                let read = std::fs::read(&path);
                files.insert(
                    name,
                    read.map_err(|it| anyhow::anyhow!("read {}: {it}", path.display()))?,
                );
            }
        }
    }
    Ok(files)
}
