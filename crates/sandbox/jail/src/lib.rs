//! Confines a VMM or a data mover ([ADR 0045](../../../../docs/dev/adr/0045-the-jail.md)).
//!
//! | process | calls | for |
//! |---|---|---|
//! | agent | [`check_host`], [`Groups`] | a cgroup with limits |
//! | jailer | [`spawn_in_pid_namespace`], [`Group::add`] | a PID namespace |
//! | VMM or mover | [`enter()`] | the other namespaces, an empty root, a uid, Landlock and seccomp |
//! | VMM, jailer | [`swtpm`] | a confined TPM emulator |
//!
//! # Finding a refused system call
//!
//! A call that the filter does not list fails with EPERM, which `strace -f -Z -p PID` shows. In a debug build,
//! `BELLWETHER_SECCOMP=log` in the agent's environment allows such calls instead, and the kernel logs the number of
//! each (`dmesg | grep type=1326`, or the audit log). The lists are in `seccomp/allowed.rs`.

mod cgroup;
mod enter;
mod host;
mod landlock;
mod privileges;
mod root;
mod seccomp;
mod spawn;
pub mod swtpm;

use std::io;
use std::path::{Path, PathBuf};

pub use cgroup::{Cpu, Group, Groups, Limits, NoGroups, join_guests_group};
pub use enter::{Protection, enter};
pub use host::{CannotJail, check_host};
pub use spawn::spawn_in_pid_namespace;

/// The kind of a jailed process, which decides what it may use besides its descriptors and the broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Profile {
    /// A VMM. It may use KVM, userfaultfd, taps and real-time threads, and the listening sockets and io_urings that it
    /// created before entering the jail.
    Vmm,
    Mover {
        /// The TCP port of the server that the mover connects to, if any. With a port, the mover stays in the host's
        /// network namespace and can resolve names.
        network: Option<u16>,
    },
    /// A mover that downloads a file. A server may redirect it to any TCP port. Also one that copies backups
    /// between servers with different ports.
    Downloader,
    /// A mover that runs `qemu-img` and has no network access. `qemu-img` reopens the mover's files through
    /// `/proc/self/fd`.
    Converter,
    /// The TPM emulator. It may use the program `swtpm` with its libraries, and a small directory in memory.
    Swtpm,
}

impl Profile {
    fn port(self) -> Option<u16> {
        if let Self::Mover { network } = self { network } else { None }
    }

    fn has_network(self) -> bool {
        self == Self::Downloader || self.port().is_some()
    }

    /// The programs that a process of this profile may run, with their libraries.
    fn programs(self) -> Vec<PathBuf> {
        let names: &[&str] = match self {
            Self::Swtpm => &["swtpm"],
            Self::Converter => &["qemu-img", "prlimit"],
            Self::Vmm | Self::Mover { .. } | Self::Downloader => return Vec::new(),
        };
        let libraries = LIBRARIES.into_iter().map(PathBuf::from).filter(|path| path.exists());
        libraries.chain(names.iter().filter_map(|name| find_program(name))).collect()
    }
}

const LIBRARIES: [&str; 6] =
    ["/etc/ld.so.cache", "/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/local/lib"];

fn find_program(name: &str) -> Option<PathBuf> {
    let paths = ["/usr/bin", "/usr/local/bin"].map(|directory| Path::new(directory).join(name));
    paths.into_iter().find(|path| path.is_file())
}

/// A step of [`enter()`] failed. The process is partly confined and must exit.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot enter the jail: {step}: {cause}; run the agent as root outside a container, or set \
     `jail = false` in agent.toml"
)]
pub struct JailError {
    step: &'static str,
    cause: io::Error,
}

/// Names the step that an error belongs to.
fn during<E: Into<io::Error>>(step: &'static str) -> impl FnOnce(E) -> JailError {
    move |cause| JailError { step, cause: cause.into() }
}
