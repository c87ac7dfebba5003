//! The source's end of the connection.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use bellwether_broker::tcp;
use bellwether_memory::{
    BatchSender, Copier, GuestRam, PageSet, PreCopyError, RoundStats, StopSignal,
};
use bellwether_statefile::Section;
use bellwether_types::VmId;
use rustls::ClientConnection;

use super::link::{Frame, Link, Message, SyncHead, Timeout, WireSection};
use super::{DirectError, PROTOCOL, STREAMS_MAX, Target, paced};

/// How long the destination may stall before the transfer fails. The first limit applies while the guest runs, and the
/// second while it is paused.
const STALL_MAX: Duration = Duration::from_secs(15);
pub(super) const PAUSED_STALL_MAX: Duration = Duration::from_secs(3);

pub struct Outgoing {
    address: SocketAddr,
    /// The first also carries the messages.
    streams: Vec<BatchSender<Link>>,
    /// The sections of the last sync.
    synced: Vec<Section>,
}

impl Outgoing {
    /// Begins to connect, without waiting. `abort` ends any later wait.
    pub fn connect(target: &Target, abort: Arc<StopSignal>) -> Result<Self, DirectError> {
        let address = target.address;
        let link = |_| {
            let tls = ClientConnection::new(target.ticket.client(PROTOCOL)?, address.ip().into());
            let tls = tls.map_err(io::Error::other)?.into();
            Link::new(tls, tcp::connect(address)?, Arc::clone(&abort), Timeout::Stall(STALL_MAX))
                .map(BatchSender::new)
        };
        let streams: io::Result<_> =
            (0..target.ticket.streams.clamp(1, STREAMS_MAX)).map(link).collect();
        let streams = streams.map_err(|source| DirectError::Connect { address, source })?;
        Ok(Self { address, streams, synced: Vec::new() })
    }

    /// Waits until the destination has authenticated itself and accepted this VM.
    pub fn greet(&mut self, vm_id: VmId, ram: &GuestRam) -> Result<(), DirectError> {
        let address = self.address;
        let count = self.streams.len() as u8;
        // The destination takes the connections one at a time, in an order that we do not know.
        let greeted = thread::scope(|scope| {
            let threads = (0..).zip(&mut self.streams).map(|(index, it)| {
                thread::Builder::new().spawn_scoped(scope, move || {
                    it.sink.handshake()?;
                    if count > 1 { it.sink.send(&Message::Stream { index, count }) } else { Ok(()) }
                })
            });
            Vec::from_iter(threads)
                .into_iter()
                .try_for_each(|it| it?.join().unwrap_or_else(|panic| resume_unwind(panic)))
        });
        greeted.map_err(|source| DirectError::Connect { address, source })?;
        self.ask(&Message::Hello { vm_id, regions: super::receiver::regions(ram) })
    }

    pub fn round_zero(&mut self, copier: &Copier<'_>) -> Result<RoundStats, PreCopyError> {
        BatchSender::round_zero(&mut self.streams, copier).map_err(|error| self.with_address(error))
    }

    /// Sends a later round. [`Self::flush`] must have ended the one before.
    pub fn round(
        &mut self,
        copier: &Copier<'_>,
        set: &mut PageSet,
    ) -> Result<RoundStats, PreCopyError> {
        BatchSender::round(&mut self.streams, copier, set).map_err(|error| self.with_address(error))
    }

    /// Waits until all pages sent so far are in the destination's memory.
    pub fn flush(&mut self) -> Result<(), DirectError> {
        self.streams[0].sink.has_batches = true;
        self.confirm(0)
    }

    /// Waits until the destination has the batches of the streams from `first` on.
    fn confirm(&mut self, first: usize) -> Result<(), DirectError> {
        let links = self.streams[first..].iter_mut().map(|it| &mut it.sink);
        let mut used = Vec::from_iter(
            links.filter_map(|it| std::mem::take(&mut it.has_batches).then_some(it)),
        );
        let asked = used.iter_mut().try_for_each(|it| it.send(&Message::Mark));
        asked.and_then(|()| used.into_iter().try_for_each(await_done)).map_err(self.failed())
    }

    /// Shortens the stall timeout, because the guest is paused from now on.
    pub fn hurry(&mut self) {
        self.streams
            .iter_mut()
            .for_each(|it| it.sink.set_timeout(Timeout::Stall(PAUSED_STALL_MAX)));
    }

    /// Sends the final message with the device state. The destination does not acknowledge it. If the message is lost,
    /// loading the VM there fails.
    pub fn end(&mut self, token: [u8; 32], sections: Vec<Section>) -> Result<(), DirectError> {
        self.confirm(1)?;
        let sections = sections.into_iter().map(to_wire).collect();
        self.streams[0].sink.send(&Message::End { token, sections }).map_err(self.failed())
    }

    /// Replaces the signal that ends any wait.
    pub fn abort_on(&mut self, abort: Arc<StopSignal>) {
        self.streams[0].sink.set_stop(abort);
    }

    /// Sends a sync, and waits for its acknowledgement. `timeout` limits each stall.
    pub fn sync(
        &mut self,
        token: NonZeroU64,
        sections: Vec<Section>,
        batches: &[u8],
        timeout: Duration,
    ) -> Result<(), DirectError> {
        self.confirm(1)?;
        self.streams.truncate(1);
        let before = std::mem::replace(&mut self.synced, sections);
        let mut sections = Vec::with_capacity(self.synced.len());
        for (at, section) in self.synced.iter().enumerate() {
            let is_changed = before.get(at) != Some(section);
            sections.push(if is_changed { Some(to_wire(section.clone())) } else { None });
        }
        let head = SyncHead { token, sections, batch_bytes: batches.len() as u64 };
        let link = &mut self.streams[0].sink;
        link.set_timeout(Timeout::Stall(timeout));
        let send = || link.queue(&Message::Sync(head)).and_then(|()| link.write(batches));
        paced(batches.len(), send).map_err(self.failed())?;
        await_done(&mut self.streams[0].sink).map_err(self.failed())
    }

    /// Tells the destination why the transfer has failed, if that is possible without a long wait.
    pub fn fail(&mut self, reason: String) {
        self.streams[0].sink.set_timeout(Timeout::Stall(super::link::POLL_INTERVAL));
        let _its_load_fails_anyway = self.streams[0].sink.send(&Message::Failed(reason));
    }

    fn ask(&mut self, message: &Message) -> Result<(), DirectError> {
        self.streams[0].sink.send(message).map_err(self.failed())?;
        await_done(&mut self.streams[0].sink).map_err(self.failed())
    }

    fn with_address(&self, error: PreCopyError) -> PreCopyError {
        let PreCopyError::Send(source) = error else { return error };
        PreCopyError::Send(io::Error::other(self.failed()(source)))
    }

    fn failed(&self) -> impl FnOnce(io::Error) -> DirectError + use<> {
        let address = self.address;
        move |source| DirectError::Send { address, source }
    }
}

/// Waits for the reply to what was sent last.
fn await_done(link: &mut Link) -> io::Result<()> {
    link.flush()?;
    match link.next()? {
        Frame::Message(Message::Done) => Ok(()),
        _ => Err(io::Error::other("an unexpected reply")),
    }
}

fn to_wire(section: Section) -> WireSection {
    WireSection { kind: section.kind, version: section.version, bytes: section.bytes.into() }
}
