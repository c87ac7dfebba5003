//! Enters the jail, after opening the host resources that the jailer cannot provide later.

use anyhow::{Context, Result};
use bellwether_broker::Confinement;
use bellwether_jail::Profile;

use crate::devices::block::reserve_rings;

/// Enters the jail. The process must be single-threaded. Without a jailer, it only logs a warning.
pub fn enter(confinement: Option<Confinement>) -> Result<()> {
    let Some(confinement) = confinement else {
        tracing::warn!(
            "not jailed: this VMM keeps its user's files, network and privileges, and has no seccomp \
             filter or resource limits"
        );
        return Ok(());
    };
    // Ignore an error here. The Create call reports it, with its remedy.
    let _opened = crate::kvm::device();
    if let Err(error) = bellwether_memory::prepare_for_jail() {
        tracing::warn!(%error, "userfaultfd is unavailable; a restore will load all memory first");
    }
    if let Err(error) = reserve_rings() {
        tracing::warn!(%error, "io_uring is unavailable; disks will use threads");
    }
    let protection =
        bellwether_jail::enter(&confinement, Profile::Vmm).context("enter the jail")?;
    tracing::info!(%protection, "jailed");
    Ok(())
}
