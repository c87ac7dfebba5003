//! Enters the jail: applies each layer of confinement, in order.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bellwether_broker::Confinement;
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::{JailError, Profile, during, landlock, privileges, root, seccomp};

/// Describes how this process is confined, and which layers of confinement this host cannot provide.
#[derive(Clone, Debug)]
pub struct Protection {
    uid: u32,
    has_host_network: bool,
    landlock_abi: Option<u32>,
    is_seccomp_enforced: bool,
    is_real_time_refused: bool,
}

impl Protection {
    fn lacking(&self) -> Vec<&'static str> {
        let limits_ports = self.landlock_abi.is_some_and(|abi| abi >= landlock::ABI_TCP);
        let gaps = [
            (self.landlock_abi.is_none(), "Landlock (not enabled in this kernel)"),
            (self.has_host_network && !limits_ports, "a limit on TCP ports (needs Linux 6.7)"),
            (!self.is_seccomp_enforced, "seccomp enforcement (BELLWETHER_SECCOMP=log)"),
            (self.is_real_time_refused, "real-time priority (cannot raise RLIMIT_RTPRIO)"),
        ];
        gaps.into_iter().filter_map(|(is_lacking, what)| is_lacking.then_some(what)).collect()
    }
}

impl fmt::Display for Protection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let network = if self.has_host_network { "" } else { "network, " };
        write!(f, "uid {}, no capabilities, ", self.uid)?;
        write!(f, "own mount, PID, {network}IPC and UTS namespaces, seccomp")?;
        if let Some(abi) = self.landlock_abi {
            write!(f, ", Landlock ABI {abi}")?;
        }
        match self.lacking().as_slice() {
            [] => Ok(()),
            lacking => write!(f, "; lacks {}", lacking.join(", ")),
        }
    }
}

/// Confines this process permanently. It must be root, and must not have started a thread.
///
/// Open descriptors stay usable. Listening sockets and io_urings cannot be created afterwards.
pub fn enter(confinement: &Confinement, profile: Profile) -> Result<Protection, JailError> {
    let stat = File::open("/proc/self/stat").map_err(during("open /proc/self/stat"))?;
    let before = Stat::read(&stat)?;
    if before.threads != 1 {
        let cause = io::Error::other("other threads would stay outside it");
        return Err(JailError { step: "check the threads", cause });
    }
    root::isolate(profile)?;
    privileges::forbid_core_dumps().map_err(during("forbid core dumps"))?;
    let is_real_time_refused = profile == Profile::Vmm && privileges::allow_real_time().is_err();
    privileges::drop_to(confinement.uid)?;

    // The change of uid has cleared the parent-death signal, so set it again. The jailer may have died unnoticed in
    // between.
    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(during("set the parent-death signal"))?;
    if Stat::read(&stat)?.parent != before.parent {
        return Err(JailError { step: "check the jailer", cause: io::Error::other("it exited") });
    }
    drop(stat);

    let landlock_abi = landlock::restrict(profile).map_err(during("apply Landlock"))?;
    let is_seccomp_enforced = seccomp::install(profile)?;
    Ok(Protection {
        uid: confinement.uid,
        has_host_network: profile.has_network(),
        landlock_abi,
        is_seccomp_enforced,
        is_real_time_refused,
    })
}

/// The parent's PID and the number of threads, from `proc_pid_stat(5)`. `getppid` cannot supply the parent, because it
/// always returns 0 in the first process of a PID namespace.
#[derive(PartialEq, Eq, Debug)]
struct Stat {
    parent: u32,
    threads: u32,
}

impl Stat {
    fn read(file: &File) -> Result<Self, JailError> {
        const STEP: &str = "read /proc/self/stat";
        let mut bytes = [0; 1024];
        let length = file.read_at(&mut bytes, 0).map_err(during(STEP))?;
        Self::parse(&String::from_utf8_lossy(&bytes[..length]))
            .ok_or_else(|| JailError { step: STEP, cause: io::ErrorKind::InvalidData.into() })
    }

    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.rsplit_once(") ")?.1.split(' ');
        Some(Self { parent: fields.nth(1)?.parse().ok()?, threads: fields.nth(15)?.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_parsed_whatever_the_program_is_called() {
        let text = "71 (a) b) R 70 71 9 0 -1 4194304 82 0 0 0 0 0 0 0 20 0 3 0 5512 2990080";
        assert_eq!(Stat::parse(text), Some(Stat { parent: 70, threads: 3 }));
        assert_eq!(Stat::parse("71 (a) R 70"), None);
    }

    #[test]
    fn a_process_with_threads_is_refused() {
        let confinement = Confinement { uid: 0x7000_0001, host_pid: 1, is_runner: true };
        let entered = std::thread::spawn(move || enter(&confinement, Profile::Vmm));
        let error = entered.join().unwrap().unwrap_err();
        assert!(error.to_string().contains("other threads"), "{error}");
    }

    #[test]
    fn missing_tcp_port_limits_are_reported_on_an_old_kernel() {
        let protection = |landlock_abi| Protection {
            uid: 7,
            has_host_network: true,
            landlock_abi,
            is_seccomp_enforced: true,
            is_real_time_refused: false,
        };
        assert_eq!(
            protection(Some(2)).to_string(),
            "uid 7, no capabilities, own mount, PID, IPC and UTS namespaces, seccomp, Landlock ABI 2; \
             lacks a limit on TCP ports (needs Linux 6.7)"
        );
        assert!(protection(Some(4)).lacking().is_empty());
        assert_eq!(protection(None).lacking().len(), 2);
    }
}
