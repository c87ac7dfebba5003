//! The memory, CPUs and VMM capabilities that this host offers to VMs.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use bellwether_broker::firmware::installed_ovmf;
use bellwether_types::{Processor, capability};
use serde::de::DeserializeOwned;
use tokio::process::Command;
use tokio::sync::watch;

use crate::config::AgentConfig;

/// Memory and vCPUs for VMs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Capacity {
    pub memory_mib: u64,
    pub vcpus: u32,
}

/// Reads the host's memory and CPU count, and applies the configured reserve and overcommit.
pub fn capacity(config: &AgentConfig) -> io::Result<Capacity> {
    let memory_mib = match config.memory_mib {
        Some(memory_mib) => memory_mib,
        None => host_memory_mib()?.saturating_sub(config.memory_reserve_mib),
    };
    let cpus = u32::try_from(std::thread::available_parallelism()?.get()).unwrap_or(u32::MAX);
    Ok(Capacity { memory_mib, vcpus: cpus.saturating_mul(config.vcpu_overcommit) })
}

/// The timeout for a query to the VMM's executable, which normally answers within milliseconds.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// The CPU features that this host can expose to guests. If they are unknown, the cluster places VMs as if all
/// hosts were alike; the VMM still refuses features that it cannot provide.
pub async fn processor(vmm: &Path) -> Option<Processor> {
    ask(vmm, "processor").await.ok()
}

/// Queries the capabilities of the installed VMM.
pub async fn capabilities(vmm: &Path) -> Vec<String> {
    match ask(vmm, "capabilities").await {
        Ok(capabilities) => capabilities,
        // The VMM of the first release does not have this subcommand.
        Err(NoAnswer::Refused(_)) => Vec::new(),
        // The query failed. Assume the capabilities of this release, since the VMM is packaged with the agent. An empty
        // list would keep VMs from migrating to this node.
        Err(NoAnswer::Failed(_)) => capability::of_vmm(),
    }
}

/// The capabilities that depend on which packages are installed.
const OF_PACKAGES: [&str; 5] = [
    capability::UEFI,
    capability::VGA_BIOS,
    capability::NETWORK_BOOT,
    capability::TPM,
    capability::SECURE_BOOT,
];
pub const PACKAGES_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the capabilities up to date as packages are installed and removed. It never returns.
pub async fn follow_packages(
    vmm: &Path,
    interval: Duration,
    capabilities: watch::Sender<Vec<String>>,
) {
    let has_pc = capabilities.borrow().iter().any(|name| name == capability::MACHINE_PC_1);
    if !has_pc {
        return std::future::pending().await;
    }
    let mut secure_boot = SecureBoot::default();
    // Only this loop finds Secure Boot, so its first round comes soon.
    let mut pause = interval.min(Duration::from_secs(1));
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, interval)).await;
        if let Ok(mut now) = ask::<Vec<String>>(vmm, "capabilities").await {
            if secure_boot.is_enforced(vmm).await {
                now.push(capability::SECURE_BOOT.into());
            }
            capabilities.send_modify(|known| update_packages(known, now));
        }
    }
}

/// The last check of the host's firmware: the inode and change time of each file, and the result. A check unpacks the
/// firmware, so it is repeated only when the files change.
#[derive(Default)]
struct SecureBoot(Vec<(u64, i64, i64)>, bool);

impl SecureBoot {
    async fn is_enforced(&mut self, vmm: &Path) -> bool {
        let files = installed_ovmf(true).into_iter().flatten().flat_map(std::fs::metadata);
        let versions = Vec::from_iter(files.map(|it| (it.ino(), it.ctime(), it.ctime_nsec())));
        if versions != self.0 {
            let check = Command::new(vmm).arg("check-secure-boot").kill_on_drop(true).output();
            let Some(output) = check.await.ok().filter(|it| it.status.code().is_some()) else {
                return false;
            };
            *self = Self(versions, output.status.success());
            if !self.1 {
                tracing::info!(why = %String::from_utf8_lossy(&output.stderr).trim(), "no Secure Boot");
            }
        }
        self.1
    }
}

/// Updates only the capabilities that depend on packages. The others stay fixed, because the agent configured itself
/// for them at startup.
fn update_packages(known: &mut Vec<String>, now: Vec<String>) {
    let is_of_package = |name: &String| OF_PACKAGES.contains(&name.as_str());
    known.retain(|name| !is_of_package(name));
    known.extend(now.into_iter().filter(is_of_package));
}

#[derive(Debug, thiserror::Error)]
enum NoAnswer {
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Failed(String),
}

/// Runs a command of the VMM that prints JSON.
async fn ask<T: DeserializeOwned>(vmm: &Path, command: &str) -> Result<T, NoAnswer> {
    let asked = Command::new(vmm).arg(command).stdin(Stdio::null()).kill_on_drop(true).output();
    let answer = match tokio::time::timeout(ANSWER_MAX, asked).await {
        Ok(Ok(output)) if output.status.success() => serde_json::from_slice(&output.stdout)
            .map_err(|error| NoAnswer::Failed(error.to_string())),
        Ok(Ok(output)) => {
            Err(NoAnswer::Refused(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
        }
        Ok(Err(error)) => Err(NoAnswer::Failed(error.to_string())),
        Err(_) => Err(NoAnswer::Failed("timed out".to_owned())),
    };
    answer.inspect_err(|why| {
        tracing::warn!(vmm = %vmm.display(), command, %why, "cannot query the VMM for host information");
    })
}

pub(crate) fn host_memory_mib() -> io::Result<u64> {
    total_mib(&std::fs::read_to_string("/proc/meminfo")?)
}

fn total_mib(meminfo: &str) -> io::Result<u64> {
    Ok(meminfo_kib(meminfo, "MemTotal")? / 1024)
}

/// One value of `/proc/meminfo`.
pub(crate) fn meminfo_kib(meminfo: &str, key: &str) -> io::Result<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
    let kib = line.and_then(|rest| rest.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    let bad = || format!("/proc/meminfo has no {key} line");
    kib.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, bad()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refresh_updates_only_capabilities_that_depend_on_packages() {
        let names = |text: &str| Vec::from_iter(text.split(' ').map(String::from));
        let mut known = names("jail uefi volumes");
        update_packages(&mut known, names("tpm state:new"));
        assert_eq!(known, names("jail volumes tpm"));
    }

    #[test]
    fn the_memory_reserve_is_subtracted() {
        assert_eq!(total_mib("MemTotal:       24655452 kB\nMemFree: 1 kB\n").unwrap(), 24077);
        assert!(total_mib("MemFree: 1 kB\n").is_err());
        let config = AgentConfig { memory_reserve_mib: u64::MAX, ..AgentConfig::default() };
        assert_eq!(capacity(&config).unwrap().memory_mib, 0);
    }
}
