//! Reads the state of a VM from the files of Proxmox VE on its host.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;

use rustix::io::Errno;

use super::{Host, Monitor, State, Status, monitor};
use crate::source_vm::read_description;

/// The size limit of Proxmox VE's cluster file system.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) fn inspect(host: &Host, file_name: &str, description: &[u8]) -> Status {
    status(host, file_name, description).unwrap_or_else(Status::unknown)
}

fn status(host: &Host, file_name: &str, description: &[u8]) -> Result<Status, String> {
    let stem = Path::new(file_name).file_stem().unwrap_or_default().to_string_lossy();
    let Ok(id) = stem.parse::<u32>() else {
        return Err("its description is not named after the VM's ID".into());
    };
    // This directory has only the VMs of this node.
    let path = host.pve_config.join(format!("qemu-server/{id}.conf"));
    let Some(present) = read(&path)? else {
        return Err(format!("this host has no `{}`", path.display()));
    };
    if !is_same_vm(file_name, description, &present) {
        return Err(format!("`{}` describes another VM", path.display()));
    }
    Ok(Status {
        state: state(host, id).unwrap_or_else(State::Unknown),
        description: Some(present),
        autostarts: None,
        is_ha_resource: is_ha_resource(host, id).ok(),
    })
}

/// The description may come from another cluster, and IDs are used again.
fn is_same_vm(file_name: &str, given: &[u8], present: &[u8]) -> bool {
    match (read_description(file_name, given), read_description(file_name, present)) {
        (Ok(given), Ok(present)) if given.smbios_uuid.is_empty() => given.name == present.name,
        (Ok(given), Ok(present)) => given.smbios_uuid == present.smbios_uuid,
        _ => false,
    }
}

fn state(host: &Host, id: u32) -> Result<State, String> {
    let socket = host.pve_run.join(format!("{id}.qmp"));
    if has_process(host, id)? {
        return Ok(State::Running(Monitor::socket(&socket, host.timeout)));
    }
    match socket.try_exists() {
        Ok(false) => Ok(State::Off),
        _ => Ok(monitor::state_of_socket(&socket, host.timeout)),
    }
}

/// Whether the process in the VM's pid file is its QEMU, which has that file among its arguments.
fn has_process(host: &Host, id: u32) -> Result<bool, String> {
    let name = format!("{id}.pid");
    let Some(text) = read(&host.pve_run.join(&name))? else { return Ok(false) };
    let Ok(pid) = String::from_utf8_lossy(&text).trim().parse::<u32>() else {
        return Err(format!("`{}` has no process ID", host.pve_run.join(name).display()));
    };
    let arguments = read(format!("/proc/{pid}/cmdline").as_ref())?.unwrap_or_default();
    let suffix = format!("/{name}");
    Ok(arguments.split(|byte| *byte == 0).any(|word| word.ends_with(suffix.as_bytes())))
}

/// Each resource has a section that begins like `vm: 100`.
fn is_ha_resource(host: &Host, id: u32) -> Result<bool, String> {
    let resources = read(&host.pve_config.join("ha/resources.cfg"))?.unwrap_or_default();
    let is_header =
        |line: &str| line.strip_prefix("vm:").map(|it| it.trim().parse()) == Some(Ok(id));
    Ok(String::from_utf8_lossy(&resources).lines().any(is_header))
}

/// `None` if the file does not exist, or belongs to a process that has just ended.
fn read(path: &Path) -> Result<Option<Vec<u8>>, String> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
        Ok(_) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::SRCH) => Ok(None),
        Err(error) => Err(format!("`{}` cannot be read: {error}", path.display())),
    }
}
