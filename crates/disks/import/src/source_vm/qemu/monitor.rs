//! Sends commands to QEMU's monitor (QMP), over its socket or through libvirt.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_types::text::shorten;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::virsh::Domain;
use super::{State, socket};
use crate::Error;

pub(super) const ROOT: &str = "run bell as root on the source's host";
const SUPPORTED: &str = "check that the source runs on QEMU 5.2 or later, and that no other job uses its disks; \
     or shut it down, and import it then";
/// How much of a message of QEMU or `virsh` is shown.
pub(super) const MESSAGE_CHARS_MAX: usize = 400;

/// The way to a QEMU's monitor. It holds no connection.
#[derive(Clone, Debug)]
pub struct Monitor(Transport);

#[derive(Clone, Debug)]
enum Transport {
    Socket { path: PathBuf, timeout: Duration },
    Libvirt(Domain),
}

/// QEMU's answer to a command that has failed.
#[derive(Deserialize)]
pub(super) struct Refusal {
    pub desc: String,
}

impl Refusal {
    pub fn into_error(self, command: &str) -> Error {
        let cause = shorten(&self.desc, MESSAGE_CHARS_MAX);
        let reason = format!("the source's QEMU has refused `{command}`: {cause}");
        Error::Qemu { reason, remedy: SUPPORTED }
    }
}

impl Monitor {
    pub(super) fn socket(path: &Path, timeout: Duration) -> Self {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        Self(Transport::Socket { path, timeout })
    }

    pub(super) const fn libvirt(domain: Domain) -> Self {
        Self(Transport::Libvirt(domain))
    }

    pub(super) const fn timeout(&self) -> Duration {
        match &self.0 {
            Transport::Socket { timeout, .. } => *timeout,
            Transport::Libvirt(domain) => domain.timeout,
        }
    }

    pub(super) fn execute(&self, command: &str, arguments: Value) -> Result<Value, Error> {
        self.try_execute(command, arguments)?.map_err(|refusal| refusal.into_error(command))
    }

    pub(super) fn query<T: DeserializeOwned>(
        &self,
        command: &str,
        arguments: Value,
    ) -> Result<T, Error> {
        serde_json::from_value(self.execute(command, arguments)?).map_err(|_| garbled(command))
    }

    /// The outer error means that QEMU has not answered, so that the outcome is unknown.
    pub(super) fn try_execute(
        &self,
        command: &str,
        arguments: Value,
    ) -> Result<Result<Value, Refusal>, Error> {
        let request = json!({ "execute": command, "arguments": arguments });
        let mut reply = match &self.0 {
            Transport::Socket { path, timeout } => socket::exchange(path, *timeout, request)
                .map_err(|error| socket_failed(path, command, &error))?,
            Transport::Libvirt(domain) => {
                serde_json::from_str(&domain.qmp(&request)?).map_err(|_| garbled(command))?
            }
        };
        if let Some(result) = reply.get_mut("return") {
            return Ok(Ok(result.take()));
        }
        Refusal::deserialize(&reply["error"]).map(Err).map_err(|_| garbled(command))
    }

    /// The path of the monitor's socket. That of libvirt is in a directory of the domain's own.
    pub(super) fn path(&self) -> Result<PathBuf, Error> {
        if let Transport::Socket { path, .. } = &self.0 {
            return Ok(path.clone());
        }
        let devices: Vec<Value> = self.query("query-chardev", json!({}))?;
        let device = devices.iter().find(|device| device["label"] == "charmonitor");
        let address = device.and_then(|it| it["filename"].as_str()?.strip_prefix("unix:"));
        match address.and_then(|it| it.rsplit_once(",server")) {
            Some((path, _)) if path.starts_with('/') => Ok(path.into()),
            _ => Err(garbled("query-chardev")),
        }
    }

    /// QEMU's working directory, if it is known. libvirt uses no relative paths.
    pub(super) fn directory(&self) -> Option<PathBuf> {
        let Transport::Socket { path, timeout } = &self.0 else { return None };
        let stream = socket::connect(path, *timeout).ok()?;
        std::fs::read_link(format!("/proc/{}/cwd", socket::peer_pid(&stream)?)).ok()
    }
}

/// Whether a QEMU listens on a monitor's socket. A missing socket proves nothing: its path may be wrong.
pub(super) fn state_of_socket(path: &Path, timeout: Duration) -> State {
    match socket::connect(path, timeout) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused && socket::is_socket(path) => {
            State::Off
        }
        Err(error) if !socket::is_timeout(&error) => {
            State::Unknown(format!("the monitor `{}` cannot be reached: {error}", path.display()))
        }
        _ => State::Running(Monitor::socket(path, timeout)),
    }
}

fn socket_failed(path: &Path, command: &str, error: &io::Error) -> Error {
    let path = path.display();
    if socket::is_gone(error) {
        Error::QemuEnded
    } else if socket::is_timeout(error) {
        Error::Qemu {
            reason: format!("the monitor `{path}` has not answered `{command}` in time"),
            remedy: "it serves one client at a time; close the other one, and try again",
        }
    } else {
        let is_denied = error.kind() == ErrorKind::PermissionDenied;
        Error::Qemu {
            reason: format!("the monitor `{path}` cannot be used: {error}"),
            remedy: if is_denied { ROOT } else { "give the socket of QEMU's option -qmp" },
        }
    }
}

fn garbled(command: &str) -> Error {
    let reason = format!("the source's QEMU has given an unexpected answer to `{command}`");
    Error::Qemu { reason, remedy: SUPPORTED }
}
