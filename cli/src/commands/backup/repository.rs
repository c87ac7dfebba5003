//! `bell backup repo …`.

use std::path::Path;
use std::time::Duration;

use bellwether_proto::v1;
use serde_json::json;

use super::secrets;
use crate::args::{BackupRepoCommand, RepoAccessArgs};
use crate::client::{BackupRecovery, Backups, Cluster};
use crate::commands::Session;
use crate::commands::access::require_version;
use crate::exit::{Exit, Failure, Subject};
use crate::output::{ToJson, backup as view, escape};

/// The leader has the nodes open a repository in up to three rounds, and waits 30 s for a silent one. Its error is more
/// useful than a timeout here.
const OPENING_TIMEOUT: Duration = Duration::from_secs(100);

pub async fn run(session: &Session<'_>, command: BackupRepoCommand) -> Result<(), Failure> {
    match command {
        BackupRepoCommand::Add { name, access, lock, id, yes } => {
            add(session, name, id, &access, lock, yes).await
        }
        BackupRepoCommand::Set { name, key_file, credentials_file } => {
            set(session, name, key_file.as_deref(), credentials_file.as_deref()).await
        }
        BackupRepoCommand::List => {
            let all = all(&session.cluster()?).await?;
            let empty = "no repositories yet; see `bell backup repo add --help`";
            session.output.table(&all.to_json(), &view::repositories(&all), empty)
        }
        BackupRepoCommand::Remove { name } => {
            let request = v1::RepositoryRequest { name: name.clone() };
            let call = async |mut client: Backups| client.remove_repository(request.clone()).await;
            let what = format!("remove repository {name}");
            session.cluster()?.change(&what, &Subject::Backup, call).await?;
            session.output.result(&json!({ "removed": name }), || {
                format!("repository {} removed; its backups stay, and need its key", escape(&name))
            })
        }
    }
}

pub async fn all(cluster: &Cluster) -> Result<Vec<v1::Repository>, Failure> {
    let call =
        async |mut client: Backups| client.list_repositories(v1::ListRepositoriesRequest {}).await;
    Ok(cluster.query("list the repositories", &Subject::Backup, call).await?.repositories)
}

async fn add(
    session: &Session<'_>,
    name: String,
    required_id: Option<String>,
    args: &RepoAccessArgs,
    lock: Option<u64>,
    yes: bool,
) -> Result<(), Failure> {
    if args.path.as_ref().is_some_and(|path| path.is_relative()) {
        return Err(Failure::usage("--path: give the absolute path that the nodes use"));
    }
    let (mut location, secrets) = secrets::access(args)?;
    let what = format!("add repository {name}");
    if let Some(lock_s) = lock {
        let period = view::period(lock_s);
        let question = format!(
            "Nobody, not even the bucket's owner, will be able to delete a backup or free its space for {period}. Continue?"
        );
        session.confirm(
            yes,
            &format!("backup repo add … --lock {period}"),
            &question,
            "leave out --lock",
        )?;
        require_version(&session.cluster()?, 3, "locks", true).await?;
        location.lock_s = lock_s.try_into().unwrap_or(u32::MAX);
    }
    let request = v1::AddRepositoryRequest {
        name,
        location: Some(location),
        secrets: Some(secrets),
        required_id: required_id.unwrap_or_default(),
    };
    let call = async |mut client: Backups| client.add_repository(request.clone()).await;
    let cluster = session.cluster()?.allowing(OPENING_TIMEOUT);
    let check = "check `bell backup repo list` before you retry; it may take a minute to appear";
    let added = (cluster.change(&what, &Subject::Backup, call).await)
        .map_err(|it| if it.exit == Exit::Unknown { it.remedy(check) } else { it })?;
    session.output.result(&added.to_json(), || {
        let name = &added.name;
        let place = view::place(&added);
        let lock = Some(view::lock(&added)).filter(|it| !it.is_empty());
        let lock =
            lock.map(|it| format!("; each new backup is locked for {it}")).unwrap_or_default();
        escape(&if added.created {
            format!("repository {name} created at {place}{lock}")
        } else {
            format!("the existing repository at {place} added as {name}{lock}")
        })
    })?;
    if added.created {
        session.output.warning(secrets::KEEP_A_COPY);
    }
    Ok(())
}

async fn set(
    session: &Session<'_>,
    name: String,
    key: Option<&Path>,
    credentials: Option<&Path>,
) -> Result<(), Failure> {
    let (s3_access_key_id, s3_secret_access_key) =
        credentials.map(|it| secrets::credentials(Some(it))).transpose()?.unwrap_or_default();
    let key = key.map(secrets::read_key).transpose()?.unwrap_or_default();
    let request = v1::EditRepositoryRequest {
        name: name.clone(),
        key,
        s3_access_key_id,
        s3_secret_access_key,
    };
    let call = async |mut client: BackupRecovery| client.edit_repository(request.clone()).await;
    let changed = session
        .cluster()?
        .allowing(OPENING_TIMEOUT)
        .change(&format!("change repository {name}"), &Subject::Backup, call)
        .await;
    let repeat = "keep the old and the new secrets, and repeat the command";
    let reply =
        changed.map_err(|it| if it.exit == Exit::Unknown { it.remedy(repeat) } else { it })?;
    let json = json!({ "changed": name, "notes": reply.notes });
    session.output.result(&json, || escape(&format!("repository {name} changed")))?;
    reply.notes.iter().for_each(|note| session.output.warning(note));
    if !request.key.is_empty() {
        session.output.warning(secrets::KEEP_A_COPY);
    }
    Ok(())
}
