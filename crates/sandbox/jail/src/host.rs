//! Finds out whether this process can jail its children.

use std::{fs, io, thread};

use rustix::thread::{CapabilitySet, capabilities};

use crate::{JailError, Profile, root, seccomp};

/// The range of uids that jailed processes and disk owners use: its first uid, and its end.
const UIDS: (u64, u64) = (0x7000_0000, 0x7FFE_0000);

const NEEDED: [(CapabilitySet, &str); 6] = [
    (CapabilitySet::SYS_ADMIN, "CAP_SYS_ADMIN"),
    (CapabilitySet::SETUID, "CAP_SETUID"),
    (CapabilitySet::SETGID, "CAP_SETGID"),
    (CapabilitySet::SETPCAP, "CAP_SETPCAP"),
    (CapabilitySet::KILL, "CAP_KILL"),
    (CapabilitySet::DAC_OVERRIDE, "CAP_DAC_OVERRIDE"),
];

/// Why the children of this process cannot enter the jail.
#[derive(Debug, thiserror::Error)]
pub enum CannotJail {
    #[error("the agent does not run as root")]
    NotRoot,
    #[error("cannot read capabilities: {0}")]
    UnknownCapabilities(rustix::io::Errno),
    #[error("the agent lacks {0}")]
    LacksCapability(&'static str),
    #[error("the agent runs in a user namespace that lacks the jail's uids")]
    LacksUids,
    #[error("cannot start a thread: {0}")]
    NoThread(io::Error),
    #[error("the test of the jail panicked")]
    ProbePanicked,
    #[error("cannot {}: {}", .0.step, .0.cause)]
    ProbeFailed(JailError),
}

/// Checks that children of this process can enter the jail. A short-lived thread tests the namespaces and
/// the seccomp filter, so the process itself does not change.
pub fn check_host() -> Result<(), CannotJail> {
    if !rustix::process::geteuid().is_root() {
        return Err(CannotJail::NotRoot);
    }
    let held = capabilities(None).map_err(CannotJail::UnknownCapabilities)?;
    for (needed, name) in NEEDED {
        if !held.effective.contains(needed) {
            return Err(CannotJail::LacksCapability(name));
        }
    }
    for path in ["/proc/self/uid_map", "/proc/self/gid_map"] {
        // A kernel without user namespaces has no such file.
        if fs::read_to_string(path).is_ok_and(|map| !maps_our_ids(&map)) {
            return Err(CannotJail::LacksUids);
        }
    }
    let probe = thread::Builder::new()
        .spawn(|| root::isolate(Profile::Vmm).and_then(|()| seccomp::install(Profile::Vmm)))
        .map_err(CannotJail::NoThread)?;
    match probe.join() {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(CannotJail::ProbeFailed(error)),
        Err(_) => Err(CannotJail::ProbePanicked),
    }
}

/// Whether a uid or gid map includes the jail's IDs. Each line has the first ID inside, the first ID outside and a
/// count (`user_namespaces(7)`).
fn maps_our_ids(map: &str) -> bool {
    map.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().filter_map(|n| n.parse().ok()).collect();
        matches!(numbers[..], [first, _, count] if first <= UIDS.0 && first + count >= UIDS.1)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_with_few_uids_cannot_jail() {
        assert!(maps_our_ids("         0          0 4294967295\n"));
        assert!(!maps_our_ids("0 1000 1\n1 100000 65536\n"));
    }
}
