//! The faults, and how each is injected and healed.

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::faulty::{FaultyDir, IoMode};
use crate::Cluster;
use crate::migration::{Move, Victim};
use crate::process::{self, Found, processes_of};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// SIGKILL, followed by an immediate restart as a service manager would do.
    Kill(Victim),
    /// SIGSTOP, and SIGCONT later. A stopped VMM simulates a stalled write.
    Stop(Victim),
    /// The storage has no free space.
    Full,
    /// The process that writes the state file dies, and the end of the file is lost.
    TornTail,
    /// The directory of state files is missing, as when a mount disappears.
    DirectoryGone,
    /// Reads or writes of state files fail or hang.
    Files(IoMode),
}

use Victim::{DestinationAgent, DestinationVmm, Leader, SourceAgent, SourceVmm};

/// How long the storage stalls, as during the takeover in an HA storage pair.
const STALL_MS: u64 = 10_000;

/// The faults to choose from.
const MENU: [Fault; 16] = [
    Fault::Kill(SourceAgent),
    Fault::Kill(DestinationAgent),
    Fault::Kill(SourceVmm),
    Fault::Kill(DestinationVmm),
    Fault::Kill(Leader),
    Fault::Stop(SourceAgent),
    Fault::Stop(DestinationAgent),
    Fault::Stop(SourceVmm),
    Fault::Stop(DestinationVmm),
    Fault::Stop(Leader),
    Fault::Full,
    Fault::TornTail,
    Fault::DirectoryGone,
    Fault::Files(IoMode::WritesFail),
    Fault::Files(IoMode::ReadsFail),
    Fault::Files(IoMode::Stalls),
];

/// The state needed to heal an injected fault.
#[derive(Debug, Default)]
pub struct InjectedFault {
    stopped: Vec<Found>,
    ballast: Option<PathBuf>,
    hidden: Option<(PathBuf, PathBuf)>,
}

impl Fault {
    pub fn needs_a_destination(self) -> bool {
        let (Self::Kill(victim) | Self::Stop(victim)) = self else { return false };
        matches!(victim, DestinationAgent | DestinationVmm)
    }

    /// All faults that can be injected. Faults of file I/O are included only if `files_can_fail` is set.
    pub fn menu(files_can_fail: bool) -> Vec<Self> {
        let can_be = |fault: &Self| files_can_fail || !matches!(fault, Self::Files(_));
        MENU.into_iter().filter(can_be).collect()
    }

    /// How long the fault lasts, in milliseconds. `drawn_ms` is the random duration, which a fault with a fixed
    /// duration ignores.
    pub fn lasts_ms(self, drawn_ms: u64) -> u64 {
        match self {
            Self::Files(IoMode::Stalls) => STALL_MS,
            Self::Kill(_) | Self::TornTail => 0,
            _ => drawn_ms,
        }
    }

    pub async fn strike(
        self,
        cluster: &mut Cluster,
        at: &Move,
        files: Option<&FaultyDir>,
    ) -> Result<InjectedFault> {
        let mut struck = InjectedFault::default();
        match self {
            Self::Kill(victim) => {
                at.kill(cluster, victim).await?;
                cluster.ensure_running()?;
            }
            Self::Stop(victim) => {
                struck.stopped = processes(victim, cluster, at).await?;
                struck.stopped.iter().for_each(process::freeze);
            }
            Self::Full => struck.ballast = Some(fill(cluster.storage())?),
            Self::TornTail => {
                cluster.kill_vmm(at.home, &at.vm_id);
                tear(&cluster.storage().join("state"))?;
            }
            Self::DirectoryGone => {
                let dir = cluster.storage().join("state");
                let away = cluster.storage().join("state.away");
                std::fs::rename(&dir, &away).context("rename the state directory")?;
                struck.hidden = Some((away, dir));
            }
            Self::Files(manner) => {
                files.context("the fault-injecting file system is not mounted")?.set(manner);
            }
        }
        Ok(struck)
    }
}

impl InjectedFault {
    pub async fn heal(self, cluster: &mut Cluster, files: Option<&FaultyDir>) -> Result<()> {
        if let Some(files) = files {
            files.set(IoMode::Well);
        }
        self.stopped.iter().for_each(process::thaw);
        if let Some(ballast) = self.ballast {
            std::fs::remove_file(ballast).context("remove the ballast file")?;
        }
        if let Some((away, dir)) = self.hidden {
            std::fs::rename(away, dir).context("restore the state directory")?;
        }
        cluster.ensure_running()
    }
}

async fn processes(victim: Victim, cluster: &Cluster, at: &Move) -> Result<Vec<Found>> {
    let (number, program) = match victim {
        SourceAgent => (at.home, "bellwether-agent"),
        DestinationAgent => (at.to, "bellwether-agent"),
        SourceVmm => (at.home, "bellwether-vmm"),
        DestinationVmm => (at.to, "bellwether-vmm"),
        Leader => (cluster.leader().await?, "bellwether-controller"),
    };
    let mut found = processes_of(cluster.nodes()[number - 1].dir());
    found.retain(|found| {
        found.program == program && (program != "bellwether-vmm" || found.is_vmm())
    });
    Ok(found)
}

/// Fills the storage with a ballast file. This is done only on a small file system, because filling the machine's main
/// file system would affect other programs.
fn fill(storage: &Path) -> Result<PathBuf> {
    const SMALL: u64 = 4 << 30;
    let path = storage.join("ballast");
    let file = File::create(&path).context("make the ballast")?;
    loop {
        let stat = rustix::fs::statvfs(storage)?;
        if stat.f_blocks * stat.f_frsize > SMALL || stat.f_bavail == 0 {
            return Ok(path);
        }
        let left = stat.f_bavail * stat.f_frsize;
        match fallocate(&file, FallocateFlags::empty(), 0, file.metadata()?.len() + left) {
            Ok(()) => return Ok(path),
            // Another writer took the space first.
            Err(Errno::NOSPC) => {}
            Err(error) => return Err(error).context("fill the storage"),
        }
    }
}

/// Truncates every unsealed state file by a third. The process that wrote it must be dead.
fn tear(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let file = OpenOptions::new().write(true).read(true).open(&path)?;
        if !is_sealed(&file)? {
            file.set_len(file.metadata()?.len() / 3 * 2)?;
        }
    }
    Ok(())
}

/// Whether a state file is sealed. Only sealing writes the second header slot (docs/dev/formats.md).
fn is_sealed(file: &File) -> Result<bool> {
    use std::os::unix::fs::FileExt;
    let mut magic = [0; 8];
    Ok(file.read_exact_at(&mut magic, 4096).is_ok() && magic == *b"BWSTATE\n")
}
