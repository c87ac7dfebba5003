//! Answers the kernel's calls about its NFS clients, as `nfsdcld` would (`linux/nfsd/cld.h`).
//!
//! Doing that here shows which hosts have reclaimed their locks, so the grace period can end without a lost one.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::SocketAddrV6;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_claim::ownership::retire_unused_owners;
use bellwether_types::NodeId;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};

use super::await_next_poll;
use super::gate::Gate;
use super::nfsd::Nfsd;
use super::records::{Record, Records};
use crate::luns::error::LunError;
use crate::luns::network::Network;

/// The values of `enum cld_command`.
const CREATE: u8 = 0;
const REMOVE: u8 = 1;
const GRACE_DONE: u8 = 3;
const GRACE_START: u8 = 4;
const GET_VERSION: u8 = 5;
const VERSION: u8 = 2;
/// A message has a version, a command, a status and an ID, and then a name with its length, or a version.
const HEADER_BYTES: usize = 8;
const MESSAGE_BYTES_MAX: usize = 4096;

struct Known {
    records: Records,
    were_loaded: bool,
    /// The clients that have finished reclaiming from this server. `None` once the grace period has ended.
    finished: Option<BTreeSet<Vec<u8>>>,
}

pub struct Clients {
    known: Mutex<Known>,
    pipe: PathBuf,
    /// The kernel's directory of its present clients.
    present: PathBuf,
    network: Network,
    export: PathBuf,
    gate: Arc<Gate>,
    failure: Mutex<Option<io::Error>>,
}

impl Clients {
    pub fn new(
        records: Records,
        nfsd: &Nfsd,
        network: Network,
        export: &Path,
        gate: Arc<Gate>,
    ) -> Self {
        Self {
            known: Mutex::new(Known {
                records,
                were_loaded: false,
                finished: Some(BTreeSet::new()),
            }),
            pipe: nfsd.records_pipe(),
            present: nfsd.file("clients"),
            network,
            export: export.to_owned(),
            gate,
            failure: Mutex::default(),
        }
    }

    /// Fails if the server must stop.
    pub fn check(&self) -> Result<(), LunError> {
        self.failure.lock().take().map_or(Ok(()), |error| Err(LunError::GraceFailed(error)))
    }

    pub fn were_loaded(&self) -> bool {
        self.known.lock().were_loaded
    }

    /// The nodes that have yet to reclaim their locks; `None` once the grace period has ended.
    pub fn awaited(&self) -> Option<BTreeSet<NodeId>> {
        let known = self.known.lock();
        let finished = known.finished.as_ref()?;
        Some(
            known
                .records
                .all()
                .filter(|it| !finished.contains(&it.name))
                .map(|it| it.node)
                .collect(),
        )
    }

    /// Returns when the NFS server has stopped.
    pub fn answer_kernel(&self) {
        // The kernel waits for only a second.
        bellwether_schedule::be_prompt();
        let mut pipe = loop {
            match File::options().read(true).write(true).open(&self.pipe) {
                Ok(pipe) => break pipe,
                Err(_) => await_next_poll(Duration::from_millis(10)),
            }
        };
        bellwether_schedule::be_ordinary();
        let mut buffer = [0; MESSAGE_BYTES_MAX];
        loop {
            let mut ready = [PollFd::new(&pipe, PollFlags::IN)];
            if retry_on_intr(|| poll(&mut ready, None)).is_err()
                || ready[0].revents().contains(PollFlags::HUP)
            {
                return;
            }
            match pipe.read(&mut buffer) {
                Ok(length) if length > HEADER_BYTES + 2 => {
                    if let Err(error) = self.answer(&mut buffer[..length], &mut pipe) {
                        tracing::warn!(%error, "cannot answer the NFS server");
                    }
                }
                Ok(_) => {}
                Err(_) => return,
            }
        }
    }

    /// A reply is as long as the call.
    fn answer(&self, message: &mut [u8], pipe: &mut impl Write) -> io::Result<()> {
        let length = u16::from_ne_bytes([message[HEADER_BYTES], message[HEADER_BYTES + 1]]);
        let name = message[HEADER_BYTES + 2..].get(..length.into()).unwrap_or_default().to_vec();
        let mut known = self.known.lock();
        let outcome = match message[1] {
            GET_VERSION => {
                message[HEADER_BYTES] = VERSION;
                Ok(())
            }
            GRACE_START => {
                for record in known.records.all() {
                    let mut part = message[..HEADER_BYTES].to_vec();
                    part.extend((record.name.len() as u16).to_ne_bytes());
                    part.extend(&record.name);
                    part.resize(message.len(), 0);
                    reply(pipe, &mut part, Some(Errno::INPROGRESS))?;
                }
                known.were_loaded = true;
                Ok(())
            }
            CREATE => {
                let stored =
                    known.records.put(Record { node: self.node_of(&name), name: name.clone() });
                if let Some(finished) = &mut known.finished {
                    finished.insert(name);
                }
                stored
            }
            REMOVE => known.records.retain(|it| it.name != name),
            GRACE_DONE => self.end_grace(&mut known),
            _ => Err(Errno::OPNOTSUPP.into()),
        };
        let errno = outcome
            .inspect_err(|error| tracing::warn!(%error, "cannot record an NFS client"))
            .err();
        reply(pipe, message, errno.map(|it| Errno::from_io_error(&it).unwrap_or(Errno::IO)))
    }

    /// The kernel grants no new lock until this has returned.
    fn end_grace(&self, known: &mut Known) -> io::Result<()> {
        let Some(finished) = known.finished.take() else { return Ok(()) };
        // Others may take their locks now, so they must never reclaim them.
        let forgotten = known.records.retain(|it| finished.contains(&it.name));
        match forgotten.and_then(|()| retire_unused_owners(&self.export)) {
            Ok(retired) => {
                tracing::info!(clients = finished.len(), retired, "the grace period has ended")
            }
            // The kernel ends it whatever the reply says, and would wait forever for none.
            Err(error) => {
                if self.gate.remove().is_err() {
                    std::process::abort();
                }
                *self.failure.lock() = Some(error);
            }
        }
        Ok(())
    }

    fn node_of(&self, name: &[u8]) -> NodeId {
        let name = format!("name: \"{}\"", String::from_utf8_lossy(name));
        for client in fs::read_dir(&self.present).into_iter().flatten().flatten() {
            let info = fs::read_to_string(client.path().join("info")).unwrap_or_default();
            let address = info.lines().find_map(|it| it.strip_prefix("address: "));
            if info.lines().any(|line| line == name)
                && let Some(Ok(address)) =
                    address.map(|it| it.trim_matches('"').parse::<SocketAddrV6>())
                && let Some(node) = self.network.node_at(*address.ip())
            {
                return node;
            }
        }
        NodeId(0)
    }
}

fn reply(pipe: &mut impl Write, message: &mut [u8], errno: Option<Errno>) -> io::Result<()> {
    let status = errno.map_or(0, |it| -it.raw_os_error() as i16);
    message[2..4].copy_from_slice(&status.to_ne_bytes());
    pipe.write_all(message)
}
