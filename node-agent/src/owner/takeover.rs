//! Takeover: acquires the locks that prove that no other VMM of this VM can write.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_agent_core::Answer;
use bellwether_agent_steps::{Command as _, Done, Failure, VmmError};
use bellwether_claim::{Claim, claim_path};
use bellwether_proto::v1;
use bellwether_types::{Handover, PausePromise};

use super::files::on_storage;
use super::host::millis;
use super::{Command, Details, Reply, VmHost, shut_out};

pub(super) async fn lock(
    host: &VmHost,
    command: &Command,
    at_most: Duration,
) -> Result<Done<Reply>, Failure> {
    if let Details::TakeOver { shut_out: Some(terms), .. } = &command.details {
        let by_owner = host.node.owner_fencing.by_owner(terms.pause_ms);
        // An earlier attempt may still wait for a stalled storage. If the owner changed during it, the standby would get
        // the claim with disks that it cannot write. The VMM answers this attempt only after that one.
        if !by_owner.is_empty()
            && let held @ Done::Answer(_) = try_lock(host, command, Duration::ZERO, at_most).await?
        {
            return Ok(held);
        }
        let disks = terms.disks.iter().map(PathBuf::from).collect();
        let storage = Path::new(&terms.storage);
        shut_out::if_quiet(host, &command.stamped, storage, terms.pause_ms, &by_owner, disks)
            .await?;
    }
    try_lock(host, command, command.lock_wait(), at_most).await
}

async fn try_lock(
    host: &VmHost,
    command: &Command,
    wait: Duration,
    at_most: Duration,
) -> Result<Done<Reply>, Failure> {
    let mut client = host.connection()?.client();
    let request = v1::LockRequest { epoch: command.stamped.epoch.0, wait_ms: millis(wait) };
    // Read the claim's write counter in a separate task, so that a successful takeover does not wait for the read.
    let before = tokio::spawn(claim_serial(host));
    let locked = host.call(&command.stamped, at_most, client.lock(request)).await;
    let holder = match locked.map_err(VmmError::from) {
        Ok(status) if status.locked => {
            let handover = status.handover.map(Handover::try_from).transpose();
            let handover = handover.map_err(|error| Failure::internal(error.to_string()))?;
            let predecessor = status.predecessor.map(PausePromise::from);
            return Ok(Done::Answer(Answer::TakenOver { handover, predecessor }));
        }
        Ok(status) => status.reason,
        Err(error) => error.holder().map(String::from).ok_or(error)?,
    };
    let before = before.await.ok().flatten();
    let lives = before.is_some() && claim_serial(host).await > before;
    Ok(Done::Other(Reply::NotHeld { holder, lives }))
}

/// How many times the VM's claim has been written; `None` if the claim cannot be read.
fn claim_serial(host: &VmHost) -> impl Future<Output = Option<u64>> + Send + use<> {
    let path = host.node.session.storage().map(|storage| claim_path(&storage, host.vm));
    async move {
        let path = path?;
        let look = path.clone();
        on_storage(&path, move || Ok(Claim::serial(&look)?)).await.ok()
    }
}
