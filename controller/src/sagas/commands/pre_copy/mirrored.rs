//! The pre-copy of a switchover between sites. Its pieces go to the other site instead of a destination node, and it
//! continues until the switchover allows the guest to be paused.

use std::time::Duration;

use bellwether_controller_steps::Agents;
use bellwether_core::saga::answer::Failure;
use bellwether_core::state::Runner;
use bellwether_core::tasks::task::Measures;
use bellwether_proto::v1;
use bellwether_types::PreCopy as Policy;
use tokio::time::timeout;
use tonic::Streaming;

use super::{Commands, PreCopy, Reader, Result, Tail};
use crate::dr::outgoing::Mirror;
use crate::sagas::answers::refused;

/// The pre-copy policy `give-up` aborts a migration whose downtime would exceed the VM's target. A switchover accepts
/// at least this much downtime, because the target does not account for the latency to a distant site.
const DOWNTIME_MS_ACCEPTED: u32 = 500;
/// The longest interval at which the leader tells the source VMM how many pieces the other site has received. The
/// leader repeats an unchanged count too, as when a VM waits for the other VMs of its group.
const ACKNOWLEDGE_INTERVAL: Duration = Duration::from_secs(5);

impl PreCopy<'_> {
    /// Follows the pre-copy until the switchover stops its VMs. Any failure ends the task, and the guest keeps running.
    pub async fn follow_mirrored(self, source: &Runner) -> Result<(Measures, Option<Tail>)> {
        let mirror = Mirror::join(&self.commands.controller, self.commands.task.vm);
        let mirror = mirror.ok_or_else(|| refused("the switchover was interrupted".into()))?;
        self.mirror(source, mirror).await.map_err(|failure| match failure {
            Failure::Unknown(error) => refused(error),
            known => known,
        })
    }

    async fn mirror(mut self, source: &Runner, mirror: Mirror) -> Result<(Measures, Option<Tail>)> {
        let commands = self.commands;
        let request = v1::StartPreCopyRequest {
            distant: true,
            finish_anyway: true,
            ..commands.pre_copy_request(source, true)?
        };
        let too_old = || refused("the VMM is too old for a warm switchover; use --cold".into());
        let mut stream = commands.start_pre_copy(source, request).await?.ok_or_else(too_old)?;
        tokio::select! {
            released = mirror.released() => released.map_err(refused)?,
            Err(failure) = self.pass_on(&mut stream, &mirror) => return Err(failure),
            Err(failure) = acknowledge(commands, source, &mirror) => return Err(failure),
        }
        Ok((self.measures(), Some(Tail { reader: Reader::Site(mirror), stream })))
    }

    /// Forwards the pre-copy's pieces to the other site. Returns only if the pre-copy fails.
    async fn pass_on(
        &mut self,
        stream: &mut Streaming<v1::PreCopyProgress>,
        mirror: &Mirror,
    ) -> Result<()> {
        loop {
            let message = stream.message().await;
            self.take(message)?;
            if self.ready_at.is_some() {
                self.check_downtime(mirror.bytes_per_s)?;
            }
            mirror.tell(&self.last, std::mem::take(&mut self.waiting).into());
        }
    }

    /// Fails if the VM's pre-copy policy is `give-up` and the downtime would be too long at the link's speed. Does
    /// nothing if the speed is unknown.
    fn check_downtime(&self, bytes_per_s: Option<u64>) -> Result<()> {
        let rules = &self.commands.vm()?.rules;
        let Some(bytes_per_s) = bytes_per_s else { return Ok(()) };
        let downtime_ms = (self.last.residue_bytes * 1_000).checked_div(bytes_per_s).unwrap_or(0);
        if rules.pre_copy != Policy::GiveUp
            || downtime_ms <= u64::from(rules.downtime_ms.max(DOWNTIME_MS_ACCEPTED))
        {
            return Ok(());
        }
        Err(refused(format!(
            "the guest dirties its memory too fast for the link, and the downtime would be about {downtime_ms} ms; \
             allow more downtime, reduce its load, or use --cold"
        )))
    }
}

/// Keeps telling the source how many pieces the other site has received. Returns only if such a call fails.
async fn acknowledge(commands: &Commands, source: &Runner, mirror: &Mirror) -> Result<()> {
    let mut count = 0;
    loop {
        commands.acknowledge(source, count).await?;
        count = timeout(ACKNOWLEDGE_INTERVAL, mirror.marked_beyond(count)).await.unwrap_or(count);
    }
}
