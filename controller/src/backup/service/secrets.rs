//! Changes a repository's key and credentials.
//!
//! ```text
//!   the repository gets the new key --> the new key is tried --> commit --> the repository loses the old key
//! ```
//!
//! At every moment the committed key opens the repository, and repeating the request completes the change.

use bellwether_core::backup::{BackupChange, Secrets};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;

use crate::backup::mover::{self, Access, Job, Mover};
use crate::backup::{self, Activity};
use crate::base::commit::{confirm, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::no_worker;
use crate::scope::Requester;

pub async fn edit_repository(
    controller: &Controller,
    _: &Requester,
    request: v1::EditRepositoryRequest,
) -> Result<v1::EditRepositoryReply, Error> {
    backup::require_recovery(controller)?;
    let v1::EditRepositoryRequest { name, key, s3_access_key_id, s3_secret_access_key } = request;
    let name = Access::to(controller, &name)?.name;
    let _turn =
        controller.part::<Activity>().turn(&format!("secrets of {name}")).lock_owned().await;
    // An earlier request may have been dropped while its commit was under way.
    confirm(controller).await?;
    let mut old = Access::to(controller, &name)?;
    let (secrets, has_key) = (&mut old.repository.secrets, !key.is_empty());
    let check_writes = !s3_access_key_id.is_empty();
    match (s3_access_key_id.is_empty(), s3_secret_access_key.is_empty()) {
        (true, true) if has_key => {}
        (false, false) if old.repository.location.path.is_empty() => {
            *secrets = Secrets { s3_access_key_id, s3_secret_access_key, ..secrets.clone() };
        }
        (false, false) => {
            return Err(Error::invalid("this repository is a directory, and has no credentials"));
        }
        _ => {
            let text = "give a new key, or for a repository on S3 an access key ID with its secret";
            return Err(Error::invalid(text));
        }
    }
    let mut new = old.clone();
    if has_key {
        new.repository.secrets.key = key;
    }
    new.repository.check().map_err(refusal)?;

    let node = mover::nodes(&controller.state()).into_iter().next().ok_or_else(no_worker)?;
    let run = async |job| Mover::start(controller, &node, job).await?.drain(drop).await;
    let open = new.job(Some(Job::Open(v1::OpenJob { check_writes, ..Default::default() })));
    if has_key {
        let add = old.job(Some(Job::Key(v1::KeyJob { add: open.secrets.clone() })));
        // The old key fails if another cluster has already changed it.
        if let Err(error) = run(add).await {
            let is_replaced = run(old.job(open.kind.clone())).await.is_err();
            if !is_replaced || run(open.clone()).await.is_err() {
                return Err(error);
            }
        }
        failpoint::hold("repository.key-added").await;
    }
    run(open).await?;
    let (id, secrets) = (new.repository.id.clone(), new.repository.secrets.clone());
    backup::change(controller, BackupChange::SetSecrets { name, id, secrets }).await?;
    controller.part::<Activity>().probes.note_reachable(&new.repository);
    if !has_key {
        return Ok(v1::EditRepositoryReply::default());
    }
    failpoint::hold("repository.key-committed").await;
    let removed = run(new.job(Some(Job::Key(v1::KeyJob::default())))).await.map_err(|error| {
        Error::refused(format!(
            "the cluster uses the new key, but the old one may still work: {}; repeat the change",
            error.message()
        ))
    })?;
    Ok(v1::EditRepositoryReply { notes: removed.notes })
}
