//! Errors, worded for the operator who reads `bell network show`.

use std::io;
use std::path::{Path, PathBuf};

use bellwether_types::Mac;

/// A failure to set up part of a network.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("`{program}` is not installed; install the package {package}")]
    Missing { program: &'static str, package: &'static str },
    #[error("cannot {what}: {program}: {reason}")]
    Program { what: &'static str, program: &'static str, reason: String },
    #[error("cannot {operation} `{}`: {source}", path.display())]
    File { operation: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "the kernel lacks nf_conntrack_bridge, so the firewall rules of NIC {0} also drop UDP and ICMP \
         replies; use a kernel with that module, or limit the drop rules to tcp"
    )]
    NoConntrack(Mac),
    #[error("network {name}: {source}")]
    Network { name: String, source: Box<Self> },
}

impl Error {
    pub(crate) fn file(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { operation, path: path.into(), source }
    }

    pub(crate) fn of_network(name: &str) -> impl FnOnce(Self) -> Self {
        move |source| Self::Network { name: name.into(), source: Box::new(source) }
    }
}
