//! Answers the kernel's calls about its NFS clients, as `nfsdcld` would (`linux/nfsd/cld.h`).
//!
//! Doing that here shows which hosts have reclaimed their locks, so the grace period can end without a lost one.
//!
//! The kernel waits forever for the reply to a call that was read to its end, and holds a lock of all NFS servers of the
//! host meanwhile. But it gives up on a call that was read in part when the pipe is closed. So the end of each call is
//! read only when its reply is ready, and this process can be killed while it writes a record.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::SocketAddrV6;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bellwether_failpoint::failpoint;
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
/// The part of a call that is read first. It is one byte less than the shortest call, and has any name that is stored.
const FIRST_PART_BYTES: usize = HEADER_BYTES + 2 + 1023;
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
    gate: Arc<Gate>,
    failure: Mutex<Option<io::Error>>,
}

impl Clients {
    pub fn new(records: Records, nfsd: &Nfsd, network: Network, gate: Arc<Gate>) -> Self {
        Self {
            known: Mutex::new(Known {
                records,
                were_loaded: false,
                finished: Some(BTreeSet::new()),
            }),
            pipe: nfsd.records_pipe(),
            present: nfsd.file("clients"),
            network,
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
        // When a process ends, the kernel unmounts its file systems before it closes its files, unless those keep them
        // mounted. Unmounting this one waits for the NFS server, whose calls wait until the pipe is closed.
        let _keeps_it_mounted = File::open(&self.present);
        // The kernel waits for only a second.
        bellwether_schedule::be_prompt();
        let mut pipe = loop {
            match File::options().read(true).write(true).open(&self.pipe) {
                Ok(pipe) => break pipe,
                Err(_) => await_next_poll(Duration::from_millis(10)),
            }
        };
        bellwether_schedule::be_ordinary();
        loop {
            let mut ready = [PollFd::new(&pipe, PollFlags::IN)];
            if retry_on_intr(|| poll(&mut ready, None)).is_err()
                || ready[0].revents().contains(PollFlags::HUP)
            {
                return;
            }
            let mut message = vec![0; MESSAGE_BYTES_MAX];
            match pipe.read(&mut message[..FIRST_PART_BYTES]) {
                Ok(FIRST_PART_BYTES) => {
                    if let Err(error) = self.answer(message, &mut pipe) {
                        tracing::warn!(%error, "cannot answer the NFS server");
                    }
                }
                Ok(_) => {}
                Err(_) => return,
            }
        }
    }

    /// `message` has the first part of a call, and space for the rest. A reply is as long as the call.
    fn answer(&self, mut message: Vec<u8>, pipe: &mut File) -> io::Result<()> {
        let command = message[1];
        let length = u16::from_ne_bytes([message[HEADER_BYTES], message[HEADER_BYTES + 1]]);
        let name = message[HEADER_BYTES + 2..].get(..length.into()).unwrap_or_default().to_vec();
        let mut known = self.known.lock();
        let mut errno = None;
        if let Err(error) = self.carry_out(command, name, &mut known) {
            tracing::warn!(%error, "cannot record an NFS client");
            errno = Some(Errno::from_io_error(&error).unwrap_or(Errno::IO));
        }

        let rest_bytes = pipe.read(&mut message[FIRST_PART_BYTES..])?;
        message.truncate(FIRST_PART_BYTES + rest_bytes);
        if command == GET_VERSION {
            message[HEADER_BYTES] = VERSION;
        } else if command == GRACE_START {
            for record in known.records.all() {
                let mut part = message[..HEADER_BYTES].to_vec();
                part.extend((record.name.len() as u16).to_ne_bytes());
                part.extend(&record.name);
                part.resize(message.len(), 0);
                reply(pipe, &mut part, Some(Errno::INPROGRESS))?;
            }
            known.were_loaded = true;
        }
        reply(pipe, &mut message, errno)
    }

    fn carry_out(&self, command: u8, name: Vec<u8>, known: &mut Known) -> io::Result<()> {
        match command {
            GET_VERSION => Ok(()),
            GRACE_START => {
                failpoint!("lun.load-clients");
                Ok(())
            }
            CREATE => {
                failpoint!("lun.record-client");
                let record = Record { node: self.node_of(&name), name: name.clone() };
                if let Some(finished) = &mut known.finished {
                    finished.insert(name);
                }
                known.records.put(record)
            }
            REMOVE => known.records.retain(|it| it.name != name),
            GRACE_DONE => self.end_grace(known),
            _ => Err(Errno::OPNOTSUPP.into()),
        }
    }

    /// The kernel grants no new lock until this has returned.
    fn end_grace(&self, known: &mut Known) -> io::Result<()> {
        let Some(finished) = known.finished.take() else { return Ok(()) };
        // Others may take their locks now, so they must never reclaim them.
        match known.records.retain(|it| finished.contains(&it.name)) {
            Ok(()) => tracing::info!(clients = finished.len(), "the grace period has ended"),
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
