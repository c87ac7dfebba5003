//! Checks the preconditions of `bell setup` and `bell join`. The checks change nothing, and all problems are reported
//! together.

use std::fs::OpenOptions;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use bellwether_claim::{StorageClass, check_mount};
use bellwether_member::{MemberRole, Ports, check_data_dir_free, check_place, storage_owner};
use bellwether_types::ClusterId;
use rustix::fs::Access;

use super::conflict;
use super::host::{Host, Layout, is_root, needs_root};
use super::services::Services;
use crate::commands::cluster::member_failure;
use crate::exit::{Exit, Failure};

/// The maximum length of `--dir`. The VMMs' sockets are inside it, and a socket's path is limited to 107 bytes.
const DIR_BYTES_MAX: usize = 32;

#[derive(Default)]
pub struct Problems(Vec<Failure>);

impl Problems {
    /// Records the failure, if there is one.
    pub fn check<T>(&mut self, result: Result<T, Failure>) -> Option<T> {
        result.map_err(|failure| self.0.push(failure)).ok()
    }

    /// One failure for all problems, with the exit code of the first.
    pub fn into_result(mut self) -> Result<(), Failure> {
        let exit = match self.0.as_slice() {
            [] => return Ok(()),
            [_] => return Err(self.0.remove(0)),
            [first, ..] => first.exit,
        };
        let message = format!("this host has {} problems; nothing was changed:", self.0.len());
        let lines = self.0.into_iter().flat_map(|problem| {
            let remedy = problem.remedy.map(|remedy| format!("remedy: {remedy}"));
            let rest = problem.details.into_iter().chain(remedy).map(|line| format!("  {line}"));
            std::iter::once(format!("- {}", problem.message)).chain(rest)
        });
        Err(Failure::new(exit, message).details(lines))
    }
}

/// Checks what a host needs to run these roles.
pub fn check_host(host: &Host, services: &Services, roles: &[MemberRole], problems: &mut Problems) {
    let has_rights = problems.check(check_rights(&host.layout)).is_some();
    let place = check_place(&host.name, host.address, &Ports::default());
    problems.check(place.map_err(|error| member_failure(&error)));
    for &role in roles {
        problems.check(services.check_installed(role));
        let member = host.member(role);
        if member.is_none() && has_rights {
            let free = check_data_dir_free(&host.layout.data_dir(role));
            problems.check(
                free.map_err(|error| {
                    conflict(error.to_string(), "move away or remove what is there")
                }),
            );
        }
        if !services.is_running(role) {
            let ports = member.map_or_else(Ports::default, |member| member.ports);
            problems.check(check_ports(host, role, ports));
        }
    }
    if roles.contains(&MemberRole::Agent) {
        if !host.is_witness {
            problems.check(check_kvm());
        }
        problems.check(check_dir_length(&host.layout));
    }
}

fn check_rights(layout: &Layout) -> Result<(), Failure> {
    if !layout.is_private && !is_root() {
        return Err(needs_root());
    }
    let existing = nearest_existing(&layout.base);
    let problem = match rustix::fs::access(existing, Access::WRITE_OK | Access::EXEC_OK) {
        _ if !existing.is_dir() => "it is not a directory".to_owned(),
        Ok(()) => return Ok(()),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(Exit::Forbidden, format!("cannot write to {}: {problem}", existing.display()))
        .remedy("give a directory that you can write to with --dir"))
}

/// The path itself if it exists, or else its nearest ancestor that does.
pub fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|path| path.exists()).unwrap_or(path)
}

fn check_dir_length(layout: &Layout) -> Result<(), Failure> {
    let bytes = layout.base.as_os_str().len();
    if bytes <= DIR_BYTES_MAX {
        return Ok(());
    }
    let dir = layout.base.display();
    Err(Failure::usage(format!("the path {dir} has {bytes} bytes, too many for the VMs' sockets"))
        .remedy(format!("give a --dir of at most {DIR_BYTES_MAX} bytes")))
}

fn check_ports(host: &Host, role: MemberRole, ports: Ports) -> Result<(), Failure> {
    let ports = match role {
        MemberRole::Controller => vec![ports.api, ports.raft, ports.join],
        MemberRole::Agent => vec![ports.agent],
    };
    // Only "address in use" counts here. Other errors mean a bad IP address, which is checked separately.
    let is_taken = |address: &SocketAddr| {
        TcpListener::bind(address).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
    };
    let addresses = ports.into_iter().map(|port| SocketAddr::new(host.address, port));
    let taken: Vec<_> = addresses.filter(is_taken).map(|address| address.to_string()).collect();
    if taken.is_empty() {
        Ok(())
    } else {
        Err(conflict(
            format!("another program listens on {}, which the {role} needs", taken.join(" and ")),
            "stop that program (`ss -ltnp` shows it), or use another --address",
        ))
    }
}

fn check_kvm() -> Result<(), Failure> {
    let Err(error) = OpenOptions::new().read(true).write(true).open("/dev/kvm") else {
        return Ok(());
    };
    let remedy = match error.kind() {
        std::io::ErrorKind::PermissionDenied => {
            "add your user to the group `kvm`, and log in again"
        }
        _ => "enable VT-x or AMD-V in the firmware, or nested virtualisation if this host is a VM",
    };
    Err(Failure::new(Exit::Refused, format!("cannot open /dev/kvm: {error}")).remedy(remedy))
}

/// Refuses a mount whose locks cannot be trusted.
pub fn storage_class(path: &Path) -> Result<StorageClass, Failure> {
    check_mount(path).map_err(|error| Failure::new(Exit::Conflict, error.to_string()))
}

/// Checks that this host sees the storage of this cluster, not a bare mount point or another storage.
pub fn check_cluster_storage(path: &Path, cluster: ClusterId) -> Result<(), Failure> {
    let problem = match storage_owner(path) {
        Ok(Some(owner)) if owner == cluster => return storage_class(path).map(drop),
        Ok(Some(owner)) => format!("belongs to another cluster, {owner}"),
        Ok(None) if path.is_dir() => "is another directory here, or is not mounted".to_owned(),
        Ok(None) => "does not exist here".to_owned(),
        Err(error) => format!("cannot be read: {error}"),
    };
    Err(conflict(
        format!("this host does not see the cluster's storage: {} {problem}", path.display()),
        "mount it here at the same path. If it is a local directory of the first host, move it to \
         shared storage there with `bell storage move default --to DIR`, and create a new token",
    ))
}
