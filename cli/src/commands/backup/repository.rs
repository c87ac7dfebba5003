//! `bell backup repo …`.

use bellwether_proto::v1;
use serde_json::json;

use super::secrets;
use crate::args::{BackupRepoCommand, RepoAccessArgs};
use crate::client::{Backups, Cluster};
use crate::commands::Session;
use crate::exit::{Failure, Subject};
use crate::output::{ToJson, backup as view, escape};

pub async fn run(session: &Session<'_>, command: BackupRepoCommand) -> Result<(), Failure> {
    match command {
        BackupRepoCommand::Add { name, access } => add(session, name, &access).await,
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

async fn add(session: &Session<'_>, name: String, args: &RepoAccessArgs) -> Result<(), Failure> {
    if args.path.as_ref().is_some_and(|path| path.is_relative()) {
        return Err(Failure::usage("--path: give the absolute path that the nodes use"));
    }
    let (location, secrets) = secrets::access(args)?;
    let what = format!("add repository {name}");
    let request =
        v1::AddRepositoryRequest { name, location: Some(location), secrets: Some(secrets) };
    let call = async |mut client: Backups| client.add_repository(request.clone()).await;
    let added = session.cluster()?.change(&what, &Subject::Backup, call).await?;
    session.output.result(&added.to_json(), || {
        let (name, place) = (&added.name, view::place(&added));
        escape(&if added.created {
            format!("repository {name} created at {place}")
        } else {
            format!("the existing repository at {place} added as {name}")
        })
    })?;
    if added.created {
        session.output.warning(secrets::KEEP_A_COPY);
    }
    Ok(())
}
