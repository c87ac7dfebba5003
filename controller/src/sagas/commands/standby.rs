//! The commands that make a standby, and let it take over.

use bellwether_core::fencing::shut_out::Terms;
use bellwether_core::saga::answer::Failure;
use bellwether_core::standby::FaultTolerance;
use bellwether_core::state::Runner;
use bellwether_proto::v1;
use bellwether_proto::v1::host_standbys_client::HostStandbysClient;
use bellwether_types::capability::STANDBY;

use super::{Agents, Commands, Result, SHORT, failure, within};
use crate::base::links::Use;

/// The expected duration of the first sync, at which the pre-copy ends.
const FIRST_SYNC_MS: u32 = 50;

/// Adapts a migration's pre-copy. The VM's rules for migrations do not apply, because the guest is never sealed.
pub(super) fn pre_copy(
    commands: &Commands,
    usual: v1::StartPreCopyRequest,
) -> Result<v1::StartPreCopyRequest> {
    let slow_down = slows_down(commands)?;
    Ok(v1::StartPreCopyRequest {
        downtime_ms: FIRST_SYNC_MS,
        finish_anyway: true,
        slow_down,
        needs: vec![STANDBY.into()],
        ..usual
    })
}

fn slows_down(commands: &Commands) -> Result<bool> {
    Ok(commands.vm()?.profile.fault_tolerance == FaultTolerance::SlowDown)
}

pub(super) async fn protect(commands: &Commands, primary: &Runner) -> Result<()> {
    let request = v1::ProtectVmRequest {
        order: commands.order(primary.node, primary.epoch)?,
        timeout_ms: commands.controller.timing.standby_timeout_ms(),
        slow_down: slows_down(commands)?,
    };
    let channel = commands.controller.links.host(commands.node(primary.node)?, Use::Commands);
    let mut agent =
        HostStandbysClient::new(channel.map_err(|error| Failure::Unknown(error.to_string()))?);
    agent.protect_vm(within(SHORT, request)).await.map(drop).map_err(failure)
}

pub(super) fn shut_out_terms(commands: &Commands, terms: Terms) -> Result<v1::ShutOutTerms> {
    let writable = commands.vm()?.spec.disks.iter().filter(|disk| !disk.read_only);
    let disks = writable.map(|disk| disk.path.display().to_string()).collect();
    Ok(v1::ShutOutTerms { storage: commands.storage(), pause_ms: terms.pause_ms, disks })
}
